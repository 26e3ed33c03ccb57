"""Topics as tables. pandas and plain Python are the judges."""

import asyncio
import json
import random
import sqlite3
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pandas as pd
import pytest

from aegis_cluster import Message, StreamingEngine
from aegis_cluster.errors import Forbidden, Misuse, QueryFailed, TopicNotFound
from aegis_cluster.event import Event, EventStore, SubjectKeys
from aegis_cluster.query.source import ClusterSource

FLIGHTS = Path(__file__).parents[1] / "data" / "flights-sample.csv.gz"
NOON = datetime(2026, 1, 31, 12, tzinfo=UTC)


def rows(engine, query, *parameters):
    return [tuple(row.values()) for row in engine.sql(query, parameters or None).to_pylist()]


def filled(engine, topic, payloads, **options):
    engine.create_topic(topic, **options)
    engine.publish_many(topic, payloads)


def test_sql_over_the_flights_equals_pandas(engine):
    flights = pd.read_csv(FLIGHTS)
    payloads = json.loads(flights.to_json(orient="records"))
    filled(engine, "flights", payloads, partitions=3, compression="lz4")
    query = """SELECT carrier, count(*) AS flights, avg(dep_delay) AS delay, max(distance) AS far
        FROM flights WHERE origin <> ? GROUP BY 1 ORDER BY 1"""
    expected = (
        flights[flights.origin != "LGA"]
        .groupby("carrier", as_index=False)
        .agg(flights=("year", "size"), delay=("dep_delay", "mean"), far=("distance", "max"))
    )
    pd.testing.assert_frame_equal(engine.sql(query, ["LGA"]).to_pandas(), expected)
    frame, columns = engine.channel("flights").to_arrow().to_pandas(), list(flights.columns)
    assert list(frame.columns) == ["partition", "offset", "time", "key", *columns]
    ours, theirs = (f[columns].sort_values(columns, ignore_index=True) for f in (frame, flights))
    pd.testing.assert_frame_equal(ours, theirs)


@pytest.fixture(scope="module")
def timed(engine):
    """Two partitions with a batch for each minute; one message in them is an hour late."""
    engine.create_topic("timed", partitions=2)
    for n in range(40):
        time = NOON + timedelta(minutes=-60 if n == 30 else n)
        engine.publish("timed", {"n": n}, key=str(n), timestamp=time)
    with closing(sqlite3.connect(":memory:")) as judge:
        judge.execute('CREATE TABLE timed (partition, "offset", time, n)')
        for m in engine.find("timed"):
            time = m.timestamp.strftime("%Y-%m-%d %H:%M:%S")
            values = m.partition, m.offset, time, m.payload["n"]
            judge.execute("INSERT INTO timed VALUES (?, ?, ?, ?)", values)
        yield judge


@pytest.mark.parametrize(
    ("condition", "most"),
    [
        ("offset BETWEEN 3 AND 5", 6),
        ("offset > 3 AND offset < 5 AND partition = 1", 1),
        ("offset = 0", 2),
        ("offset < 0", 0),
        ("offset > 1000", 0),
        ("offset IN (2, 4)", 6),
        ("partition = 7", 0),
        ("time >= '2026-01-31 12:35:00'", 5),
        ("time > '2026-01-31 12:25:00' AND n <> 33", 14),
        ("time < '2026-01-31 12:00:00'", 40),
        ("offset = 1 OR n = 39", 40),
        ("NOT (offset > 2) OR offset > 15", 40),
        ("offset <> 3 AND offset IS NOT NULL", 40),
    ],
)
def test_bounds_become_positions_and_lose_nothing(engine, timed, condition, most):
    query, read = f"SELECT n FROM timed WHERE {condition} ORDER BY n", [0]
    result = engine.sql(query, on_progress=lambda done, _: read.append(done))
    expected = timed.execute(query.replace("offset", '"offset"')).fetchall()
    assert [(n,) for n in result["n"].to_pylist()] == expected
    assert len(expected) <= read[-1] <= most


def test_a_table_from_a_time_on(engine, timed):
    table = engine.to_arrow("timed", ["n"], start=NOON + timedelta(minutes=28))
    assert sorted(table["n"].to_pylist()) == [28, 29, *range(31, 40)]
    with pytest.raises(Misuse, match=r"no column 'm'\. It has partition, offset, time, key, n"):
        engine.to_arrow("timed", ["m"])


