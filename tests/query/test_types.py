"""Columns have the types that schemas, writers and users declare, and answers have remarks."""

import json
import math
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from uuid import UUID

import pytest

from aegis_cluster.errors import Misuse
from aegis_cluster.query import table
from tests.query.stored import StoredTopic
from tests.schemas.written import EVENTS, MILLIS, MONEY, PREFIX, avro, decoder_of, logical, record

pytestmark = pytest.mark.slow

NOON = datetime(2026, 3, 1, 12, tzinfo=UTC)
AMOUNTS = [Decimal("9.50"), Decimal("1250.00"), Decimal("100.00")]


def in_avro(schema, *values):
    topic = StoredTopic.of([v if isinstance(v, bytes) else avro(schema, v) for v in values])
    topic.decoder = decoder_of(schema)
    return topic


@pytest.mark.parametrize(
    ("kind", "value", "name", "text"),
    [
        (MONEY, AMOUNTS[0], "DECIMAL(10,2)", "9.50"),
        (MILLIS, NOON, "TIMESTAMP WITH TIME ZONE", "2026-03-01 12:00:00+00"),
        (MILLIS, 253402318799000, "TIMESTAMP WITH TIME ZONE", "10000-01-01 04:59:59+00"),
        (MILLIS, 2**63 - 1, "TIMESTAMP WITH TIME ZONE", "infinity"),
        (
            logical("long", "timestamp-nanos"),
            1,
            "TIMESTAMPTZ_NS",
            "1970-01-01 00:00:00.000000001+00",
        ),
        (logical("long", "local-timestamp-micros"), 0, "TIMESTAMP", "1970-01-01 00:00:00"),
        (logical("int", "date"), 2**31 - 1, "DATE", "infinity"),
        (logical("int", "time-millis"), time(8), "TIME", "08:00:00"),
        (logical("string", "uuid"), UUID(int=2**127), "UUID", str(UUID(int=2**127))),
        (
            logical("fixed", "duration", size=12) | {"name": "D"},
            b"\1" + bytes(11),
            "INTERVAL",
            "1 month",
        ),
        ("bytes", b"\xff", "BLOB", "\\xFF"),
        ("double", math.nan, "DOUBLE", "nan"),
        (
            {"type": "map", "values": MONEY},
            {"a": AMOUNTS[0]},
            "MAP(VARCHAR, DECIMAL(10,2))",
            "{a=9.50}",
        ),
        ({"type": "array", "items": "long"}, [], "BIGINT[]", "[]"),
    ],
)
def test_avro(kind, value, name, text):
    topic = in_avro(record("R", o=record("O", x=["null", kind])), {"o": {"x": value}}, {"o": {}})
    query = "SELECT typeof({0}), {0}::TEXT FROM t WHERE {0} = '{1}'"
    assert topic.rows(query.format("o.x", text)) == [(name, text)]
    topic = in_avro(record("R", x=kind), {"x": value})
    assert (topic.rows(query.format("x", text)), topic.remarks) == ([(name, text)], [])


def test_a_union_has_its_branch_and_an_empty_topic_its_columns():
    schema = record("R", event=EVENTS)
    topic = in_avro(schema, *({"event": (e["name"], {"amount": AMOUNTS[0]})} for e in EVENTS))
    query = 'SELECT event."@type", sum(event.amount) FROM t GROUP BY 1 ORDER BY 1'
    assert topic.rows(query) == [(each["name"], AMOUNTS[0]) for each in EVENTS]
    assert in_avro(schema).rows(query) == []


def test_a_type_that_contains_itself_leaves_space_for_later_fields():
    tree = record("Tree", **{name: ["null", "Tree"] for name in "abcdef"})
    topic = in_avro(record("R", tree=tree, o=EVENTS[0]), {"tree": {}, "o": {"amount": AMOUNTS[0]}})
    assert topic.rows("SELECT o.amount FROM t") == [(AMOUNTS[0],)]


def test_versions_of_a_schema_share_their_columns():
    old, new = record("R", x=MONEY), record("R", x=MONEY | {"scale": 3}, y=["null", "int"])
    first = [avro(old, {"x": AMOUNTS[0]})] * 40
    topic = StoredTopic.of([*first, avro(new, {"x": Decimal("0.001")}, 2), *first])
    topic.decoder = decoder_of(old, new)
    assert topic.rows("SELECT sum(x), sum(y) FROM t") == [(Decimal("760.001"), None)]


