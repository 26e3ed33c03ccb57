"""After each change, a view equals DuckDB's answer to its query over the whole tables."""

from __future__ import annotations

from collections import Counter
from contextlib import ExitStack, closing
from decimal import Decimal
from itertools import product
from random import Random

import duckdb
import pytest

from aegis_cluster.stream.views import groups, joins, relations, scopes, top
from aegis_cluster.stream.views.changes import as_table, change_of
from aegis_cluster.stream.views.database import ViewDatabase
from aegis_cluster.stream.views.failing_rows import failing_rows
from aegis_cluster.stream.views.failures import ViewError
from aegis_cluster.stream.views.input_log import numbered
from aegis_cluster.stream.views.inputs import TableInput
from aegis_cluster.stream.views.statements import view_of
from aegis_cluster.stream.views.values import InputColumn
from tests.planted import assert_found, fails, replacing
from tests.stream.views.feeding import FedView
from tests.stream.views.queries import TABLES, Queries, some_changes


def follow(query, seed=0, commits=12, path=None, script=None):
    """Compare a view with its query through generated commits. Returns the notes of its plan.

    path: of a file, from which the view is opened again after each commit.
    script: the changes of each commit, instead of generated ones.
    """
    rng, view = Random(seed), view_of("v", query, {})
    names = [source.table for source in view.sources]
    tables = (
        TableInput(tuple(InputColumn(column, "INTEGER") for column in TABLES[name]))
        for name in names
    )
    inputs = [table.needed_by(view) for table in tables]
    shown = Counter()
    with duckdb.connect(config={"threads": 1}) as judge, ExitStack() as opened:
        fed = opened.enter_context(closing(FedView(view, inputs, path)))
        judge.execute("CREATE SCHEMA shop")
        rows = {name: {} for name in TABLES}
        sizes = (rng.choice((1, 1, 2, 6)) if commit else 20 for commit in range(commits))
        for commit, changed in enumerate(script or (some_changes(rng, size) for size in sizes)):
            changes = {name: [] for name in TABLES}
            for name, number, row in changed:
                changes[name].append((number, row))
                rows[name][number] = row
            for side, name in enumerate(names):
                cut = rng.randrange(3)
                fed.add(side, changes[name][:cut])
                fed.add(side, changes[name][cut:])
                if changes[name] or not commit:
                    store(judge, name, filter(None, rows[name].values()))
            is_whole, results = fed.refresh()
            assert not (path and commit and is_whole), f"commit {commit} was computed anew"
            shown = Counter() if is_whole else shown
            for weight, row, _ in results:
                shown[repr([*row.values()])] += weight
                assert shown[repr([*row.values()])] >= 0 or view.key, f"commit {commit} of {query}"
            wanted = Counter(repr([*row]) for row in judge.execute(query).fetchall())
            assert shown == wanted, f"commit {commit} of {query} over {rows}"
            if path:
                fed.save()
                fed.add(0, [(99, dict.fromkeys(TABLES[names[0]], 1))])  # a crash loses this
                fed.refresh()
                fed.close()
                fed = opened.enter_context(closing(FedView(view, inputs, path)))
        return fed.plan.notes


def store(judge, name, rows):
    columns = ", ".join(f"{column} INTEGER" for column in TABLES[name])
    judge.execute(f"CREATE OR REPLACE TABLE shop.{name} ({columns})")
    if values := ", ".join(str((*row.values(),)) for row in rows):
        judge.execute(f"INSERT INTO shop.{name} VALUES {values.replace('None', 'NULL')}")


@pytest.mark.parametrize(
    "seed", [*range(8), *(pytest.param(seed, marks=pytest.mark.release) for seed in range(8, 400))]
)
def test_a_generated_query(seed, tmp_path):
    """DuckDB reads saved rows in other ways than those in memory."""
    path = tmp_path / "views.duckdb" if seed % 2 else None
    follow(Queries(Random(seed)).query(), seed, commits=8, path=path)


def test_results_that_differ_in_few_bytes_have_different_checksums():
    """DuckDB's `hash` has only 256 values for texts that differ in every eighth byte."""
    table = TableInput((InputColumn("text", "VARCHAR"),))
    checksums = set()
    with closing(FedView(view_of("v", "SELECT text FROM shop.a", {}), [table])) as fed:
        for digits in product("0123", repeat=3):
            fed.add(0, [(1, {"text": "aaaaa{}bbbbbbb{}ccccccc{}".format(*digits)})])
            fed.refresh()
            checksums.add(fed.plan.checksum)
    assert len(checksums) == 64


def test_partitions_with_similar_names_keep_their_own_rows():
    names = [
        "public.{}_month_{}_shard_{}".format(*digits) for digits in product(range(8), repeat=3)
    ]
    rows = [change_of(name, {"id": 1}, {"id": 1}, ()) for name in names]
    with closing(ViewDatabase()) as database:
        table = database.table("t", TableInput((InputColumn("id", "INTEGER"),)))
        table.stage(numbered(as_table(rows), 0))
        table.apply(len(rows))
        assert table.size == len(rows)