def test_old_records_with_other_fields_and_types_lose_nothing(engine, topic):
    old = [
        {"a": 1.5, "b": "NA", "gone": True, "c": {"y": [1]}},
        "text",
        b"\xff",
        None,
        {"a": 2**70},
    ]
    filled(engine, topic, [*old, *[{"a": 1, "b": 2, "c": {"x": 1}}] * 100])
    assert rows(engine, f"SELECT a FROM {topic} WHERE offset = 0") == [("1.5",)]
    assert rows(engine, f"SELECT a FROM {topic} WHERE offset = 4") == [(str(2**70),)]
    assert rows(engine, f"SELECT b, count(b) FROM {topic} GROUP BY 1 ORDER BY 1 LIMIT 2") == [
        ("2", 100),
        ("NA", 1),
    ]
    assert rows(engine, f"SELECT count(gone), max(c.y) FROM {topic}") == [(1, [1])]
    for table in (engine.sql(f"FROM {topic} ORDER BY offset"), engine.to_arrow(topic)):
        assert table["gone"][0].as_py() is True
        assert table["payload"].to_pylist()[1:4] == ["text", '{"base64": "/w=="}', None]
    assert "gone" in engine.sql(f"DESCRIBE {topic}")["column_name"].to_pylist()


@pytest.mark.parametrize("values", [(2**53 + 1, 0.5), (0.5, 2**53 + 1)])
def test_a_long_id_beside_fractions_keeps_its_digits(engine, topic, values):
    old, new = ({"id": value, "ids": [value]} for value in values)
    filled(engine, topic, [old, *[new] * 40])
    for column in ("id", "ids[1]"):
        assert set(rows(engine, f"SELECT {column} FROM {topic}")) == {(str(v),) for v in values}


def test_columns_that_a_query_takes_without_naming_them(engine, topic):
    filled(engine, topic, [{"n": 1, "gone": 2}, *[{"n": 1}] * 40])
    others = "(SELECT 1 AS n, 2 AS gone)"
    assert rows(engine, f"SELECT count(*) FROM {topic} NATURAL JOIN {others}") == [(1,)]
    assert rows(engine, f"SELECT t FROM {topic} t ORDER BY offset")[0][0]["gone"] == 2


def test_payloads_that_only_look_like_objects_do_not_shift_others(engine, topic):
    odd = [b'{"n":1}\n{"n":2}', b'{"n":[{}', b"{}]}", b'{"n":"}', b'{"}', b'{"n":NaN}']
    filled(engine, topic, [*odd, b' {"n": 7} '])
    assert [str(n) for (n,) in rows(engine, f"SELECT n FROM {topic}")] == [
        *["None"] * 5,
        "nan",
        "7.0",
    ]


def test_names_that_clash_get_columns_of_their_own(engine, topic):
    payload = {"key": 1, "Time": 2, "a": 3, "A": 4, 'q"uote': 5, "d.o.t": 6, "": 7}
    filled(engine, topic, [Message(key="k", payload=payload, headers={"h": "v"})])
    (row,) = engine.sql(f'FROM {topic} WHERE "d.o.t" = 6').drop_columns("_time").to_pylist()
    assert json.loads(row.pop("payload")) == payload
    assert row == {
        "partition": 0, "offset": 0, "_key": "k", "key": 1, "Time": 2, "a": 3,
        "payload_A": 4, 'q"uote': 5, "d.o.t": 6,
    }  # fmt: skip
    assert rows(engine, f"SELECT headers['h'], payload->>'a' FROM {topic}") == [("v", "3")]


def some_value(chance, depth=0):
    match chance.randrange(8 if depth < 2 else 5):
        case 5:
            return [some_value(chance, depth + 1) for _ in range(chance.randrange(3))]
        case 6 | 7:
            return {n: some_value(chance, depth + 1) for n in "xy" if chance.random() < 0.6}
        case kind:
            return [None, True, 7, 0.5, "é"][kind]


def shows(cell, value):
    if isinstance(cell, str) and not isinstance(value, str):
        return json.loads(cell) == value
    if isinstance(cell, dict):
        return value.keys() <= cell.keys() and all(shows(cell[n], value.get(n)) for n in cell)
    if isinstance(cell, list):
        return all(shows(*pair) for pair in zip(cell, value, strict=True))
    return cell == value and isinstance(cell, bool) == isinstance(value, bool)


@pytest.mark.parametrize("seed", range(4))
def test_any_two_values_of_a_field_come_back(engine, topic, seed):
    chance = random.Random(seed)
    old, new = ({f"f{n}": some_value(chance) for n in range(60)} for _ in range(2))
    filled(engine, topic, [old, *[new] * 40])
    first, *_, last = engine.to_arrow(topic, list(old)).to_pylist()
    assert shows(first, old)
    assert shows(last, new)


def test_aborted_and_open_transactions_are_in_no_table(engine, topic):
    filled(engine, topic, [{"n": 1}])
    with engine.producer(transactional_id=topic) as producer:
        with suppress(KeyError), producer.transaction() as aborted:
            aborted.send(topic, {"n": 2}).result()
            raise KeyError
        with producer.transaction() as committed:
            committed.send(topic, {"n": 3})
        with producer.transaction() as open_one:
            open_one.send(topic, {"n": 4}).result()
            assert rows(engine, f"SELECT n FROM {topic}") == [(1,), (3,)]
            assert b"an open transaction" in engine.to_arrow(topic).schema.metadata[b"remarks"]


