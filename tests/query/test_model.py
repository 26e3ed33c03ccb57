"""A query over a topic, with all its shortcuts, equals the same query on a plain table."""

import json
import random
from contextlib import suppress

import duckdb
import pyarrow as pa
import pytest

from aegis_cluster import Message
from aegis_cluster.errors import QueryFailed
from aegis_cluster.query import records, table
from aegis_cluster.query.bounds import Bounds
from aegis_cluster.query.wanted import WantedColumns
from aegis_cluster.wire.batch import with_append_time
from aegis_cluster.wire.descriptions import FEED_KIND
from tests.planted import assert_found, fails, replacing
from tests.query.plain import CHANGED, TYPICAL, PlainTable, counted, moment, some_payload
from tests.query.stored import StoredTopic, batch_of

pytestmark = pytest.mark.slow

SEEDS = [0, 1, 2, *(pytest.param(seed, marks=pytest.mark.release) for seed in range(3, 20))]
NOW_MS = 4_000_000_000_000
KEYS = [None, "", "k1", "k2", "é" * 70]


def some_log(chance, first_ms, rows, *, is_feed, partition, changed):
    """Return offsets and batches with gaps, late and append times, tombstones, and records
    beyond both ends. Those that a query sees are added to the rows. changed: the field that
    old messages have in another form."""
    odd = 0.1 if partition == 1 else 0  # one odd record takes its neighbours off the quick way
    offsets, batches, offset = range(chance.choice([0, 3]), [60, 50, 5][partition]), [], 0
    while offset < offsets.stop:
        records, appended = [], first_ms + offset if chance.random() < 2 * odd else None
        for _ in range(chance.choice([1, 1, 2, 3, 9])):
            time = max(0, first_ms + offset + chance.choice([0, 0, 1, -30, 30]))
            key, headers = chance.choice(KEYS), chance.choice([{}, {"h": "v", "i": "é"}])
            payload = (
                None
                if chance.random() < odd
                else some_payload(chance, [changed] * (offset < offsets.stop - 32))
            )
            payload = TYPICAL if offset == offsets[-1] else payload
            value = None if payload is None else json.dumps(payload).encode()
            pairs = [(name.encode(), text.encode()) for name, text in headers.items()]
            records.append((offset, time, None if key is None else key.encode(), value, pairs))
            if offset in offsets and not (is_feed and payload is None):
                metadata = {
                    "partition": partition,
                    "offset": offset,
                    "key": key,
                    "headers": headers,
                }
                rows.append(
                    metadata | {"time": time if appended is None else appended} | (payload or {})
                )
            offset += 2 if offset < offsets.stop - 2 and chance.random() < odd else 1
        batch = batch_of(records, chance.choice(["none", "none", "lz4"]))
        batches.append(batch if appended is None else with_append_time(batch, appended))
    return offsets, batches


def some_topic(seed):
    chance, rows, is_feed = random.Random(seed), [], seed % 3 == 2
    first_ms, changed = NOW_MS if seed % 2 else 0, list(CHANGED)[seed % 3]
    logs = [
        some_log(chance, first_ms, rows, is_feed=is_feed, partition=n, changed=changed)
        for n in range(3)
    ]
    topic = StoredTopic([*logs, (range(0), [])], FEED_KIND if is_feed else "log")
    return chance, topic, PlainTable(rows)


@pytest.mark.parametrize("seed", SEEDS)
def test_random_queries(seed):
    chance, topic, plain = some_topic(seed)
    plain.check_random_queries(topic, chance)


def check_bounds(seed):
    chance, topic, plain = some_topic(seed)
    read = table.TopicTable(records.Records(topic, "t"), WantedColumns())
    for _ in range(60):
        edges = [
            chance.choice(plain.rows)[name] + chance.randrange(2) if chance.random() < 0.4 else None
            for name in ("offset", "offset", "time", "time")
        ]
        bounds = Bounds(chance.choice([None, None, frozenset({0, 2})]), *edges)
        expected = [
            {"partition": row["partition"], "offset": row["offset"]}
            for row in plain.rows
            if row["partition"] in (bounds.partitions or range(3))
            and is_within(row["offset"], *edges[:2])
            and is_within(row["time"], *edges[2:])
        ]
        batches = read.batches(pa.schema(list(read.schema)[:2]), bounds)
        assert [row for batch in batches for row in batch.to_pylist()] == expected, bounds


def is_within(number, first, end):
    return (first is None or first <= number) and (end is None or number < end)


@pytest.mark.parametrize("seed", SEEDS)
def test_random_bounds_leave_exactly_the_rows_within_them(seed):
    check_bounds(seed)


def test_a_shortcut_that_loses_late_messages_is_found():
    def by_latest_time(header, bounds):
        return bounds.end_ms is None or header.max_timestamp < bounds.end_ms

    def count_early_messages():
        _, topic, plain = some_topic(0)
        plain.check(topic, f"SELECT count(*) FROM t WHERE time < '{moment(30)}'")

    mistake = replacing(records, "_may_have", by_latest_time)
    assert_found(mistake, fails(lambda: check_bounds(0)))
    assert_found(mistake, fails(count_early_messages))


