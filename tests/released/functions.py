"""A program whose snapshot, projection and live table depend on functions. It prints what it finds.

python functions.py FACTOR RATE

Releases up to 0.5 notice an edit of FACTOR, a default. Their snapshots and projections overlook one
of RATE, a decimal.
"""

import asyncio
import json
import sqlite3
import sys
from contextlib import closing
from decimal import Decimal

from aegis_cluster import StreamingEngine, versions
from aegis_cluster.cdc import CDCEngine, SQLiteSource
from aegis_cluster.event import AggregateRoot, Event, EventStore, Projection, ProjectionRunner
from aegis_cluster.stream import Count, StreamProcessor, Sum, changes

FACTOR = int(sys.argv[1])
RATE = Decimal(sys.argv[2])
found = {"replayed": 0, "projected": 0}


def to_cents(event, factor=FACTOR):
    return Event("Cents", {"n": int(event.data["n"] * RATE * factor)})


def cents_of(row, factor=FACTOR):
    return int(row["total"] * RATE * factor)


class Account(AggregateRoot):
    def __init__(self):
        super().__init__()
        self.cents = 0

    def apply(self, event):
        found["replayed"] += 1
        self.cents += event.data["n"]


class Payments(Projection):
    name = "payments"

    def create(self, db):
        db.execute("CREATE TABLE payments (n)")

    def drop(self, db):
        db.execute("DROP TABLE IF EXISTS payments")

    def apply(self, event, db):
        found["projected"] += 1


async def load_and_project(engine):
    """Only the first run takes a snapshot. Each adds an event for the projection."""
    store = EventStore(engine, upcasters={"Paid": to_cents})
    is_new = (await store.append("other", Event("Paid", {"n": 1}))).version == 0
    if is_new:
        await store.append("account", Event("Paid", {"n": 5}))
    account = await store.load_aggregate(Account, "account")
    found["cents"] = account.cents
    if is_new:
        await store.snapshot("account", account)
    async with ProjectionRunner(store, Payments(), "views.db") as runner:
        await runner.catch_up()


async def run_live_table(engine):
    with closing(sqlite3.connect("shop.db", isolation_level=None)) as shop:
        shop.execute("CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, user_id, total)")
        shop.execute("CREATE TABLE IF NOT EXISTS users (id INTEGER PRIMARY KEY, city)")
    await engine.create_topic("cities", exist_ok=True)
    app = StreamProcessor(engine, "cities", state_dir="state")
    orders, users = (app.table(changes("shop", name)) for name in ("orders", "users"))
    rows = orders.filter(lambda row: row["total"] > 0).map(lambda row: row | {"paid": True})
    rows = rows.join(users, lambda order, user: user | order, on="user_id")
    rows.group_by("city").aggregate({"cents": Sum(cents_of), "orders": Count()}).sink("cities")
    async with CDCEngine(engine, SQLiteSource("shop.db")):
        found["steps"] = sorted({step.action for step in (await app.plan()).steps})
        await (await app.start()).finish()


async def main():
    async with StreamingEngine.open("data") as engine:
        await load_and_project(engine)
        if versions.NEWEST >= 4:
            await run_live_table(engine)
    json.dump(found, sys.stdout)


asyncio.run(main())
