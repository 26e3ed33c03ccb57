"""What release 0.4.0 stores beyond `shop`: live tables and their sinks, timers, schedules,
checkpoints, events in their global order, a projection of them, and a backup of all that.

`python -m tests.released.reports sqlite FOLDER` stores it at the date `STORED`; `test_reports.py`
continues. With `postgres`, the sinks and the projection are in PostgreSQL, and the folder gets a
dump of that database.
"""

from __future__ import annotations

import asyncio
import sqlite3
import sys
from contextlib import asynccontextmanager, closing, contextmanager
from datetime import timedelta
from pathlib import Path
from uuid import UUID

from aegis_cluster import Schedule, Scheduler, StreamingEngine
from aegis_cluster.cdc import CDCEngine, SQLiteSource
from aegis_cluster.event import Event, EventStore, Projection, ProjectionRunner
from aegis_cluster.stream import (
    PROCESSING_TIME,
    Count,
    DatabaseSink,
    Max,
    StreamProcessor,
    Sum,
    TableSink,
    changes,
)
from aegis_cluster.testing.postgres_server import postgres
from tests.released import program
from tests.released.dates import STORED, booted_at
from tests.waiting import WAIT_MAX_S, wait_until

TOPICS = ("revenue", "items", "abandoned", "calls", "callbacks", "hours", "nights")


class Database:
    """A SQLite file, or a database of PostgreSQL."""

    def __init__(self, address: Path | str) -> None:
        self.address = address

    def connect(self):
        if isinstance(self.address, Path):
            return sqlite3.connect(self.address, timeout=WAIT_MAX_S, check_same_thread=False)
        import psycopg2

        return psycopg2.connect(self.address)

    def spelled(self, sql: str) -> str:
        return sql if isinstance(self.address, Path) else sql.replace("?", "%s")

    def run(self, *statements: str) -> list[tuple]:
        """Commit the statements together, and return the rows of the last."""
        with closing(self.connect()) as connection, connection:
            cursor = connection.cursor()
            for sql in statements:
                cursor.execute(sql)
            return cursor.fetchall() if cursor.description else []

    async def until(self, query: str, rows: list[tuple]) -> None:
        end = asyncio.get_running_loop().time() + WAIT_MAX_S
        while (found := await asyncio.to_thread(self.run, query)) != rows:
            assert asyncio.get_running_loop().time() < end, found
            await asyncio.sleep(0.02)


@contextmanager
def database_of(kind: str, folder: Path):
    """Yield the program's database, as the folder has it, and keep it there at the end."""
    if kind == "sqlite":
        yield Database(folder / "reports.db")
        return
    dump = folder / "reports.sql"
    with postgres() as server:
        if dump.exists():
            assert server.tool("psql", "--set=ON_ERROR_STOP=1", f"--file={dump}").wait() == 0
        yield Database(server.dsn)
        assert server.tool("pg_dump", f"--file={dump}").wait() == 0


# ---- a live table, with a topic and a table as its sinks

REVENUE = "SELECT country, orders, revenue, largest FROM revenue ORDER BY country"


def revenue_of(engine: StreamingEngine, folder: Path, database: Database) -> StreamProcessor:
    app = StreamProcessor(engine, "revenue", state_dir=folder / "revenue")
    orders, users = (app.table(changes("shop", name)) for name in ("orders", "users"))
    revenue = (
        orders.join(users, lambda order, user: order | {"country": user["country"]}, on="user_id")
        .group_by("country")
        .aggregate({"orders": Count(), "revenue": Sum("total"), "largest": Max("total")})
    )
    revenue.sink("revenue")
    revenue.sink(TableSink(database.address, "revenue"))
    return app


@asynccontextmanager
async def live_revenue(engine: StreamingEngine, folder: Path, database: Database):
    async with (
        CDCEngine(engine, SQLiteSource(folder / "shop.db")),
        await revenue_of(engine, folder, database).start() as running,
    ):
        yield running