def test_long_integers_of_protobuf():
    decoder = decoder_of(
        'syntax = "proto3"; message M { int64 a = 1; uint64 b = 2; }', kind="PROTOBUF"
    )
    values = [{"a": 9, "b": 9}, {"a": 2**60 + 1, "b": 2**64 - 1}]
    topic = StoredTopic.of([decoder.encoded(json.dumps(value), "t") for value in values])
    topic.decoder = decoder
    assert topic.rows("SELECT max(a), max(b) FROM t") == [(2**60 + 1, 2**64 - 1)]


@pytest.mark.parametrize("prefix", [PREFIX, b""])
def test_json_schema(prefix):
    topic = StoredTopic.of([prefix + b'{"x": 1, "day": "2026-03-01"}'])
    fields = {
        "x": {"type": "number"},
        "day": {"format": "date"},
        "n": {"type": ["integer", "null"]},
    }
    topic.decoder = decoder_of({"properties": fields}, kind="JSON")
    assert [row[1] for row in topic.rows("DESCRIBE t")[4:]] == ["DOUBLE", "DATE", "BIGINT"]


@dataclass
class Sale:
    amount: Decimal
    paid: datetime
    took: list[timedelta]


def test_models_and_plain_values(engine, topic):
    engine.create_topic(topic)
    engine.publish_many(topic, [{"amount": "2"}] * 40)
    engine.publish_many(topic, [Sale(amount, NOON, [timedelta(2)]) for amount in AMOUNTS])
    engine.publish(topic, {"id": UUID(int=1), "raw": b"\xff"}, headers={"h": "v"})
    answer = engine.sql(f"SELECT max(amount) a, max(paid + took[1]) b FROM {topic}")
    assert answer.to_pylist() == [{"a": 1250, "b": NOON + timedelta(2)}]
    last = engine.to_arrow(topic, ["id", "raw"]).to_pylist()[-1]
    assert last == {"id": UUID(int=1), "raw": b"\xff"}


@pytest.mark.parametrize(
    ("expression", "value"),
    [
        ("amount::DOUBLE", 1250),
        ("TRY_CAST(paid AS TIMESTAMPTZ)", NOON),
        ("paid::TIME", NOON.time()),
        ("TRY_CAST(paid AS TIME)", NOON.time()),
        ("nullif(paid, '')::DATE", NOON.date()),
        ("strptime(paid::TEXT, '%Y-%m-%dT%H:%M:%SZ')::DATE", NOON.date()),
        ("substr(paid, 1, 13)", "2026-03-01T12"),
        ("strptime(paid, '%Y-%m-%dT%H:%M:%SZ')::DATE", NOON.date()),
        ("from_base64(raw)", b"\xff"),
    ],
)
def test_queries_for_the_text_of_release_0_3(expression, value):
    schema = record("R", amount=MONEY, paid=MILLIS, raw="bytes")
    topic = in_avro(schema, *({"amount": a, "paid": NOON, "raw": b"\xff"} for a in AMOUNTS))
    assert topic.rows(f"SELECT max({expression}), max(amount) FROM t") == [(value, 1250)]


def test_a_payload_that_is_one_declared_value(engine, topic):
    engine.create_topic(topic)
    engine.publish_many(topic, AMOUNTS)
    for answer in (engine.sql(f"FROM {topic}"), in_avro(MONEY, *AMOUNTS).sql("FROM t")):
        assert answer.column_names[4:] == ["value", "payload"]
        assert sorted(answer["value"].to_pylist()) == sorted(AMOUNTS)


def test_messages_that_cannot_be_decoded_are_counted_once():
    topic = in_avro(record("R", n="int"), {"n": 1}, PREFIX, b"\0\0\0\0\7x", b'{"n": 2')
    assert topic.rows("SELECT sum(a.n) FROM t a JOIN t b USING (n)") == [(1,)]
    (remark,) = topic.remarks
    assert remark.startswith("3 messages of t could not be decoded")


