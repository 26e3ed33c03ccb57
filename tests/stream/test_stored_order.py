"""A join with a table sees the rows that were stored before its record, and no later ones."""

from __future__ import annotations

import asyncio
import logging
import random
import sqlite3
from collections import Counter
from contextlib import closing
from datetime import timedelta

import pytest

from aegis_cluster import Message
from aegis_cluster.client.message import from_ms
from aegis_cluster.stream import Count, StreamProcessor, Sum, TableSink, Totals
from aegis_cluster.stream.runtime.stored_order import HeldRuns
from aegis_cluster.stream.stores.state import MemoryStore, TaskState
from aegis_cluster.testing import TopologyTestDriver
from tests.places import place_for
from tests.stream.test_running import read, until

KEYS = "abc"


@pytest.fixture
def place(request):
    yield from place_for(request, "simulated")


# ---- the order alone


def released(seed, by_writer):
    """Return the records in the order of their release, if the writers' messages arrive at random
    and the task is restored now and then."""
    rng, state = random.Random(seed), TaskState(MemoryStore())
    waiting = {name: [*records, (100, None)] for name, records in by_writer.items()}
    held, found = HeldRuns(state, waiting), []
    for offset in range(sum(map(len, waiting.values()))):
        name = rng.choice([name for name, records in waiting.items() if records])
        stamp, value = waiting[name].pop(0)
        if value is None:
            held.note(name, stamp)
        else:
            held.add(name, stamp, offset, value, is_lookup=value.startswith(b"order"))
        while held.has_due:
            for run in held.take(2):
                assert run.offsets == sorted(run.offsets)
                found += run.values
        if rng.random() < 0.3:
            held.flush()
            held = HeldRuns(state, waiting)
    assert not held.wanted
    return found


def test_the_order_does_not_depend_on_arrival():
    by_writer = {
        "both/0": [(5, b"order 1"), (5, b"row 2"), (7, b"row 4")],
        "orders/0": [(4, b"order 0"), (7, b"order 2"), (6, b"order 3")],
        "rows/0": [(5, b"row 1"), (6, b"row 3"), (8, b"row 5")],
        "rows/1": [],
    }
    wanted = b"order 0,row 1,order 1,row 2,row 3,row 4,order 2,order 3,row 5".split(b",")
    for seed in range(50):
        assert released(seed, by_writer) == wanted


def test_rows_and_records_of_one_batch_keep_the_order_of_their_log():
    app = StreamProcessor(None, "app")
    looking, reported = app.source("in").key_by(lambda _: "k").branch(lambda value: value == "look")
    looking.join(reported.to_table(), lambda _, row: [row], how="left").sink("out")
    driver = TopologyTestDriver(app, partitions=2)
    for value in ("look", "old", "look", "new", "look"):
        driver.pipe_many("in", [Message(payload=value)])
    assert [message.payload for message in driver.read("out")] == [[None], ["old"], ["new"]]

    app = StreamProcessor(None, "app")
    looking, reported = app.source("in").branch(lambda value: value == "look")
    looking.key_by(lambda _: "k").join(reported.to_table(), lambda _, row: [row], how="left").sink(
        "out"
    )
    driver = TopologyTestDriver(app, partitions=2)
    driver.pipe_many(
        "in", [Message("k", payload) for payload in ("look", "old", "look", "new", "look")]
    )
    assert [message.payload for message in driver.read("out")] == [[None], ["old"], ["new"]]


# ---- running processors


def latest(rows):
    return rows.map(lambda row: None if row["is_gone"] else row["number"]).to_table()


TABLES = {
    "plain": (
        lambda _, rows: latest(rows),
        lambda history: None if history[-1][1] else history[-1][0],
    ),
    "rekeyed": (
        lambda _, rows: latest(rows.key_by("key")),
        lambda history: None if history[-1][1] else history[-1][0],
    ),
    "aggregate": (lambda _, rows: rows.key_by("key").aggregate(Count()).to_table(), len),
    "two tables": (
        lambda app, rows: rows.to_table().join(
            app.table("empty"), lambda row, _: row["number"], how="left"
        ),
        lambda history: history[-1][0],
    ),
}
"""How a table is made, and its row after the (number, is_gone) of a key's messages."""