async def store_revenue(engine: StreamingEngine, folder: Path, database: Database) -> None:
    """Order 6 waits for its user. The last change is made while nothing runs."""
    database.run(
        "CREATE TABLE revenue (country text PRIMARY KEY, orders int, revenue int, largest int)"
    )
    shop = Database(folder / "shop.db")
    shop.run(
        "CREATE TABLE users (id INTEGER PRIMARY KEY, country)",
        "CREATE TABLE orders (id INTEGER PRIMARY KEY, user_id, total)",
        "INSERT INTO users VALUES (1, 'Chile'), (2, 'Fiji'), (3, 'Peru')",
        "INSERT INTO orders VALUES (1, 1, 20), (2, 1, 5), (3, 1, 8), (4, 2, 7), (5, 3, 1)",
        "INSERT INTO orders VALUES (6, 4, 100)",
    )
    async with live_revenue(engine, folder, database):
        await database.until(REVENUE, [("Chile", 3, 33, 20), ("Fiji", 1, 7, 7), ("Peru", 1, 1, 1)])
    shop.run("DELETE FROM orders WHERE id = 1")


# ---- timers, by event time and by the clock

CARTS = "SELECT customer, items FROM carts ORDER BY customer"
TICKET = UUID(int=7)


def add(record, state) -> None:
    state.value = [*(state.value or []), record.value]
    state.set_timer("30m", "abandon")
    if record.value == "ice":
        state.set_timer("5m", "melt")
    if record.value == "cooler":
        state.cancel_timer("melt")


def on_timer(timer, state):
    yield f"{timer.name}: {' '.join(state.value)}"
    if timer.name == "abandon":
        state.clear()


def note_call(record, state):
    state.value = TICKET
    state.set_timer("1h")
    yield "noted"


def call_back(timer, state):
    yield repr(state.value)


def carts_of(engine: StreamingEngine, folder: Path, database: Database) -> StreamProcessor:
    app = StreamProcessor(engine, "carts", state_dir=folder / "carts")
    fired = app.source("items").process(add, on_timer=on_timer, name="carts")
    fired.sink("abandoned")
    upsert = "INSERT INTO carts VALUES (?, ?) ON CONFLICT (customer) DO UPDATE SET items = ?"
    sink = DatabaseSink(
        database.connect, database.spelled(upsert), lambda row: (row.key, row.value, row.value)
    )
    fired.sink(sink, with_record=True)
    return app


def calls_of(engine: StreamingEngine, folder: Path) -> StreamProcessor:
    app = StreamProcessor(engine, "calls", state_dir=folder / "calls")
    calls = app.source("calls", timestamp=PROCESSING_TIME)
    calls.process(note_call, on_timer=call_back, name="calls").sink("callbacks")
    return app


async def put(engine: StreamingEngine, customer: str, item: str, minute: int) -> None:
    time = program.TIME + timedelta(minutes=minute)
    await engine.publish("items", item, key=customer, timestamp=time)


async def store_timers(engine: StreamingEngine, folder: Path, database: Database) -> None:
    """Only the first cart is abandoned so far."""
    database.run("CREATE TABLE carts (customer text PRIMARY KEY, items text)")
    await put(engine, "dan", "gum", 0)
    for customer, item in (("ann", "tea"), ("bob", "ice"), ("cid", "ice"), ("cid", "cooler")):
        await put(engine, customer, item, 40)
    await engine.publish("calls", "busy", key="eve")
    async with await carts_of(engine, folder, database).start() as running:
        await database.until(CARTS, [("dan", "abandon: gum")])
        await asyncio.to_thread(wait_until, lambda: running.totals.read == 5, "all items are read")
    async with await calls_of(engine, folder).start():
        await program.until(engine, "callbacks", 1)


# ---- schedules

