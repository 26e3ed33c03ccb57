"""Data for every view of the dashboard, with hostile text wherever users can put some."""

from __future__ import annotations

import asyncio
import json
import sqlite3
from contextlib import closing
from urllib.parse import quote
from urllib.request import Request, urlopen

from aegis_cluster import Background, Schedule, Scheduler, Worker
from aegis_cluster.cdc import CDCEngine, SQLiteSource
from aegis_cluster.event import Event, EventStore

MARKUP = "<img src=x onerror=alert(1)>"
HOSTILE = f"={MARKUP}\"'\x1b[31m\u202e"
NAME = f"={MARKUP}'?#%"
"""For names, which cannot have control codes."""
BIG = 2**63 - 1
IN_PATH = quote(NAME, safe="")

VIEWS = {
    "": "node",
    "topics": "orders",
    "topics/orders": MARKUP,
    "topics/orders?tab=tail": "Waiting for messages",
    "topics/orders?tab=keys": MARKUP,
    "topics/orders?tab=consumers": MARKUP,
    "topics/mails?tab=consumers": "mailers",
    "topics/orders?tab=partitions": "Next offset",
    "topics/orders?tab=settings": "retention",
    "topics/orders/0?offset=0": MARKUP,
    "groups": MARKUP,
    f"groups/{IN_PATH}": "Explain group",
    "queues": "mailers",
    "queues/mails/mailers": MARKUP,
    "queues/mails/mailers?tab=workers": "max_deliveries",
    "queues/mails/mailers?tab=running": "No running jobs",
    "schedules": MARKUP,
    "later": "orders",
    "later/orders": MARKUP,
    "streams": "events",
    "streams/events": MARKUP,
    f"streams/events/{IN_PATH}": MARKUP,
    "feeds": "Offsets",
    "schemas": MARKUP,
    f"schemas/{IN_PATH}": "doc",
    "sql": "Look into",
    "work": "No replica is moving",
    f"explain?kind=group&name={IN_PATH}": "Explain group",
    f"topics/{IN_PATH}": MARKUP,
    "consumers": "mails/mailers",
    "tasks": "mailers",
    "tasks/reports": MARKUP,
    "queues/reports/builders?tab=tasks": MARKUP,
}
"""Each address, and a text that it has once it is loaded."""


async def fill(cluster) -> None:
    async with cluster.engine(60) as engine:
        for topic in ("orders", "mails"):
            await engine.create_topic(topic, partitions=1)
        payload = {"note": HOSTILE, "id": BIG}
        for delay in (None, None, "1h"):
            await engine.publish(
                "orders", payload, key=HOSTILE, headers={HOSTILE: HOSTILE}, delay=delay
            )
        async with engine.subscribe("orders", start="earliest", group=NAME) as orders:
            await anext(orders)
            await orders.commit()
        await engine.publish("orders", {"note": "plain", "id": 7}, key="order-7")
        await EventStore(engine, partitions=1).append(NAME, [Event(NAME, payload, payload)])
        await _let_mails_fail(engine)
        await _build_reports(engine)
        with closing(sqlite3.connect(cluster.path / "shop.db", isolation_level=None)) as shop:
            shop.execute("CREATE TABLE users (id INTEGER PRIMARY KEY, name TEXT)")
            shop.execute("INSERT INTO users (name) VALUES (?)", [HOSTILE])
        source = SQLiteSource(str(cluster.path / "shop.db"))
        async with CDCEngine(engine, source) as cdc, cdc.subscribe("users") as changes:
            await anext(changes)
    schema = json.dumps({"type": "record", "name": "Order", "doc": HOSTILE, "fields": []})
    url = f"http://{cluster.addresses[0]}/subjects/{IN_PATH}/versions"
    await asyncio.to_thread(post, url, {"schema": schema})


async def _let_mails_fail(engine) -> None:
    async def fail(mail):
        raise ValueError(f"no address in {mail.key}")

    await engine.publish("mails", {"to": "ann.example.org", "id": BIG}, key="ann")
    await engine.publish("mails", HOSTILE, key=HOSTILE)
    mails = engine.persistent_subscription(
        "mails", "mailers", max_deliveries=1, dead_letter="mails.dead"
    )
    working = asyncio.create_task(mails.run(fail))
    await engine.create_topic("mails.dead", exist_ok=True)
    async with engine.subscribe("mails.dead", start="earliest") as letters:
        for _ in range(2):
            await anext(letters)
    mails.stop()
    await working
    async with Scheduler(engine, Schedule("mails", MARKUP, cron="0 0 29 2 *")):
        pass


async def _build_reports(engine) -> None:
    async def build(report):
        await report.progress(HOSTILE)
        return report.payload["note"]

    await engine.create_topic("reports", partitions=1)
    async with Background(engine, Worker("reports", "builders", build, max_deliveries=1)):
        for payload in ({"note": HOSTILE}, {}):
            await (await engine.enqueue("reports", payload, key=HOSTILE)).wait(60)


def post(url: str, body: object) -> None:
    request = Request(url, json.dumps(body).encode(), {"Content-Type": "application/json"})
    urlopen(request, timeout=60).close()
