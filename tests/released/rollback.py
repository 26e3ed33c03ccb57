"""A program with most parts that keep state: python rollback.py WORD...

It adds input, processes it, and compares all results with what the input gives.

crash: end the process while records wait in a repartition topic.
cents: the version that counts cents. convert: it converts its state.
replay: replay the dead letters.
revised: the processor has a higher revision, so that it stores its topology again.
"""

import asyncio
import os
import sqlite3
import sys
from contextlib import closing

from aegis_cluster import StreamingEngine
from aegis_cluster.cdc import CDCConfig, CDCEngine, SQLiteSource, SQLiteTarget
from aegis_cluster.event import AggregateRoot, Event, EventStore, Projection, ProjectionRunner
from aegis_cluster.stream import StreamProcessor, Sum, TableSink, changes

WORDS = sys.argv[1:]
FACTOR = 100 if "cents" in WORDS else 1
CHANGES = """
    CREATE TABLE IF NOT EXISTS sales (id INTEGER PRIMARY KEY, total);
    INSERT INTO sales (total) VALUES (1), (2), (4);
    UPDATE sales SET id = id + 1 WHERE id = (SELECT max(id) FROM sales);
    DELETE FROM sales WHERE id = (SELECT min(id) FROM sales);
"""


def select(file, query):
    with closing(sqlite3.connect(file)) as database:
        return dict(database.execute(query))


def amount(order):
    if os.environ.get("CRASH"):
        os._exit(0)
    return order["total"]


async def process(engine):
    await engine.create_topic("orders", partitions=2, exist_ok=True)
    for order in ({"by": "ann", "total": 1}, {"by": "bob", "total": 2}, {"by": "bob"}):
        await engine.publish("orders", order, key="till")
    revision = int("revised" in WORDS)
    app = StreamProcessor(
        engine, "sums", state_dir="state", on_error="dead_letter", revision=revision
    )
    orders = app.source("orders").map(lambda order: {**order, "factor": FACTOR}).key_by("by")
    options = {"convert": lambda total: 100 * total} if "convert" in WORDS else {}
    sums = orders.aggregate(Sum(lambda o: amount(o) * o["factor"]), name="sum", **options)
    running = await sums.sink(TableSink("report.db", "sums")).start()
    await running.finish()
    if "replay" in WORDS:
        async with await app.start() as running:
            while len(running.stats.tasks) < 4:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
            assert (await running.replay()).replayed
    rounds = len(await engine.history("orders", 1_000)) // 3
    found = select("report.db", "SELECT * FROM sums")
    assert found == {"ann": rounds * FACTOR, "bob": 2 * rounds * FACTOR}, found


async def capture(engine):
    with closing(sqlite3.connect("shop.db")) as shop:
        shop.executescript(CHANGES)
    tables = {"sales": CDCConfig(masks={"total": lambda total: -total})}
    sales = select("shop.db", "SELECT id, -total FROM sales")
    async with CDCEngine(engine, SQLiteSource("shop.db"), tables=tables) as cdc:
        await cdc.verify()
        async with cdc.apply_to(SQLiteTarget("copy.db")) as mirror:
            await mirror.caught_up()
        app = StreamProcessor(engine, "changes", state_dir="state")
        counts = app.source(changes("shop", "sales")).key_by(lambda _: "all")
        counts.aggregate(Sum(lambda _: 1), name="count").sink(TableSink("report.db", "counts"))
        await (await app.start()).finish()
    assert select("copy.db", "SELECT * FROM sales") == sales
    print(select("report.db", "SELECT * FROM counts")["all"])  # noqa: T201


class Account(AggregateRoot):
    cents = 0

    def apply(self, event):
        self.cents += event.data["n"]


class Payments(Projection):
    """It has no `drop`, so it cannot be rebuilt."""

    name = "payments"

    def create(self, db):
        db.execute("CREATE TABLE payments (version, n)")

    def apply(self, event, db):
        db.execute("INSERT INTO payments VALUES (?, ?)", (event.version, event.data["n"]))


async def project(engine):
    store = EventStore(engine, upcasters={"Paid": lambda event: Event("Cents", {"n": 100})})
    events = (await store.append("account", Event("Paid", {}))).version + 1
    account = await store.load_aggregate(Account, "account")
    assert account.cents == 100 * events
    await store.snapshot("account", account)
    async with ProjectionRunner(store, Payments(), "views.db") as runner:
        await runner.catch_up()
        assert runner.applied == 1
    assert select("views.db", "SELECT * FROM payments") == dict.fromkeys(range(events), 100)


async def main():
    if "crash" in WORDS:
        os.environ["CRASH"] = "1"
    async with StreamingEngine.open("data") as engine:
        await project(engine)
        await capture(engine)
        sys.stdout.flush()
        await process(engine)


asyncio.run(main())
