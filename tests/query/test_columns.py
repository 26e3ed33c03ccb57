"""Which columns payloads make, at the edge of each limit, and how much is read for them."""

import json
from functools import reduce

import pyarrow as pa
import pyarrow.dataset as ds
import pytest

from aegis_cluster.query.bounds import Bounds, bounds_of
from aegis_cluster.query.decoding import Decoding
from aegis_cluster.query.fields import Fields
from aegis_cluster.query.rows import rows_of
from aegis_cluster.query.shapes import LONG, MIXED_TYPE, Mismatch, to_arrow_value, widened
from aegis_cluster.query.table import RECORD_COLUMNS, whole_table
from aegis_cluster.wire.batch import with_append_time
from tests.query.stored import StoredTopic, batch_of

OFFSET, PARTITION = ds.field("offset"), ds.field("partition")


def nested(inner, depth, wrap=lambda item: [item]):
    return reduce(lambda item, _: wrap(item), range(depth), inner)


def in_object(item):
    return {"a": item}


def wide(count, value=1):
    return {f"f{n}": value for n in range(count)}


@pytest.mark.parametrize(
    ("values", "shape"),
    [
        ([None, True, None, False], bool),
        ([True, 1], MIXED_TYPE),
        ([1, "a", 1], MIXED_TYPE),
        ([-(2**63), 2**63 - 1], LONG),
        ([2**63], MIXED_TYPE),
        ([-(2**63) - 1], MIXED_TYPE),
        ([1, 0.5, 2**53 - 1, 1 - 2**53], float),
        ([0.5, 2**53], MIXED_TYPE),
        ([2**53, 1, 0.5], MIXED_TYPE),
        ([0.5, -(2**53)], MIXED_TYPE),
        ([[], [0.5], [1, None]], [float]),
        ([[], {}], MIXED_TYPE),
        ([{}, []], MIXED_TYPE),
        ([{"a": 1}, {"b": "x"}], {"a": int, "b": str}),
        ([{"a": 1}, {"A": 1}], {"a": int, "A": int}),
        ([{"": 1}], MIXED_TYPE),
        ([{"\n": 1}], MIXED_TYPE),
        ([wide(200)], wide(200, int)),
        ([wide(201)], MIXED_TYPE),
        ([nested(1, 9)], nested(MIXED_TYPE, 8)),
        ([nested(1, 9, in_object)], nested(MIXED_TYPE, 8, in_object)),
    ],
)
def test_values_get_the_narrowest_shape_that_they_fit(values, shape):
    assert reduce(widened, values, None) == shape
    if "object" not in repr(shape):
        assert [to_arrow_value(value, shape) for value in values] == values


@pytest.mark.parametrize(
    ("value", "shape"),
    [
        (1, bool),
        (True, int),
        (1, str),
        (1, None),
        (2**53, float),
        ({"b": 1}, {}),
        ([], {}),
        ({}, [int]),
    ],
)
def test_no_value_is_forced_into_a_shape(value, shape):
    with pytest.raises(Mismatch):
        to_arrow_value(value, shape)


def test_text_is_compact_and_valid():
    assert to_arrow_value({"é": [1, 2]}, MIXED_TYPE) == '{"é":[1,2]}'
    assert (to_arrow_value("é\ud800", str), to_arrow_value({}, {})) == ("é\\ud800", "{}")


@pytest.mark.parametrize(
    ("old", "new", "columns"),
    [
        (7, {"n": 1}, ["n", "payload"]),
        ({"": 1}, {"n": 1}, ["n", "payload"]),
        ({"n": 1}, 7, ["n", "payload"]),
        ({"m": 1}, {"n": 1}, ["m", "n"]),
        (wide(1_000), {}, list(wide(1_000))),
        (wide(1_001), {}, [*wide(1_000), "payload"]),
    ],
)
def test_all_columns_show_all_of_an_old_payload(old, new, columns):
    table, _ = whole_table(StoredTopic.of([old, *[new] * 32]), "t", None, Bounds())
    assert table.column_names == [*RECORD_COLUMNS, *columns]
    assert "payload" not in columns or json.loads(table["payload"][0].as_py()) == old