def test_random_queries_over_an_engine_with_transactions(engine):
    chance, rows = random.Random(0), []
    engine.create_topic("t", partitions=2)

    def send(transaction, number):
        payload = some_payload(chance, CHANGED if number < 2 else ()) | {
            "x": 0.5,
            "o": TYPICAL["o"],
        }
        metadata = {"key": f"k{chance.randrange(6)}", "headers": {"h": str(number)}}
        time = NOW_MS + 5 * number + chance.randrange(-20, 20)
        sent = transaction.send("t", Message(payload=payload, timestamp=moment(time), **metadata))
        return sent, metadata | payload | {"time": time}

    with engine.producer(transactional_id="t") as producer:
        for number in range(9):
            with suppress(KeyError), producer.transaction() as transaction:
                sent = [send(transaction, number) for _ in range(12)]
                stored = [(future.result(), row) for future, row in sent]
                if number % 3 == 1:
                    raise KeyError
                rows += [
                    row | {"partition": at.partition, "offset": at.offset} for at, row in stored
                ]
        with producer.transaction() as still_open:
            send(still_open, 9)[0].result()
            plain, start = PlainTable(rows), moment(chance.choice(rows)["time"])
            plain.check_random_queries(engine, chance)
            since = plain.sql(f"FROM t WHERE time >= '{start}'")
            assert counted(engine.to_arrow("t", start=start)) == counted(since)


@pytest.mark.parametrize(
    "query",
    [
        "SELECT count(*) FROM t WHERE wider * 2 = 3",
        "SELECT count(*) FROM range(9) r(gone) WHERE gone IN (SELECT gone FROM t)",
    ],
)
def test_an_answer_does_not_depend_on_the_newest_messages(query):
    payloads = [*[{"wider": 1}] * 40, {"wider": 1.5, "gone": 5}, *[{"wider": 1}] * 40]
    PlainTable(payloads).check(StoredTopic.of(payloads), query)


ERAS = {
    "BIGINT": [[1, 5], [2**60], [None]],
    "DOUBLE": [[1.5], [1, 5], [None]],
    "VARCHAR": [["n/a"], [1, 119], [1.5], [True], [None]],
    "STRUCT(p DOUBLE)": [[{"p": 1.5}], [{"p": 1}], [{}], [None]],
    "DOUBLE[]": [[[1.5]], [[1, 5]], [[]], [None]],
}
"""The values that a field of each type has for a while. Only the first show the type."""
OVER_ERAS = [
    "SELECT typeof({name}) FROM t LIMIT 1",
    "SELECT {name}, count(*) FROM t GROUP BY 1",
    "SELECT count(*) FROM t WHERE TRY_CAST({x} AS DOUBLE) * 2 = 3",
    "SELECT count(*) FROM t WHERE {x} = '1.5'",
    'SELECT max({x})::TEXT FROM t WHERE "offset" > 130',
    "SELECT count(*) FROM range(9) r({name}) WHERE r.{name}::TEXT IN (SELECT {x}::TEXT FROM t)",
    "SELECT count(*) FROM t a JOIN t b USING ({name}) WHERE a.partition = 0",
    "SELECT 7 AS {name} FROM t WHERE {name} IS NULL",
    'SELECT * EXCLUDE (time, key) FROM t ORDER BY partition, "offset" LIMIT 2',
]


def check_eras(seed, path):
    chance, partitions = random.Random(seed), [[{} for _ in range(160)] for _ in range(2)]
    types = dict(zip(("user", "price", "code"), chance.sample(list(ERAS), 3), strict=True))
    payloads = [*partitions[0], *partitions[1]]
    for name, kind in types.items():
        for start in range(0, len(payloads), 40):
            values = chance.choice([*ERAS[kind][1:], []])
            for payload in payloads[start : start + 40] if values else ():
                payload[name] = chance.choice(values)
        chance.choice(payloads)[name] = ERAS[kind][0][0]
    rows = ({"partition": n // 160, "offset": n % 160} | each for n, each in enumerate(payloads))
    path.write_text("\n".join(map(json.dumps, rows)))
    columns = dict.fromkeys(("partition", "offset", "time", "key"), "BIGINT") | types
    topic = StoredTopic.of(*partitions)
    with duckdb.connect() as judge:
        judge.read_json(str(path), columns=columns).create("t")
        for form in OVER_ERAS:
            name = chance.choice(list(types))
            query = form.format(
                name=name, x=name + {")": ".p", "]": "[1]"}.get(types[name][-1], "")
            )
            assert counted(topic.sql(query)) == counted(judge.sql(query).to_arrow_table()), query


@pytest.mark.parametrize("seed", SEEDS)
def test_fields_that_appear_vanish_and_change_their_type(seed, tmp_path):
    check_eras(seed, tmp_path / "rows.jsonl")


def test_a_table_that_trusts_its_first_records_is_found(tmp_path):
    is_found = fails(lambda: check_eras(0, tmp_path / "rows.jsonl"), AssertionError, QueryFailed)
    assert_found(replacing(table.TopicTable, "confirm", lambda *_, **__: None), is_found)