class JoinModel:
    """Stores rows and orders at random, and knows the row that each order has to get."""

    def __init__(self, engine, table, directory):
        self.engine, self.table, self.directory = engine, table, directory
        self.rng = random.Random(table)
        self.rows = {key: [] for key in KEYS}
        self.wanted = {}
        self.count = 0

    async def create(self):
        for topic, partitions in {"rows": 2, "orders": 3, "empty": 1, "out": 1}.items():
            await self.engine.create_topic(topic, partitions=partitions)

    async def store(self, count):
        for number in range(self.count, self.count + count):
            key, is_gone = self.rng.choice(KEYS), self.rng.random() < 0.2
            topic, history = self.rng.choice(("rows", "orders")), self.rows[key]
            if topic == "rows":
                history.append((number, is_gone))
            else:
                self.wanted[number] = TABLES[self.table][1](history) if history else None
            await self.engine.publish(
                topic,
                {"number": number, "key": key, "is_gone": is_gone},
                key=key if self.table in ("plain", "two tables") else str(number),
                timestamp=from_ms(self.rng.randrange(10**9)),  # event time has no say
            )
            await asyncio.sleep(0.005)
        self.count += count

    def processor(self, **settings):
        return self.pairs(0, **settings).sink("out")

    def pairs(self, wait, **settings):
        app = StreamProcessor(self.engine, "app", state_dir=self.directory, **settings)
        table = TABLES[self.table][0](app, app.source("rows"))
        orders = app.source("orders").key_by("key")
        return orders.join(table, lambda order, row: [order["number"], row], how="left", wait=wait)

    async def check(self):
        results = await read(self.engine, "out", len(self.wanted))
        assert sorted(message.payload for message in results) == [*map(list, self.wanted.items())]


