"""A program of release 0.4 with live tables: python live.py PARTITIONS REVISION ACTION...

`run` changes the database, processes all changes, and compares both sinks with the database's
answer. `deploy` only stores the topology, as a worker does that is killed at once.
"""

import asyncio
import sqlite3
import sys
from contextlib import closing

from aegis_cluster import StreamingEngine
from aegis_cluster.cdc import CDCEngine, SQLiteSource
from aegis_cluster.client.topics import TopicConfig
from aegis_cluster.stream import (
    StreamProcessor,
    Sum,
    TableSink,
    changes,
    reset_application,
    running,
)

PARTITIONS, REVISION = map(int, sys.argv[1:3])
CHANGES = """
    CREATE TABLE IF NOT EXISTS users (id INTEGER PRIMARY KEY, country);
    CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, user_id, total);
    INSERT OR IGNORE INTO users VALUES (0, 'Chile'), (1, 'Fiji'), (2, 'Peru');
    INSERT INTO orders (user_id, total) VALUES (0, 1), (1, 2), (2, 3), (2, 4);
    UPDATE orders SET user_id = (user_id + 1) % 3 WHERE id = 1;
    DELETE FROM orders WHERE id = (SELECT max(id) - 1 FROM orders);
"""
QUERY = f"""
    SELECT country, sum(total + {REVISION}) FROM orders JOIN users ON users.id = user_id GROUP BY 1
"""


def select(file, query):
    with closing(sqlite3.connect(file)) as database:
        return dict(database.execute(query))


def report(engine):
    app = StreamProcessor(engine, "app", revision=REVISION, state_dir="state")
    orders, users = (app.table(changes("shop", name)) for name in ("orders", "users"))
    rows = orders.join(users, lambda order, user: user | order, on="user_id")
    sums = rows.group_by("country").aggregate(Sum(lambda row: row["total"] + REVISION))
    sums.sink(TableSink("report.db", "sums"))
    return sums.sink("sums")


async def run(engine):
    with closing(sqlite3.connect("shop.db")) as shop:
        shop.executescript(CHANGES)
    await engine.create_topic("sums", partitions=1, exist_ok=True)
    async with CDCEngine(engine, SQLiteSource("shop.db"), topic=TopicConfig(PARTITIONS)) as cdc:
        await cdc.verify()
        await (await report(engine).start()).finish()
    messages = sorted(await engine.history("sums", 10_000), key=lambda message: message.offset)
    in_topic = {message.key: message.payload for message in messages}
    shown = in_topic, select("report.db", "SELECT * FROM sums")
    assert shown == (select("shop.db", QUERY),) * 2, shown


async def deploy(engine):
    app = report(engine)
    await running.deployed(engine, app.topology, app.settings)


async def reset(engine):
    await reset_application(engine, "app")


async def main():
    async with StreamingEngine.open("data") as engine:
        for action in sys.argv[3:]:
            await globals()[action](engine)


asyncio.run(main())
