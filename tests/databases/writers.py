"""The four writers behind one interface. Each puts values into the table `items (n, v)`."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import asynccontextmanager, closing

from aegis_cluster.cdc import CDCEngine, SQLiteSource
from aegis_cluster.databases.address import Address
from aegis_cluster.event import Event, EventStore, Projection, ProjectionRunner
from aegis_cluster.stream import DatabaseSink, StreamProcessor, TableSink
from aegis_cluster.wire.partitioner import partition_for
from tests.waiting import WAIT_MAX_S

KEYS = {partition_for(key.encode(), 2): key for key in "abcdefgh"}
"""A key for each of two partitions."""


class Writer:
    """ended: a task that raises what has stopped it. record: how errors name the input 3."""

    def __init__(self, engine, directory):
        self.engine, self.directory = engine, directory

    @asynccontextmanager
    async def running(self, target):
        async with self._started(target) as (self.part, wait):
            self.ended = asyncio.ensure_future(wait())
            try:
                yield
            finally:
                self.ended.cancel()
                await asyncio.gather(self.ended, return_exceptions=True)

    async def until(self, condition):
        """Wait for a condition, or raise what stops the writer meanwhile."""
        pause_s = 0.02
        async with asyncio.timeout(WAIT_MAX_S):
            while not await condition():
                await asyncio.wait([self.ended], timeout=pause_s)
                pause_s = min(1.5 * pause_s, 0.25)  # each look may start a process of the server
                if self.ended.done():
                    self.ended.result()

    async def is_waiting(self):
        return not (await self.part.healthy()).ok

    async def is_well(self):
        return (await self.part.healthy()).ok


def insert(target):
    values = "%s, %s" if Address.of(target).is_postgres else "?, ?"
    return f"INSERT INTO items VALUES ({values})"  # so that a repeated row is an error


class Mirror(Writer):
    record = "items:"

    async def send(self, numbers, value="a"):
        with closing(sqlite3.connect(self.directory / "source.db")) as source, source:
            source.execute("CREATE TABLE IF NOT EXISTS items (n INTEGER PRIMARY KEY, v)")
            source.executemany("INSERT INTO items VALUES (?, ?)", [(n, value) for n in numbers])

    @asynccontextmanager
    async def _started(self, target):
        source = SQLiteSource(self.directory / "source.db")
        async with CDCEngine(self.engine, source) as cdc, cdc.apply_to(target) as mirror:
            yield mirror, mirror.stopped


class Projected(Writer):
    record = "stream 'item-3'"

    async def send(self, numbers, value="a"):
        events = {f"item-{n}": Event("Added", [n, value]) for n in numbers}
        await EventStore(self.engine, partitions=2).append_many(events)

    @asynccontextmanager
    async def _started(self, target):
        class Items(Projection):
            name = "items"

            def apply(self, event, db):
                db.execute(insert(target), event.data)

        async with ProjectionRunner(EventStore(self.engine), Items(), target) as runner:
            yield runner, runner.run


class Sink(Writer):
    async def send(self, numbers, value="a"):
        if "in" not in await self.engine.list_topics():
            await self.engine.create_topic("in", partitions=2)
        for n in numbers:
            await self.engine.publish("in", [n, value], key=KEYS[n % 2])

    @asynccontextmanager
    async def _started(self, target):
        app = StreamProcessor(None, "app", state_dir=self.directory / "state")
        self._sink(app.source("in"), target)
        async with await app.start(self.engine) as running:
            yield running, running.wait


class ByTable(Sink):
    record = "key 3"

    def _sink(self, rows, target):
        keyed = rows.key_by(lambda row: row[0]).map(lambda row: {"v": row[1]})
        keyed.sink(TableSink(target, "items", key="n"))


class BySql(Sink):
    record = "offset 1 of in/1"
    upsert = " ON CONFLICT (n) DO NOTHING"

    def _sink(self, rows, target):
        rows.sink(DatabaseSink(self._connect(target), insert(target) + self.upsert, lambda _, v: v))

    def _connect(self, target):
        return target


class ByOwnConnection(BySql):
    """Its function sets no timeout."""

    def _connect(self, target):
        import psycopg2

        return lambda: psycopg2.connect(target)


WRITERS = {"mirror": Mirror, "projection": Projected, "TableSink": ByTable, "DatabaseSink": BySql}