HOURLY = Schedule("hours", "hourly", "tick", every="1h", missed="all")
NIGHTLY = Schedule("nights", "nightly", "tock", cron="30 2 * * *", timezone="Europe/Berlin")


async def publish_ticks(engine: StreamingEngine, *schedules: Schedule) -> None:
    async with Scheduler(engine, *schedules):
        pass


# ---- events of several partitions, their projection, and checkpoints

ACCOUNTS = [f"account-{number}" for number in (5, 1, 4, 2, 6, 3, 1, 5, 2, 4, 3, 6)]
"""The streams of the stored events, in their global order."""
JOURNAL = "SELECT stream FROM journal ORDER BY place"


class Journal(Projection):
    name, streams = "journal", "account-*"

    def __init__(self, database: Database) -> None:
        self.database, self.applied = database, 0

    def create(self, db) -> None:
        db.execute("CREATE TABLE journal (place int, stream text)")

    def drop(self, db) -> None:
        db.execute("DROP TABLE IF EXISTS journal")

    def apply(self, event, db) -> None:
        sql = self.database.spelled("INSERT INTO journal SELECT count(*), ? FROM journal")
        db.execute(sql, (event.aggregate_id,))
        self.applied += 1


def bank_of(engine: StreamingEngine) -> EventStore:
    return EventStore(engine, "bank", partitions=3)


async def project(bank: EventStore, database: Database, recorded: Database | None = None) -> int:
    """Return how many events that has taken.

    recorded: the database when the tables were built. The projection's code reads its address.
    """
    journal = Journal(recorded or database)
    async with ProjectionRunner(bank, journal, database.address) as running:
        await running.catch_up()
    return journal.applied


async def store_events(engine: StreamingEngine, folder: Path, database: Database) -> None:
    """The checkpoint of a subscription is after 4 events, and the projection after 9."""
    bank = bank_of(engine)
    for number, account in enumerate(ACCOUNTS[:-3]):
        await bank.append(account, Event("Paid", {"number": number}))
    await project(bank, database)
    last = list(enumerate(ACCOUNTS))[-3:]
    await bank.append_many({name: Event("Paid", {"number": number}) for number, name in last})
    async with bank.subscribe("account-*", order="global") as events:
        for _ in range(4):
            await anext(events)
        (folder / "bank.checkpoint").write_text(str(events.checkpoint))


async def store_checkpoints(engine: StreamingEngine, folder: Path) -> None:
    """Each is after two records. The topic of the second has since been made anew."""
    for topic in ("sales", "remade"):
        await engine.create_topic(topic, retention="unlimited")
        await engine.publish_many(topic, [1, 2])
        async with engine.subscribe(topic, start="earliest") as records:
            for _ in range(2):
                await anext(records)
            (folder / f"{topic}.checkpoint").write_text(str(records.checkpoint))
    await engine.publish("sales", 3)
    await engine.delete_topic("remade")
    await engine.create_topic("remade", retention="unlimited")
    await engine.publish_many("remade", [7, 8, 9])


# ---- all of it


async def begin(folder: Path) -> None:
    async with StreamingEngine.open(folder / "engine") as engine:
        for topic in TOPICS:
            await engine.create_topic(topic, retention="unlimited")
        await publish_ticks(engine, HOURLY, NIGHTLY)


async def store(folder: Path, database: Database) -> None:
    async with StreamingEngine.open(folder / "engine") as engine:
        await publish_ticks(engine, HOURLY, NIGHTLY)
        await store_revenue(engine, folder, database)
        await store_timers(engine, folder, database)
        await store_events(engine, folder, database)
        await store_checkpoints(engine, folder)
        await engine.backup(folder / "backups")


def main(kind: str, folder: Path) -> None:
    with booted_at(STORED - timedelta(minutes=90)):
        asyncio.run(begin(folder))
    with database_of(kind, folder) as database, booted_at(STORED):
        asyncio.run(store(folder, database))


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
