"""Views in SQL over a feed, a topic and events, with their sinks, and a backup of them.

`python -m tests.released.views FOLDER` stores them at the date `STORED`; `test_views.py` continues.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import asynccontextmanager
from decimal import Decimal
from pathlib import Path

from aegis_cluster import StreamingEngine
from aegis_cluster.cdc import CDCEngine, SQLiteSource
from aegis_cluster.event import Event, EventStore
from aegis_cluster.stream import MaterializedView, StreamProcessor, TableSink
from tests.released.dates import STORED, booted_at
from tests.released.reports import Database
from tests.waiting import WAIT_MAX_S

VIEWS = {
    "over_feed": {
        "revenue": "SELECT u.country, count(*) AS orders, sum(o.total) AS revenue,"
        " max(o.total) AS largest FROM shop.orders o JOIN shop.users u ON u.id = o.user_id"
        " GROUP BY 1",
        "best": "SELECT country FROM revenue ORDER BY revenue DESC, country LIMIT 2",
        "idle": "SELECT country FROM shop.users u"
        " WHERE NOT EXISTS (SELECT 1 FROM shop.orders o WHERE o.user_id = u.id)",
    },
    "over_topics": {
        "pages": "SELECT page, count(DISTINCT key) AS visitors, sum(price)::text AS earned"
        " FROM clicks GROUP BY 1",
        "latest": 'SELECT DISTINCT ON (key) key, page FROM clicks ORDER BY key, "offset" DESC',
        "paid": "SELECT count(*) AS payments, sum(amount) AS amount FROM bank",
    },
}
"""By application, the query of each view."""


def processor(engine: StreamingEngine, folder: Path, name: str) -> StreamProcessor:
    app = StreamProcessor(engine, name, state_dir=folder / "state")
    for view, query in VIEWS[name].items():
        table = app.sql(query, name=view)
        table.sink(TableSink(folder / "report.db", view))
        if view == "revenue":
            table.sink("revenues")
    return app


@asynccontextmanager
async def running(engine: StreamingEngine, folder: Path):
    async with (
        CDCEngine(engine, SQLiteSource(folder / "shop.db")),
        await processor(engine, folder, "over_feed").start(),
        await processor(engine, folder, "over_topics").start(),
    ):
        yield


async def catch_up(engine: StreamingEngine) -> None:
    for views in VIEWS.values():
        for name in views:
            await MaterializedView(engine, name).wait(timeout=WAIT_MAX_S)


async def click(engine: StreamingEngine, visitor: str, page: str, price: str) -> None:
    await engine.publish("clicks", {"page": page, "price": Decimal(price)}, key=visitor)


async def pay(engine: StreamingEngine, amount: int) -> None:
    await EventStore(engine, "bank").append(f"account-{amount}", Event("Paid", {"amount": amount}))


async def store(folder: Path) -> None:
    """Order 6 waits for its user. The last changes are made while nothing runs."""
    shop = Database(folder / "shop.db")
    shop.run(
        "CREATE TABLE users (id INTEGER PRIMARY KEY, country TEXT)",
        "CREATE TABLE orders (id INTEGER PRIMARY KEY, user_id INTEGER, total INTEGER)",
        "INSERT INTO users VALUES (1, 'Chile'), (2, 'Fiji'), (3, 'Peru'), (8, 'Oman'), (9, 'Oman')",
        "INSERT INTO orders VALUES (1, 1, 20), (2, 1, 5), (3, 1, 8), (4, 2, 7), (5, 3, 1)",
        "INSERT INTO orders VALUES (6, 4, 100)",
    )
    async with StreamingEngine.open(folder / "engine") as engine:
        await engine.create_topic("revenues", partitions=1, retention="unlimited")
        await engine.create_topic("clicks", partitions=2, retention="unlimited")
        await click(engine, "ann", "home", "0.10")
        await click(engine, "bob", "home", "0.20")
        await click(engine, "ann", "cart", "1.00")
        await pay(engine, 5)
        await pay(engine, 7)
        async with running(engine, folder):
            await catch_up(engine)
        shop.run("DELETE FROM orders WHERE id = 1")
        await click(engine, "ann", "home", "0.05")
        await engine.backup(folder / "backups")


if __name__ == "__main__":
    with booted_at(STORED):
        asyncio.run(store(Path(sys.argv[1])))
