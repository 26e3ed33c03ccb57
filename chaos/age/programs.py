"""The programs of the endurance run: `python -m chaos.age.programs NAME DIRECTORY`.

Together they use every feature at a steady rate, and on a bounded set of keys. Each finds the
cluster by `AEGIS_BOOTSTRAP`, and runs until it is killed.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import sqlite3
import sys
import urllib.request
import uuid
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster import Background, Offset, Schedule, StreamingEngine, Worker
from aegis_cluster.cdc import CDCEngine, SQLiteSource
from aegis_cluster.event import Event, EventStore, Outgoing, ProjectionRunner, StateProjection
from aegis_cluster.stream import Count, StreamProcessor, Sum, changes

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

TOPICS: Final = ("orders", "receipts", "reminders", "reports", "mails", "totals", "visits")
CUSTOMERS: Final = 200
TABLE: Final = "CREATE TABLE customers (id INTEGER PRIMARY KEY, country TEXT, spent INTEGER)"


class Balances(StateProjection):
    name = "balances"

    def fold(self, state: Any, event: Event) -> Any:
        return {"spent": state.get("spent", 0) + event.data["amount"]}


async def every(seconds: float) -> AsyncIterator[int]:
    for number in itertools.count():
        yield number
        await asyncio.sleep(seconds)


async def install(engine: StreamingEngine, directory: Path) -> None:
    for topic in TOPICS:
        await engine.create_topic(topic, partitions=2, retention="2m")
    await EventStore(engine, partitions=2).info()
    for name in ("shop.db", "copy.db"):
        with closing(sqlite3.connect(directory / name)) as database:
            database.execute(TABLE)
    async with CDCEngine(engine, SQLiteSource(directory / "shop.db")) as cdc:
        await cdc.verify()


async def shop(engine: StreamingEngine, directory: Path) -> None:
    """Writes messages, delayed messages, tasks, events and rows."""
    store = EventStore(engine)
    database = sqlite3.connect(directory / "shop.db", isolation_level=None, timeout=60)
    async for number in every(0.25):
        customer = number % CUSTOMERS
        order = {"customer": customer, "amount": number % 100, "note": "x" * 1_000}
        await engine.publish_many("orders", [order] * 10, [str(customer)] * 10)
        await engine.publish("reminders", order, delay="5s")
        mail = Outgoing("mails", order)
        await store.append(f"customer-{customer}", Event("Ordered", order), publish=mail)
        row = customer, f"country-{customer % 5}", number
        database.execute("INSERT OR REPLACE INTO customers VALUES (?, ?, ?)", row)
        await (await engine.enqueue("reports", order)).result()


async def billing(engine: StreamingEngine, _: Path) -> None:
    """Reads in a group, and writes in transactions."""
    orders = engine.subscribe("orders", group="billing", delivery_mode="exactly_once")
    async with orders, engine.producer(transactional_id="billing") as producer:
        async for _number in every(0.5):
            if messages := await orders.poll():
                async with producer.transaction(orders) as transaction:
                    await transaction.send_many("receipts", [len(messages)])
                    await transaction.send_offsets(orders)


async def workers(engine: StreamingEngine, directory: Path) -> None:
    """Runs queues, a schedule and a projection."""
    parts = (
        Worker("reports", "writers", lambda job: job.payload, result_ttl="1m"),
        Worker("mails", "senders", lambda job: None),
        Worker("reminders", "senders", lambda job: None),
        Schedule("reports", "tick", every="2s"),
        ProjectionRunner(EventStore(engine), Balances(), directory / "balances.db"),
    )
    async with Background(engine, *parts) as background:
        await background.wait()


async def analytics(engine: StreamingEngine, directory: Path) -> None:
    """Runs a connector, a mirror, a window, a live table and a view."""
    windows = StreamProcessor(engine, "windows", state_dir=directory / "state")
    orders = windows.source("orders").key_by("customer")
    orders.window("10s", grace="5s").aggregate(Sum("amount")).sink("totals")
    tables = StreamProcessor(engine, "tables", state_dir=directory / "state")
    tables.table(changes("shop", "customers")).group_by("country").aggregate(Count(), name="count")
    tables.sql("SELECT country, sum(spent) AS spent FROM shop.customers GROUP BY 1", name="spent")
    cdc = CDCEngine(engine, SQLiteSource(directory / "shop.db"))
    mirror = cdc.apply_to(directory / "copy.db")
    async with Background(engine, cdc, mirror, windows, tables) as background:
        await background.wait()


async def visitors(_: StreamingEngine, __: Path) -> None:
    """Comes and goes as scripts do, natively, by Kafka's protocol and by HTTP."""
    from aiokafka import AIOKafkaProducer

    pages = itertools.cycle(os.environ["ENDURANCE_HTTP"].split(","))
    async for _number in every(3):
        name = f"visitor-{uuid.uuid4().hex}"
        async with StreamingEngine.connect() as engine:
            producer = engine.producer(transactional_id=name)
            recently = Offset.at_time(datetime.now(UTC))  # retention soon deletes the earliest
            async with producer, producer.transaction() as transaction:
                await transaction.send("visits", name)
            async with engine.subscribe("visits", group=name, start=recently) as visits:
                await visits.poll(1, timeout=10)
            await engine.group(name).delete()
        async with AIOKafkaProducer(bootstrap_servers=os.environ["ENDURANCE_KAFKA"]) as kafka:
            await kafka.send_and_wait("visits", name.encode())
        await asyncio.to_thread(_read, f"{next(pages)}/metrics")


def _read(url: str) -> None:
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=60) as page:
        page.read()


PROGRAMS: Final = (shop, billing, workers, analytics, visitors)


async def main(name: str, directory: Path) -> None:
    program = {program.__name__: program for program in (install, *PROGRAMS)}[name]
    async with StreamingEngine.connect() as engine:
        await program(engine, directory)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], Path(sys.argv[2])))
