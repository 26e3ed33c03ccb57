"""Views in the dialect of their SQLite source, with their sinks.

`python -m tests.released.dialect FOLDER` stores them at the date `STORED`; `test_dialect.py`
continues.
"""

import asyncio
import sys
from contextlib import asynccontextmanager
from pathlib import Path

from aegis_cluster import StreamingEngine
from aegis_cluster.cdc import CDCEngine, SQLiteSource
from aegis_cluster.stream import MaterializedView, StreamProcessor, TableSink
from tests.released.dates import STORED, booted_at
from tests.released.reports import Database
from tests.waiting import WAIT_MAX_S

VIEWS = {
    "halves": "SELECT u.country, count(*) AS orders, sum(o.total) / 2 AS half FROM orders o"
    " JOIN users u ON u.id = o.user_id GROUP BY u.country",
    "labels": "SELECT id, printf('%05d-%s', id, quote(country)) AS label FROM users",
    "lists": "SELECT user_id, json_group_array(total) AS totals FROM orders GROUP BY user_id",
}


def processor(engine: StreamingEngine, folder: Path) -> StreamProcessor:
    app = StreamProcessor(engine, "report", state_dir=folder / "state")
    source = f"sqlite:{folder / 'shop.db'}"
    for name, query in VIEWS.items():
        view = app.sql(query, name=name, feed="shop", dialect="source", source=source)
        view.sink(TableSink(folder / "report.db", name))
    return app


@asynccontextmanager
async def running(engine: StreamingEngine, folder: Path):
    async with (
        CDCEngine(engine, SQLiteSource(folder / "shop.db")),
        await processor(engine, folder).start(),
    ):
        yield
        for name in VIEWS:
            await MaterializedView(engine, name).wait(timeout=WAIT_MAX_S)


async def store(folder: Path) -> None:
    """The last change is made while nothing runs."""
    shop = Database(folder / "shop.db")
    shop.run(
        "CREATE TABLE users (id INTEGER PRIMARY KEY, country TEXT)",
        "CREATE TABLE orders (id INTEGER PRIMARY KEY, user_id INTEGER, total INTEGER)",
        "INSERT INTO users VALUES (1, 'Chile'), (2, 'Fiji'), (3, NULL)",
        "INSERT INTO orders VALUES (1, 1, 20), (2, 1, 5), (3, 2, 7), (4, 3, 1)",
    )
    async with StreamingEngine.open(folder / "engine") as engine, running(engine, folder):
        pass
    shop.run("DELETE FROM orders WHERE id = 1")


if __name__ == "__main__":
    with booted_at(STORED):
        asyncio.run(store(Path(sys.argv[1])))