@pytest.mark.parametrize("value", [None, b"", b"{"])
def test_a_batch_of_one_record_without_an_object_is_a_row_of_nulls(value):
    batches = [
        batch_of([(n, 0, b"k", data, [(b"h", None)])]) for n, data in enumerate([value, b'{"n":1}'])
    ]
    table = StoredTopic([(range(2), batches)]).sql("SELECT n, headers['h'] AS h FROM t")
    assert table.to_pydict() == {"n": [None, 1], "h": [None, None]}


@pytest.mark.parametrize(
    ("query", "sampled", "passes"),
    [
        ("SELECT OLD, key, payload FROM t", 32, 1),
        ("SELECT count(*) FROM t", 0, 1),
        ("SELECT new AS n FROM t ORDER BY n", 64, 1),
        ("SELECT second FROM t", 64, 2),
        ("FROM t", 32, 3),
        ("DESCRIBE t", 32, 1),
    ],
)
def test_a_query_reads_no_more_than_it_needs(query, sampled, passes):
    topic = StoredTopic.of([], [{"old": 1}] * 40 + [{"new": 1}] * 40, [{"second": 2}] * 20)
    topic.sql(query)
    counts = [
        sum(len(offsets) for ranges in some for offsets in ranges.values())
        for some in (topic.samples, topic.readings)
    ]
    assert counts == [sampled, 100 * passes]


def test_usual_payloads_are_not_read_one_by_one(monkeypatch):
    monkeypatch.delattr(Fields, "columns")
    monkeypatch.delattr(Decoding, "text_of")
    topic = StoredTopic.of([{"old": 1}, {}, *[{"n": [0.5]}] * 32])
    assert topic.sql("SELECT sum(n[1]) s, max(payload) p FROM t").to_pylist() == [
        {"s": 16, "p": "{}"}
    ]
    assert StoredTopic.of([1, "text"]).sql("SELECT count(*) n FROM t").to_pylist() == [{"n": 2}]


def test_a_named_column_is_looked_for_in_old_payloads_only_if_need_be():
    topic = StoredTopic.of([{"old": 1}, *[{"n": 1}] * 32])
    assert len(whole_table(topic, "t", [*RECORD_COLUMNS, "n"], Bounds())[0]) == 33
    assert len(topic.readings) == 1
    assert whole_table(topic, "t", ["old"], Bounds(end_offset=2))[0].to_pydict() == {
        "old": [1, None]
    }


@pytest.mark.parametrize(
    ("condition", "bounds"),
    [
        (None, Bounds()),
        ((OFFSET > 3) & (OFFSET <= 2**40), Bounds(None, 4, 2**40 + 1)),
        ((OFFSET < 3) & (PARTITION != 1), Bounds(frozenset({0, 2}), None, 3)),
        (ds.field("time") >= pa.scalar(5, RECORD_COLUMNS["time"]), Bounds(first_ms=5)),
    ],
)
def test_bounds_are_as_narrow_as_their_condition(condition, bounds):
    built_in = {name: name for name in RECORD_COLUMNS}
    assert bounds_of(condition, pa.schema(RECORD_COLUMNS), range(3), built_in) == bounds


def test_batches_outside_the_times_are_not_decoded(monkeypatch):
    def noted(batches):
        decoded[:] = batches
        return rows_of(decoded)

    times, decoded = [[5], [3, 4], [9], [7, 7], [9, 8], [8]], []
    batches = [
        batch_of([(2 * n + at, time, None, b"{}", ()) for at, time in enumerate(each)])
        for n, each in enumerate(times)
    ]
    batches[3] = with_append_time(batches[3], 9)
    monkeypatch.setattr("aegis_cluster.query.records.rows_of", noted)
    table, _ = whole_table(
        StoredTopic([(range(11), batches)]), "t", ["offset"], Bounds(first_ms=5, end_ms=9)
    )
    assert (table["offset"].to_pylist(), decoded) == ([0, 9, 10], [batches[0], *batches[4:]])
