"""Database sinks are fenced and wait for their database; a table sink is exactly-once."""

from __future__ import annotations

import asyncio
import random
import sqlite3
from contextlib import closing
from decimal import Decimal
from functools import partial

import pytest

from aegis_cluster import Message, StreamingEngine
from aegis_cluster.cdc import SQLiteTarget
from aegis_cluster.errors import ConfigError, ProcessingFailed
from aegis_cluster.stream import Count, DatabaseSink, StreamProcessor, Sum, TableSink
from aegis_cluster.stream.runtime import membership
from aegis_cluster.testing import TopologyTestDriver
from tests.databases.writers import KEYS
from tests.stream.deploying import opened_shop

LOCKED = sqlite3.OperationalError("database is locked")
simulated = pytest.mark.simulation


class File:
    def __init__(self, path):
        self.path = path

    def __call__(self, *statements):
        with closing(sqlite3.connect(self.path, isolation_level=None)) as connection:
            return [connection.execute(statement).fetchall() for statement in statements][-1]

    def rows(self, table="t"):
        return self(f"PRAGMA table_info({table})") and self(f"SELECT * FROM {table} ORDER BY 1")


@pytest.fixture
def db(tmp_path):
    return File(tmp_path / "report.db")


@pytest.fixture
def shop(tmp_path, quiet, monkeypatch):
    monkeypatch.setattr(membership, "SESSION_TIMEOUT", "1s")
    with opened_shop(tmp_path) as shop:
        yield shop


def started(shop, app):
    async def work():
        return await app.start(await StreamingEngine.connect(shop.bootstrap).start())

    program = shop.world.program("admin")
    program.running = shop.run(work(), program)
    return program


@simulated
@pytest.mark.parametrize("kind", ["sql", "autocommit", "table", "no fence table"])
def test_a_frozen_worker_does_not_overwrite_its_successor(shop, db, kind):
    db("CREATE TABLE t (who PRIMARY KEY, n)")
    if kind == "no fence table":
        db("CREATE VIEW aegis_stream_fences AS SELECT 1")
    connect = partial(
        sqlite3.connect, db.path, isolation_level=None if kind == "autocommit" else ""
    )
    sink = DatabaseSink(connect, "REPLACE INTO t VALUES (?, ?)", lambda *row: row)
    sink = TableSink(db.path, "t", value="n") if kind == "table" else sink

    async def freeze(order):
        if order["total"] == 2 and not first.is_paused:
            first.pause()
            await asyncio.sleep(0.001)

    app = shop.app().source("orders").peek(freeze).aggregate(Count()).sink(sink)
    first = started(shop, app)
    shop.order(1)
    shop.until("it has written", db.rows)
    shop.order(2)
    shop.until("it is frozen", lambda: first.is_paused)
    shop.order(3, 4)
    started(shop, app)
    shop.until("the successor has written", lambda: db.rows() == [("ann", 4)])
    shop.sleep(0.5)
    first.resume()
    shop.sleep(1)
    shop.run(first.running.stop(), first)
    assert db.rows() == [("ann", 4)]


@simulated
def test_a_database_sink_waits_and_repeats_no_row_after_a_lost_reply(shop, db):
    db("CREATE TABLE t (n CHECK (n != 3))")
    rng, chance = random.Random(2), [0.4]

    class Cursor(sqlite3.Cursor):
        def execute(self, sql):
            super().execute(sql)
            if sql == "COMMIT" and rng.random() < chance[0]:
                raise LOCKED

    class Connection(sqlite3.Connection):
        def cursor(self):
            if chance == [1]:
                raise LOCKED
            return super().cursor(Cursor)

    connect = partial(sqlite3.connect, db.path, factory=Connection)
    sink = DatabaseSink(connect, "INSERT INTO t VALUES (?)", lambda record: [record.value])
    app = shop.app(on_error="skip").source("orders").sink(sink, with_record=True)
    shop.run(shop.engine.publish_many("orders", range(16)))
    running = shop.start(app)
    shop.until("all is committed", lambda: running.totals.read == 16)
    chance[0] = 1
    shop.run(shop.engine.publish("orders", 16))
    shop.sleep(0.5)
    shop.run(running.stop())
    chance[0] = 0
    shop.run(shop.start(app).finish())
    assert db.rows() == [(n,) for n in range(17) if n != 3]
    assert running.totals.skipped == 1