@pytest.mark.slow
@pytest.mark.parametrize("table", TABLES)
def test_a_record_gets_the_row_of_the_moment_at_which_it_was_stored(place, tmp_path, table):
    async def work(engine):
        shop = JoinModel(engine, table, tmp_path)
        await shop.create()
        await (await shop.processor().start()).stop()  # records before a first start wait for rows
        await shop.store(25)
        async with await shop.processor(idle_timeout="1h").start() as first:
            await shop.check()
            await first.pause()
            await shop.store(15)
            first.resume()
            async with await shop.processor(idle_timeout="1h").start() as second:
                await until(lambda: second.stats.tasks)
                await shop.store(15)
                await shop.check()

    place.run_with_engine(work)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("table", "change"), [*((table, "edit") for table in TABLES), ("plain", "revision")]
)
def test_a_recomputed_join_gives_the_rows_of_the_first_time(place, tmp_path, table, change):
    async def work(engine):
        async def computed(factor=1, **settings):
            pairs = shop.pairs(None, **settings).key_by(lambda pair: pair[0])
            rows = pairs.aggregate({"row": Sum(lambda pair: factor * (pair[1] or 0))}, name="rows")
            async with await rows.sink(TableSink(tmp_path / "out.db", "pairs")).start() as running:
                await running.finish()
            with closing(sqlite3.connect(tmp_path / "out.db")) as db:
                return {int(key): row // factor for key, row in db.execute("SELECT * FROM pairs")}

        shop = JoinModel(engine, table, tmp_path)
        await shop.create()
        await engine.publish("rows", {"number": -1, "key": "z", "is_gone": False}, key="z")
        await engine.publish("orders", {"number": -1, "key": "y"})
        assert await computed() == {-1: 0}
        await shop.store(40)
        wanted = {number: row or 0 for number, row in shop.wanted.items()} | {-1: 0}
        assert await computed() == wanted
        assert await (computed(2) if change == "edit" else computed(revision=1)) == wanted

    place.run_with_engine(work)


async def joining(engine, directory, *, how="inner", wait=None, **settings):
    """Create the topics, and return a stream of [order, row]."""
    for topic in ("rows", "orders", "out"):
        await engine.create_topic(topic, exist_ok=True)
    app = StreamProcessor(engine, "app", state_dir=directory, **settings)
    return app.source("orders").join(
        app.table("rows"), lambda *pair: list(pair), how=how, wait=wait
    )


def test_an_empty_table_holds_nothing_up_and_an_idle_join_writes_nothing(place, tmp_path):
    async def work(engine):
        joined = await joining(engine, tmp_path, how="left", wait=0, idle_timeout="1h")
        async with await joined.sink("out").start() as running:
            await engine.publish("orders", 1, key="a")
            assert [message.payload for message in await read(engine, "out", 1)] == [[1, None]]
            await asyncio.sleep(1)
            commits = running.stats.commits
            await asyncio.sleep(5)
            assert running.stats.commits == commits

    place.run_with_engine(work)


@pytest.mark.slow
def test_a_row_behind_an_open_transaction_is_waited_for(place, tmp_path, caplog, monkeypatch):
    monkeypatch.setattr("aegis_cluster.stream.runtime.notices.WARN_EVERY_S", 3)

    async def work(engine):
        joined = await joining(engine, tmp_path)
        async with await joined.sink("out").start(), engine.producer(transactional_id="t") as other:
            async with other.transaction() as transaction:
                await (await transaction.send("rows", "other", key="b"))
                await engine.publish("rows", "row", key="a")
                await engine.publish("orders", 1, key="a")
                await until(lambda: "because it waits for rows/0." in caplog.text)
            assert [message.payload for message in await read(engine, "out", 1)] == [[1, "row"]]

    place.run_with_engine(work)


def test_records_that_have_waited_are_not_late_and_become_dead_letters(place, tmp_path):
    async def work(engine):
        joined = await joining(engine, tmp_path, on_error="dead_letter")
        await engine.publish("rows", "row", key="a", timestamp=from_ms(900_000))
        for second, key in [(1, "a"), (0, "a"), (2, "a"), (3, "nobody"), (500, "a")]:
            await engine.publish("orders", second, key=key, timestamp=from_ms(second * 1000))
        windows = joined.peek(lambda pair: 1 / pair[0]).window("1m", grace=0).aggregate(Count())
        async with await windows.sink("out").start() as running:
            assert [message.payload for message in await read(engine, "out", 1)] == [2]
            (letter,) = await read(engine, "app.dead", 1)
        assert (letter.key, letter.payload) == ("a", 0)
        assert running.totals == Totals(read=6, written=1, skipped=1, unmatched=1)

    place.run_with_engine(work)


def test_a_table_of_windows_has_those_that_earlier_records_have_closed(place, tmp_path):
    async def work(engine):
        for topic in ("rows", "orders", "out"):
            await engine.create_topic(topic)
        for minute in range(1, 5):
            rows = [Message("x", "a", timestamp=from_ms(minute * 60_000))] * minute
            await engine.publish_many("rows", rows)
            await engine.publish("orders", minute, key="a", timestamp=from_ms(0))
            await asyncio.sleep(0.005)
        app = StreamProcessor(engine, "app", state_dir=tmp_path)
        counts = app.source("rows").key_by(str).window("1m", grace=0).aggregate(Count()).to_table()
        app.source("orders").join(counts, lambda *pair: list(pair), how="left").sink("out")
        async with await app.start():
            found = [message.payload for message in await read(engine, "out", 4)]
        assert found == [[1, 1], [2, 1], [3, 2], [4, 3]]  # the first one waits for the first row

    place.run_with_engine(work)


def test_a_left_join_of_tables_sees_the_earlier_row_at_once(place, tmp_path):
    async def work(engine):
        for topic in ("left", "right", "out"):
            await engine.create_topic(topic)
        for topic in ("right", "left"):
            await engine.publish(topic, topic, key="a")
        app = StreamProcessor(engine, "app", state_dir=tmp_path)
        app.table("left").join(app.table("right"), lambda *pair: list(pair), how="left").sink("out")
        async with await app.start():
            assert (await read(engine, "out", 1))[0].payload == ["left", "right"]

    place.run_with_engine(work)


def test_the_warnings_about_late_records_add_up_when_the_processor_stops(place, tmp_path, caplog):
    async def work(engine):
        await engine.create_topic("in")
        app = StreamProcessor(engine, "app", state_dir=tmp_path)
        app.source("in", timestamp="at").window(timedelta(hours=1), grace=0).aggregate(
            Count()
        ).sink(id)
        async with await app.start() as running:
            await engine.publish_many("in", [{"at": 100_000}, {"at": 5}])
            await until(lambda: "too late" in caplog.text)
            await engine.publish_many("in", [{"at": 5}] * 50)
            await until(lambda: running.stats.late == 51)
        return running.totals

    with caplog.at_level(logging.WARNING):
        assert place.run_with_engine(work) == Totals(read=52, late=51)
    said = Counter(
        text.split("app.late: ")[1].split()[0] for text in caplog.messages if "late" in text
    )
    assert said == {"1": 1, "50": 1}