def test_an_empty_topic_and_joins(engine, timed):
    engine.create_topic("my.empty-one")
    assert rows(engine, 'SELECT count(*), max(key) FROM "my.empty-one"') == [(0, None)]
    assert engine.to_arrow("my.empty-one").num_rows == 0
    query = """WITH early AS (FROM timed WHERE n < 3)
        SELECT count(*) FROM early JOIN timed USING (key) LEFT JOIN "my.empty-one" USING (key)"""
    assert rows(engine, query) == [(3,)]
    assert rows(engine, "SELECT n FROM timed ORDER BY n LIMIT 1 OFFSET 2") == [(2,)]


@pytest.mark.parametrize(
    ("query", "kind", "words"),
    [
        ("FROM nothing_", TopicNotFound, "no topic 'nothing_'"),
        ("SELECT m FROM timed", QueryFailed, 'column "m" not found'),
        ("SELECT error('no') FROM timed", QueryFailed, "no"),
        ("SELEC 1", Misuse, "not valid SQL"),
        ("FROM my-topic", Misuse, 'double quotes: "my-topic"'),
        ("DROP TABLE timed", Misuse, "cannot change topics"),
        ("SELECT 1; SELECT 2", Misuse, "one query"),
        ("", Misuse, "one query"),
        ("PIVOT timed ON n", Misuse, "PIVOT needs the values"),
        ("SHOW DATABASES", Misuse, "SHOW TABLES"),
        ("EXPLAIN ANALYZE DROP TABLE timed", Misuse, "cannot change topics"),
        ("FROM tables", TopicNotFound, "no topic"),  # a variable of ours
    ],
)
def test_mistakes_get_a_sentence(engine, timed, query, kind, words):
    with pytest.raises(kind, match=words):
        engine.sql(query)


def test_names_that_are_no_topics_need_no_right(engine, timed, monkeypatch, tmp_path):
    refused, described = [], ClusterSource.topic

    def only_timed(source, name):
        if name != "timed":
            refused.append(name)
            raise Forbidden(f"This user has no right on topic {name!r}.")
        return described(source, name)

    monkeypatch.setattr(ClusterSource, "topic", only_timed)
    query = "WITH timed AS (FROM timed WHERE n < 3), Few AS (FROM timed) SELECT count(*) FROM few"
    assert (rows(engine, query), refused) == ([(3,)], [])
    (tmp_path / "n.csv").write_text("n\n7\n")
    assert rows(engine, f"SELECT n FROM timed JOIN '{tmp_path}/n.csv' USING (n)") == [(7,)]
    for name in ("payroll", "shop.payroll"):
        with pytest.raises(Forbidden, match=name):
            engine.sql(f'FROM "{name}"')


def test_mistakes_about_an_empty_topic_with_a_dot(engine):
    engine.create_topic("shop.none")
    with pytest.raises(QueryFailed, match="none has no message whose fields"):
        engine.sql('SELECT n FROM "shop.none"')
    with pytest.raises(QueryFailed, match="no_function"):
        engine.sql('SELECT no_function(key) FROM "shop.none"')


def test_events_have_their_streams_and_versions(tmp_path):
    async def test():
        async with StreamingEngine.open(tmp_path / "data") as engine:
            store = EventStore(engine, "bank", subject_keys=keys)
            await store.append("a", [Event("Opened", {}), Event("Paid", {"sum": 5}, {"by": "me"})])
            await store.append("b", [Event("Paid", {"sum": 7})])
            await store.append("b", [Event("Paid", {"sum": 9}, subject="ann")])
            await store.configure("b", max_count=5)
            hidden = await engine.sql(
                "SELECT stream, metadata FROM bank WHERE payload IS NULL", as_stored=True
            )
            assert hidden.to_pylist() == [{"stream": "b", "metadata": "{}"}]
            query = """SELECT stream, version, event_type, sum, metadata->>'by' AS by FROM bank
                ORDER BY ALL"""
            return [tuple(row.values()) for row in (await engine.sql(query)).to_pylist()]

    with closing(SubjectKeys(tmp_path / "keys")) as keys:
        events = asyncio.run(test())
    assert events == [
        ("a", 0, "Opened", None, None),
        ("a", 1, "Paid", 5, "me"),
        ("b", 0, "Paid", 7, None),
        ("b", 1, "Paid", 9, None),
    ]


def test_a_cancelled_query_ends_its_thread(tmp_path):
    async def test():
        async with StreamingEngine.open(tmp_path) as engine:
            await engine.create_topic("t")
            await engine.publish("t", {"n": 1})
            reads = asyncio.Event()
            endless = "SELECT sum(i) FROM range(1000000000000000) r(i), (SELECT max(n) FROM t)"
            asking = asyncio.create_task(engine.sql(endless, on_progress=lambda *_: reads.set()))
            await reads.wait()
            asking.cancel()
            with pytest.raises(asyncio.CancelledError):
                await asking

    asyncio.run(test())  # waits for the thread
