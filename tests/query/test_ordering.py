"""A query that orders numbers as text gets a remark."""

import pytest

from tests.query.stored import StoredTopic

ROWS = [
    {"total": total, "name": name, "count": 1, "line": {"price": total}}
    for total, name in (("9.90", "7"), ("100.00", "ann"), ("", "8"), (None, None), ("-2e3", "9"))
]


@pytest.mark.parametrize(
    ("query", "column"),
    [
        ("SELECT max(total) FROM t", "total"),
        ("SELECT arg_min(name, TOTAL) FROM t", "total"),
        ("FROM t ORDER BY total DESC LIMIT 1", "total"),
        ("SELECT count, total FROM t ORDER BY 2", "total"),
        ("SELECT total FROM t ORDER BY ALL", "total"),
        ("SELECT max(b) FROM (SELECT a AS b FROM (SELECT coalesce(total, '0') a FROM t))", "total"),
        ("SELECT count(*) FROM t WHERE total > '50'", "total"),
        ("SELECT count(*) FROM t WHERE total BETWEEN '1' AND '50'", "total"),
        ("SELECT rank() OVER (ORDER BY total) FROM t", "total"),
        ("SELECT list(name ORDER BY total) FROM t", "total"),
        ("SELECT max(line.price) FROM t", "line.price"),
        ("SELECT max(line['price']) FROM t", "line.price"),
        ("SELECT max(TRY_CAST(total AS DOUBLE)) FROM t", None),
        ("SELECT TRY_CAST(total AS DOUBLE) AS total2 FROM t ORDER BY total2", None),
        ("SELECT total FROM t WHERE total = '9.90' ORDER BY count", None),
        ("SELECT max(name), max(count), arg_max(total, count), max(length(total)) FROM t", None),
    ],
)
def test_numbers_that_are_ordered_as_text_are_named(query, column):
    topic = StoredTopic.of(ROWS[:2], ROWS[2:])
    topic.sql(query)
    said = [remark.partition(", but")[0] for remark in topic.remarks]
    assert said == [f"All values of t.{column} are numbers"] * bool(column)


@pytest.mark.parametrize("declared", ["VARCHAR", "DECIMAL(10,2)"])
def test_a_declared_type_needs_no_remark(declared):
    topic = StoredTopic.of(ROWS[:2])
    topic.sql("SELECT max(total) FROM t", total=declared)
    assert topic.remarks == []