def test_a_user_declares_types():
    payloads = [b'{"x": 1.123456789012345678}', {"x": "n/a"}, {"x": "119"}, {"x": 99}]
    topic = StoredTopic.of([*payloads, {"o": [{"d": "2026-03-01"}], "time": "7"}])
    assert topic.rows("SELECT min(x) FROM t") == [("1.123456789012345678",)]
    assert "t.x, so they are text" in topic.remarks[0]
    assert topic.rows("SELECT sum(x) FROM t", x="decimal") == [(Decimal("219.123456789012345678"),)]
    assert topic.remarks == ["1 value in t.x became NULL. 'n/a' is not of its type."]
    for name in ("INT", "DECIMAL(5, 2)"):
        assert topic.rows("SELECT sum(x) FROM t", x=name) == [(218,)]
        assert topic.remarks[0].startswith("2 values")
    types = {"t.o.d": "DATE", "payload_time": "DOUBLE", "typo": "INT"}
    assert topic.rows("SELECT max(o[1].d), max(payload_time) FROM t", **types) == [
        (date(2026, 3, 1), 7)
    ]
    assert topic.remarks == ["A type is declared for t.typo, but no message has a value there."]
    for wrong in ({"x": "MONEY"}, {"x": "DECIMAL(39)"}, {"": "INT"}):
        with pytest.raises(Misuse):
            topic.sql("FROM t", **wrong)


def test_a_name_reads_the_field_that_it_spells():
    usual = [{"userId": 1, "u": {"name": "a"}}] * 40
    topic = StoredTopic.of([*usual, b'{"user\\u0049D": 1, "u": {"Name": "b"}}', *usual])
    counts = {
        '"userID"': 1,
        "userId": 80,
        "u.name": 80,
        "u.name.upper()": 80,
        "userID.abs()": 1,
        "u.Name": 1,
        "u['Name']": 1,
        "u->>'Name'": 1,
    }
    for name, count in counts.items():
        assert topic.rows(f"SELECT count({name}) FROM t") == [(count,)]
    assert topic.rows("SELECT count(coalesce(userID, payload_userId)) FROM t") == [(81,)]
    for names in ("userid", "userId, userID"):
        with pytest.raises(Misuse, match='"userID" and "userId"'):
            topic.sql(f"SELECT {names} FROM t")


@pytest.mark.parametrize(
    ("query", "answer", "is_of_a_part"),
    [
        ("SELECT sum(x) FROM t WHERE offset > 78", 2, True),
        ("SELECT sum(x) FROM t WHERE offset = 40", 9.5, True),
        ("SELECT sum(x) FROM t", 89.5, False),
        ("SELECT count(*) FROM t WHERE offset > 5 AND x * 2 = 19", 1, False),
        ("SELECT count(*) FROM t WHERE offset > 78 OR x * 2 = 19", 3, False),
        ("SELECT count(user) FROM t WHERE offset > 78", 0, False),
    ],
)
def test_an_answer_from_a_part_of_a_large_topic_says_so(monkeypatch, query, answer, is_of_a_part):
    monkeypatch.setattr(table, "LARGE_OFFSETS", 10)
    topic = StoredTopic.of([*[{"x": 1}] * 40, {"x": 9.5, "user": "ann"}, *[{"x": 1}] * 40])
    assert (topic.rows(query), bool(topic.remarks)) == ([(answer,)], is_of_a_part)
    assert ({0: range(81)} in topic.readings + topic.samples) != is_of_a_part


def test_show_tables_and_explain(engine, topic):
    engine.create_topic(topic)
    engine.publish(topic, {"n": 1})
    for query in ("show tables;", "SELECT name FROM (SHOW ALL TABLES)"):
        assert engine.sql(query)["name"].to_pylist() == engine.list_topics()
    for words in ("/* é */ explain", "EXPLAIN ANALYZE", "EXPLAIN (FORMAT json)"):
        plan = engine.sql(f"{words} SELECT sum(n) FROM {topic} WHERE offset < ?", [5])
        assert "sum" in plan["explain_value"][0].as_py()


@pytest.mark.parametrize("name", ["time", "offset", "partition", "key", "payload", "headers"])
@pytest.mark.parametrize("place", [0, 50, 100])
def test_a_field_takes_its_name_from_a_built_in_column(name, place):
    payloads = [{"a": 1}] * 100
    topic = StoredTopic.of([*payloads[:place], {name: -7}, *payloads[place:]])
    for query in (
        f'SELECT min("{name}") FROM t',
        f'SELECT min("{name}") FROM t WHERE a IS NULL',
        f"SELECT min(payload_{name}) FROM t",
        f'SELECT "{name}" FROM t WHERE "{name}" IS NOT NULL AND _offset = {place}',
    ):
        assert topic.rows(query) == [(-7,)], query
    assert topic.rows(f'SELECT count(*) FROM t WHERE "{name}" = -7') == [(1,)]
