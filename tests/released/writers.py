"""A program with all four writers: python writers.py TARGET REVISION NUMBER...

It adds the numbers to each writer's input, and ends when all are in the target.
"""

import asyncio
import sqlite3
import sys
from contextlib import closing

from aegis_cluster import StreamingEngine, cdc
from aegis_cluster.event import Event, EventStore, Projection, ProjectionRunner
from aegis_cluster.stream import DatabaseSink, StreamProcessor, Sum, TableSink

TARGET, REVISION, NUMBERS = sys.argv[1], int(sys.argv[2]), [*map(int, sys.argv[3:])]
IS_SERVER = TARGET.startswith("postgresql:")
HOLE = "%s" if IS_SERVER else "?"


class Projected(Projection):
    name, revision = "projected", REVISION

    def create(self, db):
        more = "".join(f", c{n} int" for n in range(REVISION))
        db.execute(f"CREATE TABLE projected (n int PRIMARY KEY{more})")

    def drop(self, db):
        db.execute("DROP TABLE IF EXISTS projected")

    def apply(self, event, db):
        db.execute(f"INSERT INTO projected (n) VALUES ({HOLE})", (event.data,))


def connect():
    if not IS_SERVER:
        return sqlite3.connect(TARGET)
    import psycopg2

    return psycopg2.connect(TARGET)


async def mirror(engine):
    with closing(sqlite3.connect("source.db")) as source, source:
        source.execute("CREATE TABLE IF NOT EXISTS mirrored (n INTEGER PRIMARY KEY)")
        source.executemany("INSERT INTO mirrored VALUES (?)", zip(NUMBERS))
    target = (cdc.PostgresTarget if IS_SERVER else cdc.SQLiteTarget)(TARGET)
    async with (
        cdc.CDCEngine(engine, cdc.SQLiteSource("source.db")) as capture,
        capture.apply_to(target) as copy,
    ):
        while copy.applied < len(NUMBERS):
            await copy.caught_up()
            await asyncio.sleep(0.02)


async def project(engine):
    # The upcaster comes with a later deployment.
    upcasters = {"Added": lambda event: Event("Counted", event.data)} if NUMBERS[0] > 2 else {}
    store = EventStore(engine, upcasters=upcasters)
    await store.append("numbers", [Event("Added", n) for n in NUMBERS])
    async with ProjectionRunner(store, Projected(), TARGET) as running:
        await running.catch_up()


async def process(engine):
    await engine.create_topic("in", partitions=2, exist_ok=True)
    for n in NUMBERS:
        await engine.publish("in", n, key=str(n))
    summed = StreamProcessor(engine, "table", state_dir="state").source("in").aggregate(Sum())
    by_sql = DatabaseSink(connect, f"INSERT INTO inserted VALUES ({HOLE})", lambda _, n: [n])
    for app in (
        summed.sink(TableSink(TARGET, "summed", key="name", value="n", keep_rows=True)),
        StreamProcessor(engine, "sql", state_dir="state").source("in").sink(by_sql),
    ):
        await (await app.start()).finish()


async def main():
    async with StreamingEngine.open("data") as engine:
        for writer in mirror, project, process:
            await writer(engine)


asyncio.run(main())