@simulated
def test_a_database_sink_goes_on_in_another_database_but_not_in_an_emptied_one(shop, db):
    files = [db, *(File(db.path.with_name(name)) for name in ("second.db", "third.db"))]
    for file in files:
        file("CREATE TABLE t (n PRIMARY KEY)")
    today = files[0]
    sink = DatabaseSink(
        lambda: sqlite3.connect(today.path), "INSERT INTO t VALUES (?)", lambda _, n: [n]
    )
    shop.run(shop.engine.create_topic("numbers", partitions=2))
    app = shop.app().source("numbers").sink(sink)

    def send(*numbers):
        for n in numbers:
            shop.run(shop.engine.publish("numbers", n, key=KEYS[n % 2]))

    send(0, 1)
    running = shop.start(app)
    shop.until("it has written", lambda: len(db.rows()) == 2)
    today = files[1]  # while it runs
    send(2, 3)
    shop.run(running.finish())
    today = files[2]
    send(4, 5)
    shop.run(shop.start(app).finish())
    assert [file.rows() for file in files] == [[(n,), (n + 1,)] for n in (0, 2, 4)]
    today("DELETE FROM t", "DROP TABLE aegis_stream_fences")
    send(6, 7)
    with pytest.raises(ProcessingFailed, match="lacks the last 6 rows") as caught:
        shop.run(shop.start(app).finish())
    today(*str(caught.value).partition("run there: ")[2].split(";"))
    shop.run(shop.start(app).finish())
    assert today.rows() == [(6,), (7,)]


@simulated
@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(8))
def test_a_table_gets_each_commit_whole_and_once_through_kills_and_outages(
    shop, db, seed, monkeypatch
):
    rng, move = random.Random(seed), SQLiteTarget.move_offset

    def unreliable(*arguments):
        if rng.random() < 0.15:
            raise LOCKED
        move(*arguments)

    monkeypatch.setattr(SQLiteTarget, "move_offset", unreliable)
    monkeypatch.setattr("aegis_cluster.stream.sinks.write_table_step.PAGE_BYTES", 1)
    db(
        "CREATE TABLE t (account PRIMARY KEY, balance, moves)",
        "CREATE TRIGGER once BEFORE UPDATE ON t WHEN new.moves != old.moves + 1"
        " BEGIN SELECT raise(ABORT, 'a change is lost or repeated'); END",
    )
    balances = shop.app().source("orders").aggregate({"balance": Sum(), "moves": Count()})
    app = balances.sink(TableSink(db.path, "t"))
    worker = started(shop, app)
    for number in range(1, 16):
        first, other = rng.sample("abc", 2)
        shop.run(
            shop.engine.publish_many("orders", [Message(first, number), Message(other, -number)])
        )
        shop.sleep(rng.random() * 0.15)
        assert db("SELECT total(balance) FROM t") == [(0,)]
        if number % 4 == 0:
            worker.kill()
            worker = started(shop, app)
            shop.until("it has its task", lambda worker=worker: worker.running.stats.tasks)
    shop.run(worker.running.finish(), worker)
    assert db("SELECT sum(balance), sum(moves) FROM t") == [(0, 30)]


@simulated
@pytest.mark.parametrize(
    "loss",
    ["DROP TABLE t", "DROP TABLE aegis_cdc_offsets", "UPDATE aegis_cdc_offsets SET next = 0"],
)
def test_a_table_follows_deployments_and_its_loss_is_noticed(shop, db, loss):
    def app(step, aggregate, name="app", **settings):
        results = shop.app(name, **settings).source("orders").aggregate(aggregate, name=step)
        return results.sink(TableSink(db.path, "t"))

    def table_after(app):
        shop.run(shop.start(app).finish())
        return db.rows()

    shop.order(100, 200)
    shop.process(shop.totals())
    assert table_after(app("totals", Sum("total"))) == [("ann", 300)]
    db("INSERT INTO t VALUES ('of the old step', 1)")
    counts = app("counts", Count(), drop=["totals"])
    assert table_after(counts) == [("ann", 2)]
    with pytest.raises(ProcessingFailed, match="belongs to 'app'"):
        table_after(app("counts", Count(), "other"))
    shop.order(1)
    table_after(counts)  # until now, its log had all rows
    db(loss)
    foretold = shop.plan(counts).refusals
    with pytest.raises(ProcessingFailed, match=r"not where the app|lacks the rows") as caught:
        table_after(counts)
    (refusal,) = foretold
    assert refusal in str(caught.value)
    shop.follow(str(caught.value))
    if "DELETE FROM" in str(caught.value):
        db("DELETE FROM t")
    assert table_after(counts) == [("ann", 3)]