LEFT = "SELECT a.id, b.y FROM shop.a LEFT JOIN shop.b ON a.k = b.k"
BEHIND_A_NULL = (
    "SELECT a.id, c.id AS other FROM shop.a LEFT JOIN shop.b ON a.k = b.k"
    " LEFT JOIN shop.c ON coalesce(b.y, 1) = c.j"
)
NOT_IN = "SELECT id FROM shop.a WHERE k NOT IN (SELECT y FROM shop.b WHERE k = 1)"
SELF = "SELECT l.id, r.x FROM shop.a l JOIN shop.a r ON l.k = r.k"
SUMS = "SELECT k, sum(x), avg(x * 0.25), count(x) FILTER (id > 1) FROM shop.a GROUP BY k"
FIRST = "SELECT a.x, b.y FROM shop.a JOIN shop.b USING (k) ORDER BY x + y DESC, x, y LIMIT 1"
SEEDS = {FIRST: 5}
"""Few seeds bring a row behind the stored ones to the top."""
INCREMENTAL = [
    FIRST,
    "SELECT -k AS k FROM shop.a GROUP BY a.k ORDER BY k LIMIT 2 OFFSET 1",
    LEFT,
    NOT_IN,
    SELF,
    SUMS,
    "SELECT * FROM shop.a LEFT JOIN shop.b USING (k, id)",
    "SELECT shop.a.x, c.* EXCLUDE (x) FROM shop.a, shop.c WHERE c.j < a.k",
    "SELECT id, (SELECT max(y) FROM shop.b WHERE k = a.x) FROM shop.a",
    "SELECT x + 1 AS z, z * 2 FROM shop.a WHERE z > 1 AND EXISTS (FROM shop.c WHERE j = k)",
    "SELECT k % 2 AS odd, count(*) AS n FROM shop.a GROUP BY odd HAVING n > 1 ORDER BY n",
    "WITH w(m) AS (SELECT k FROM shop.a UNION SELECT j FROM shop.c) SELECT count(*), sum(m) FROM w",
    "SELECT k, x, y FROM shop.a FULL JOIN shop.b USING (k) WHERE x IS DISTINCT FROM 1",
    "SELECT k, count(DISTINCT x), sum(DISTINCT id), max(x), count(*) FROM shop.a GROUP BY k",
    "SELECT min(x), max(k::VARCHAR) FILTER (x > 0), count(DISTINCT k) FROM shop.a",
    "SELECT n, unnest([x, x]) FROM shop.a JOIN range(3) r(n) ON n = k",
]
RECOMPUTED = {
    "SELECT a.id FROM shop.a LEFT JOIN shop.b AS other ON a.id < other.id": (
        "rereads all rows when b changes, which no equality ties to them"
    ),
    BEHIND_A_NULL: "rereads all rows when c changes, which no equality ties to them",
    "SELECT k, max(x), sum(x / 4) FROM shop.a GROUP BY 1": (
        "recomputes each changed group for sum() of DOUBLE"
    ),
    "SELECT *, lag(x) OVER (PARTITION BY k ORDER BY id) FROM shop.a": (
        "recomputes each changed group for lag() OVER"
    ),
    "SELECT id FROM shop.a ORDER BY id LIMIT 50%": "recomputes one group for LIMIT",
    "SELECT id FROM shop.a ANTI JOIN shop.b ON x = y": "recomputed, because of its ANTI JOIN",
    "SELECT k, x, count(*) FROM shop.a GROUP BY ROLLUP (k, x)": (
        "recomputed, because of GROUPING SETS, ROLLUP or CUBE"
    ),
    "SELECT a::VARCHAR FROM shop.a": "recomputed, because of a whole row as one value",
    "WITH RECURSIVE w AS (SELECT k FROM shop.a UNION SELECT x FROM w JOIN shop.a ON id = w.k)"
    " FROM w": "recomputed, because of WITH RECURSIVE",
}


@pytest.mark.parametrize("query", [*INCREMENTAL, *RECOMPUTED])
def test_the_plan_says_how_a_query_follows_changes(query):
    assert follow(query, commits=8) == ([RECOMPUTED[query]] if query in RECOMPUTED else [])


def test_a_value_that_only_a_part_of_the_query_would_see_does_not_stop_it(caplog):
    inner = "SELECT k, (CASE WHEN k = 2 THEN 'two' ELSE '1' END)::INTEGER AS n FROM shop.a"
    notes = follow(f"SELECT n FROM ({inner}) WHERE k <> 2", commits=6)
    assert notes == ["recomputed, because of a value that fails"]
    assert "Could not convert string 'two'" in caplog.text


