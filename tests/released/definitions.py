"""An application whose parts have stored their definitions, and the file of `aegis plan --save`.

`python -m tests.released.definitions FOLDER` stores it at the date `STORED`; `test_definitions.py`
continues. Its files are text, since a fingerprint depends on how a function is written.
"""

import importlib
import sqlite3
import sys
from contextlib import chdir, closing, contextmanager
from pathlib import Path
from unittest.mock import patch

from tests.released.dates import STORED, booted_at
from tests.released.outputs import aegis

APPLICATION = '''
import asyncio

from aegis_cluster import Background, StreamingEngine, TaskQueue
from aegis_cluster.cdc import CDCConfig, CDCEngine, SQLiteSource, SQLiteTarget
from aegis_cluster.event import AggregateRoot, Event, EventStore, Projection, ProjectionRunner
from aegis_cluster.stream import Count, StreamProcessor, Sum, TableSink

CENTS = 100

tasks = TaskQueue("mails", limit=3)


@tasks.task
def receipt(order: int, language: str = "en") -> str:
    return f"receipt {order} in {language}"


def cents_of(order):
    return order["euros"] * CENTS


processor = StreamProcessor(None, "revenue", state_dir="state")
fields = {"cents": Sum(cents_of), "orders": Count()}
totals = processor.source("orders").filter(lambda order: order["euros"] > 0)
totals.aggregate(fields, name="totals").sink(TableSink("report.db", "totals"))


def to_cents(event):
    return Event("PaidInCents", {"cents": event.data["euros"] * CENTS})


class Account(AggregateRoot):
    def __init__(self):
        self.cents = 0

    def apply(self, event):
        self.cents += event.data["cents"]


class Payments(Projection):
    name = "payments"
    streams = "account-*"

    def create(self, db):
        db.execute("CREATE TABLE payments (cents INTEGER)")

    def drop(self, db):
        db.execute("DROP TABLE IF EXISTS payments")

    def apply(self, event, db):
        db.execute("INSERT INTO payments VALUES (?)", (event.data["cents"],))


def store_of(engine):
    return EventStore(engine, upcasters={"Paid": to_cents}, snapshot_every=1)


def connector_of(engine):
    tables = {"users": CDCConfig(masks={"mail": lambda mail: mail[0] + "***"})}
    return CDCEngine(engine, SQLiteSource("shop.db"), tables=tables)


async def parts(engine):
    payments = ProjectionRunner(store_of(engine), Payments(), "payments.db")
    return [tasks, payments, processor, connector_of(engine)]


async def sell(euros):
    """Run all parts until they have handled one more order. Return the account's cents."""
    async with StreamingEngine.open("engine") as engine:
        await engine.create_topic("orders", partitions=2, retention="unlimited", exist_ok=True)
        await engine.publish("orders", {"euros": euros}, key="ann")
        store = store_of(engine)
        await store.append("account-ann", Event("Paid", {"euros": euros}))
        account = await store.load_aggregate(Account, "account-ann")
        account.record(Event("PaidInCents", {"cents": 1}))
        await store.save("account-ann", account)
        _, payments, _, connector = await parts(engine)
        async with Background(engine, tasks), payments, connector:
            await (await receipt.enqueue(euros)).result()
            await payments.catch_up()
            await (await processor.start(engine)).finish()
            async with connector.apply_to(SQLiteTarget("copy.db")) as mirror:
                await mirror.caught_up()
        return account.cents


def run(euros):
    return asyncio.run(sell(euros))
'''


@contextmanager
def application(folder: Path):
    """Import the folder's application afresh, and work in that folder."""
    with (
        chdir(folder),
        patch.object(sys, "path", [str(folder), *sys.path]),
        patch.object(sys, "dont_write_bytecode", True),
    ):
        try:
            yield importlib.import_module("defined")
        finally:
            sys.modules.pop("defined", None)


def add_user(folder: Path, mail: str) -> None:
    with closing(sqlite3.connect(folder / "shop.db", isolation_level=None)) as shop:
        shop.execute("CREATE TABLE IF NOT EXISTS users (id INTEGER PRIMARY KEY, mail TEXT)")
        shop.execute("INSERT INTO users (mail) VALUES (?)", (mail,))


def store(folder: Path) -> None:
    (folder / "defined.py").write_text(APPLICATION.lstrip())
    add_user(folder, "ann@example.org")
    with application(folder) as defined:
        defined.run(20)
    with application(folder):
        assert aegis(["plan", "defined:parts", "--save", "deployed.json", "--json"])[0] == 0


if __name__ == "__main__":
    with booted_at(STORED):
        store(Path(sys.argv[1]))