@simulated
@pytest.mark.parametrize("partitions", [1, 2])
def test_a_live_table_and_its_replacement_reach_the_database(shop, db, partitions):
    def table_after(step, least, **settings):
        rows = shop.app(**settings).table("rows", name="rows").filter(lambda r: r["n"] >= least)
        sums = rows.group_by("land").aggregate({"n": Sum("n")}, name=step)
        shop.run(shop.start(sums.sink(TableSink(db.path, "t"))).finish())
        return db("SELECT land, n FROM t ORDER BY 1")

    shop.run(shop.engine.create_topic("rows", partitions=partitions))
    rows = [Message(str(n), {"land": land, "n": n}) for n, land in enumerate([*"abb", None, "c"])]
    shop.run(shop.engine.publish_many("rows", rows))
    assert table_after("all", 0) == [(None, 3), ("a", 0), ("b", 3), ("c", 4)]
    shop.run(shop.engine.publish("rows", None, key="3"))
    assert table_after("all", 0) == [("a", 0), ("b", 3), ("c", 4)]
    assert table_after("large", 2, drop=["all"]) == [("b", 2), ("c", 4)]


def driver_for(sink, **settings):
    """Takes pairs of a key and a row."""
    pairs = StreamProcessor(None, "app", **settings).source("in").flat_map(list)
    keyed = pairs.key_by(lambda pair: tuple(pair[0]) if type(pair[0]) is list else pair[0])
    return TopologyTestDriver(keyed.map(lambda pair: pair[1]).sink(sink))


def test_a_table_with_other_rows_is_refused_unless_they_are_to_stay(db):
    db("CREATE TABLE t (key PRIMARY KEY, value)", "INSERT INTO t VALUES (1, 'old'), (2, 'old')")
    with pytest.raises(ProcessingFailed, match="keep_rows=True"):
        driver_for(TableSink(db.path, "t")).pipe("in", [[1, "new"]])
    driver_for(TableSink(db.path, "t", keep_rows=True)).pipe("in", [[1, "new"]])
    assert db.rows() == [(1, "new"), (2, "old")]


def test_rows_are_replaced_and_deleted_by_any_key(db):
    driver = driver_for(TableSink(db.path, "t", key=["a", 'b"?']), on_error="dead_letter")
    driver.pipe("in", [[[1, None], {"x": 1}], [[2, "z"], {"x": 2}], [[3, None], {"x": 3}]])
    driver.pipe("in", [[[1, None], {"y": {"n": [Decimal("1.10")]}}], [[3, None], None]])
    for bad in ([4, {}], [[4, 4], {"a": 5}], [[4, 4], {"": 5}]):
        driver.pipe("in", [bad])
    assert db.rows() == [(1, None, None, '{"n": ["1.10"]}'), (2, "z", 2, None)]
    assert len(driver.read("app.dead")) == 3


def test_the_last_change_of_a_key_wins_even_if_the_table_ignores_case(db):
    db("CREATE TABLE t (id TEXT COLLATE NOCASE PRIMARY KEY, value)")
    driver = driver_for(TableSink(db.path, "t"))
    driver.pipe("in", [["x", 1], ["x", None], ["x", 2], ["y", 1], ["y", None], ["Ab", 1]])
    driver.pipe("in", [["ab", 2]])
    driver.pipe("in", [["Ab", None]])
    assert db.rows() == [("ab", 2), ("x", 2)]


def test_rows_may_swap_a_unique_value_but_not_share_it(db):
    db("CREATE TABLE t (id INTEGER PRIMARY KEY, value TEXT UNIQUE, note TEXT)")
    driver = driver_for(TableSink(db.path, "t"))
    driver.pipe("in", [[1, "a"], [2, "b"]])
    db("UPDATE t SET note = 'mine'")
    driver.pipe("in", [[1, "b"], [2, "a"]])
    with pytest.raises(ProcessingFailed, match="UNIQUE"):
        driver.pipe("in", [[3, "c"], [1, "a"]])
    assert db.rows() == [(1, "b", "mine"), (2, "a", "mine")]


@pytest.mark.parametrize("database", ["mysql://ann:secret@db/x", ":memory:", None])
def test_a_database_that_cannot_be_used_is_refused_without_its_password(database):
    with pytest.raises(ConfigError) as caught:
        TableSink(database, "t")
    assert "secret" not in f"{caught.value} {TableSink('postgresql://ann:secret@db/x', 't')}"