def test_each_way_to_read_the_clock_gives_the_time_of_the_refresh():
    wanted = {
        "now()": "2026-03-04 05:06:07+00",
        "current_timestamp": "2026-03-04 05:06:07+00",
        "current_date": "2026-03-04",
        "today()": "2026-03-04",
        "current_time": "05:06:07+00",
        "localtime": "05:06:07",
        "localtimestamp": "2026-03-04 05:06:07",
        "ago(INTERVAL 1 DAY)": "2026-03-03 05:06:07+00",
        "age(now() - INTERVAL 2 DAY)": "1 day 18:53:53",
    }
    query = f"SELECT {', '.join(f'{column}::VARCHAR' for column in wanted)} FROM shop.a"
    view = view_of("v", query, {}, refresh_ms=1)
    with closing(FedView(view, [TableInput((InputColumn("id", "INTEGER"),))])) as fed:
        fed.add(0, [(1, {"id": 1})])
        fed.plan.set_time(1_772_600_767_000)
        ((_, row, _),) = fed.refresh()[1]
    assert [*row.values()] == [*wanted.values()]


@pytest.mark.parametrize(
    ("kind", "good", "bad", "text"),
    [
        ("DECIMAL(5, 2)", Decimal("1.5"), Decimal("NaN"), "NaN"),
        ("BIGINT", 1, 1.5, "1.5"),
        ("VARCHAR", "a", b"a", "YQ=="),
        ("BLOB", b"a", "YQ==", "YQ=="),
        ("DATE", "0044-03-15 BC", "0000-00-00", "0000-00-00"),
        ("INTEGER[]", [1, None], [[1, 2]], "[[1,2]]"),
    ],
)
def test_a_value_that_does_not_fit_its_type_fails_with_its_row(kind, good, bad, text):
    table = TableInput((InputColumn("price", kind),))
    with closing(FedView(view_of("v", "FROM shop.a", {}), [table])) as fed:
        fed.add(0, [(n, {"price": bad if n == 41 else good}) for n in range(100)])
        with pytest.raises(ViewError) as caught:
            fed.refresh()
        assert str(caught.value) == f"Column price is {kind}, and has the value {text!r}"
        assert caught.value.rows == {0: 41}
        fed.add(0, [(41, {"price": None})])
        assert len(fed.refresh()[1]) == 100


@pytest.mark.parametrize("bad", [0, 41, 99])
def test_the_rows_at_which_a_query_fails_are_found(bad):
    query = "SELECT sum(a.t::INTEGER) FROM shop.a JOIN shop.b USING (k)"
    table = TableInput((InputColumn("k", "INTEGER"), InputColumn("t", "VARCHAR")))
    with closing(FedView(view_of("v", query, {}), [table, table])) as fed:
        fed.add(0, [(n, {"k": n % 7, "t": "" if n == bad else "1"}) for n in range(100)])
        fed.add(1, [(n, {"k": n, "t": "x"}) for n in range(7)])
        with pytest.raises(ViewError, match="Could not convert string ''"):
            fed.refresh()
        assert failing_rows(fed.plan) == {0: bad, 1: bad % 7}


@pytest.mark.parametrize("query", [f"({FIRST}) UNION ALL ({SELF}) UNION {LEFT}", SUMS, *RECOMPUTED])
def test_a_view_continues_from_its_sorted_file(query, tmp_path, monkeypatch):
    monkeypatch.setattr(relations, "UNSORTED_ROWS", 0)
    monkeypatch.setattr(top, "SPARE_ROWS", 0)
    follow(query, commits=5, path=tmp_path / "views.duckdb")


@pytest.mark.parametrize("query", [SELF, LEFT, SUMS, FIRST])
def test_changes_with_rising_keys_give_the_same_results(query, monkeypatch):
    monkeypatch.setattr("aegis_cluster.stream.views.sources.ROW_GROUP_SIZE", 1)
    follow(query, commits=20)


def test_the_first_rows_are_found_again_when_the_stored_ones_have_gone(monkeypatch):
    monkeypatch.setattr(top, "SPARE_ROWS", 0)
    assert follow(FIRST, SEEDS[FIRST], commits=40) == []


MISTAKES = {
    "a null does not count for IN": (NOT_IN, joins.JoinRelation, "_linked", " IS NOT FALSE", ""),
    "a result of two changed rows comes twice": (SELF, joins.JoinRelation, "_over", "ANTI", "SEMI"),
    "the old rows are the new ones": (LEFT, joins, "_before", "w < 0", "w > 0"),
    "a row behind the stored ones counts": (
        FIRST,
        top.TopRows,
        "_known",
        "QUALIFY",
        "QUALIFY true OR",
    ),
    "null is no group": (SUMS, groups, "_in_groups", "IS NOT DISTINCT FROM", "="),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_planted_mistake_is_found(mistake, monkeypatch):
    query, owner, method, right, wrong = MISTAKES[mistake]
    original = getattr(owner, method)
    monkeypatch.setattr(top, "SPARE_ROWS", 0)

    def mistaken(*arguments):
        return original(*arguments).replace(right, wrong)

    is_found = fails(lambda: follow(query, SEEDS.get(query, 0), commits=60), match="commit")
    assert_found(replacing(owner, method, mistaken), is_found)


def test_a_function_of_a_row_that_may_be_missing_links_nothing():
    is_found = fails(lambda: follow(BEHIND_A_NULL, commits=60), match="commit")
    assert_found(replacing(scopes, "_is_strict", lambda *_: True), is_found)
