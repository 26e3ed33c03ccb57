"""Measures a view in SQL over PostgreSQL: orders joined with users, and summed by country.

Changes are updates of orders all over the table, four in a transaction. They wait in the server's
log until a connector starts, so that the writer takes no core. Each worker is a process of its own,
and its result is compared with the same query in PostgreSQL. A restart follows a kill.
"""

from __future__ import annotations

import asyncio
import contextlib
import statistics
import sys
import time
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import psutil

from aegis_cluster.bench import capture
from aegis_cluster.bench.capture import CHANGES_S, Captured, ask, database_of, until_stored
from aegis_cluster.bench.data_path import latencies
from aegis_cluster.bench.figures import Sample, WrongCount
from aegis_cluster.host import children
from aegis_cluster.node.local_cluster.node_files import bootstrap_of
from chaos.rolling.programs import released
from tools.benchmarks import view_worker

if TYPE_CHECKING:
    from aegis_cluster.bench.stage import Stage
    from aegis_cluster.client.read.subscriber import Subscriber

ORDERS: Final = 1_000_000
MANY_ORDERS: Final = 10_000_000
USERS: Final = 100_000
COUNTRIES: Final = 100
CHANGES: Final = 200_000
PER_TRANSACTION: Final = 4
ROUNDS: Final = 3
COMMITS: Final = 50
IDLE_S: Final = 5.0

_TABLES: Final = (
    "CREATE TABLE users (id int PRIMARY KEY, country text)",
    "CREATE TABLE orders (id int PRIMARY KEY, user_id int, total numeric(12, 2))",
    f"INSERT INTO users SELECT n, 'c' || n % {COUNTRIES} FROM generate_series(0, {USERS}) n",
    "INSERT INTO users VALUES (-1, 'marker'); INSERT INTO orders VALUES (0, -1, 0)",
    "CREATE PROCEDURE change(transactions int, orders int) LANGUAGE plpgsql AS $$"
    f" DECLARE part int = orders / {PER_TRANSACTION}; ids int[];"
    " BEGIN SET synchronous_commit = off; FOR t IN 1..transactions LOOP"
    " ids = ARRAY(SELECT n * part + 1 + floor(random() * part)"
    f" FROM generate_series(0, {PER_TRANSACTION - 1}) n);"
    " UPDATE orders SET total = total + 1 WHERE id = ANY(ids); COMMIT; END LOOP; END $$",
)


def _orders(first: int, last: int) -> str:
    numbers = f"generate_series({first}, {last}) n"
    return f"INSERT INTO orders SELECT n, random() * {USERS}, random() * 1e5 FROM {numbers}"


class _Cost(NamedTuple):
    seconds: float
    cpu_s: float


@dataclass
class _Shop:
    """The database. marker: the total of the one order whose result shows that all are there."""

    database: Captured
    cursor: Any
    orders: int = ORDERS
    marker: int = 0

    async def select(self, sql: str) -> list[Any]:
        await asyncio.to_thread(self.cursor.execute, sql)
        return self.cursor.fetchall() if self.cursor.description else []

    async def mark(self, sql: str = "") -> None:
        self.marker += 1
        await self.select(f"{sql}; UPDATE orders SET total = {self.marker} WHERE id = 0")

    async def change(self, count: int) -> None:
        call = f"CALL change({count // PER_TRANSACTION}, {self.orders})"
        await asyncio.to_thread(ask, self.database.server, call)
        await self.mark()

    async def connector_rate(self) -> float:
        await self.change(CHANGES)
        began = time.perf_counter()
        async with self.database.connector() as cdc:
            await until_stored(cdc, CHANGES)
            return CHANGES / (time.perf_counter() - began)


@dataclass
class _Pipeline:
    """An application with the view, whose worker may be started several times."""

    shop: _Shop
    results: Subscriber
    command: list[str]
    environment: Mapping[str, str] | None
    shown: dict[Any, Any] = field(default_factory=dict)
    peak_mb: float = 0.0
    worker: psutil.Process = field(init=False)

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[float]:
        """Run its worker, and kill it afterwards. Yields the time until its first new result."""
        async with self.shop.database.connector():
            await self.shop.mark()
            began = time.perf_counter()
            worker = children.start(self.command, stdin=None, stdout=None, env=self.environment)
            self.worker = psutil.Process(worker.pid)
            try:
                await self.caught_up()
            except BaseException:
                children.wait_or_kill(worker, 0)
                raise
            took_s = time.perf_counter() - began
        try:
            yield took_s
        finally:
            children.wait_or_kill(worker, 0)

    async def start_s(self) -> float:
        """Return the time of a start, and kill the worker once it is idle."""
        async with self.running() as took_s:
            await asyncio.sleep(IDLE_S)
            await self.compare()
        return took_s

    @property
    def _cpu_s(self) -> float:
        return float(sum(self.worker.cpu_times()[:2]))

    async def caught_up(self) -> None:
        while self.shown.get("marker", {}).get("revenue") != self.shop.marker:
            if self.worker.status() == psutil.STATUS_ZOMBIE:
                raise WrongCount("The worker has ended before it had all results.")
            await self._read()

    async def _read(self) -> bool:
        messages = await self.results.poll(10_000, timeout=0.1)
        self.shown |= {message.key: message.payload for message in messages}
        self.peak_mb = max(self.peak_mb, self.worker.memory_info().rss / 1e6)
        return bool(messages)

    async def follow(self, changes: int) -> _Cost:
        """Return the time from a connector's start until the result has these changes."""
        await self.shop.change(changes)
        began = time.perf_counter()
        cpu_s = self._cpu_s
        async with self.shop.database.connector():
            await self.caught_up()
            return _Cost(time.perf_counter() - began, self._cpu_s - cpu_s)

    async def commits(self, sql: str = "") -> list[float]:
        """Return the times from before single commits until their results."""
        took = []
        async with self.shop.database.connector():
            for number in range(COMMITS):
                await asyncio.sleep(0.2)
                began = time.perf_counter()
                await self.shop.mark(sql.format(number))
                await self.caught_up()
                took.append(time.perf_counter() - began)
        return took

    async def compare(self) -> float:
        """Check the results against the query, and return its time."""
        began = time.perf_counter()
        rows = await self.shop.select(view_worker.QUERY)
        took_s = time.perf_counter() - began
        while await self._read():
            pass
        have = {(key, row["orders"], row["revenue"]) for key, row in self.shown.items() if row}
        if {*rows} != have:
            raise WrongCount("The view differs from the query in PostgreSQL.")
        return took_s


@contextlib.asynccontextmanager
async def _opened_shop(stage: Stage) -> AsyncIterator[_Shop]:
    async with database_of(stage) as database:
        await asyncio.to_thread(
            ask, database.server, *_TABLES, _orders(1, ORDERS), "VACUUM ANALYZE"
        )
        async with database.connector() as cdc:
            await until_stored(cdc, ORDERS + USERS + 3)
        with contextlib.closing(database.server.connect()) as connection:
            yield _Shop(database, connection.cursor())


@contextlib.asynccontextmanager
async def _pipeline(stage: Stage, shop: _Shop, release: str = "") -> AsyncIterator[_Pipeline]:
    environment = released(release).environment if release else None
    async with stage.topic(1) as sink, stage.engine.subscribe(sink, start="earliest") as results:
        arguments = bootstrap_of(stage.nodes), shop.database.feed, sink, stage.directory / "state"
        command = [sys.executable, "-P", view_worker.__file__, *map(str, arguments)]
        yield _Pipeline(shop, results, command, environment)


async def speed(stage: Stage, _seconds: float) -> Sample:
    """Compare the view with that of release 0.5, the connector alone, and the query."""
    began = time.perf_counter()
    async with (
        _opened_shop(stage) as shop,
        _pipeline(stage, shop) as view,
        _pipeline(stage, shop, "0.5.0") as earlier,
    ):
        load_s = await view.start_s()
        restart_s = await view.start_s()
        earlier_load_s = await earlier.start_s()
        async with earlier.running() as earlier_restart_s:
            earlier_cost = await earlier.follow(CHANGES)
            await earlier.compare()
        of_connector = statistics.median([await shop.connector_rate() for _ in range(ROUNDS)])
        async with view.running():
            await asyncio.sleep(IDLE_S)
            costs = [await view.follow(CHANGES) for _ in range(ROUNDS)]
            took = await view.commits()
            query_s = statistics.median([await view.compare() for _ in range(ROUNDS)])
    rate = CHANGES / statistics.median(cost.seconds for cost in costs)
    cpu_s = statistics.mean(cost.cpu_s for cost in costs)
    figures = {
        CHANGES_S: rate,
        capture.CPU_OF_RELEASE: cpu_s / earlier_cost.cpu_s,
        capture.OF_CONNECTOR: rate / of_connector,
        capture.RESTART_OF_RELEASE: restart_s / earlier_restart_s,
        capture.LOAD_OF_RELEASE: load_s / earlier_load_s,
        capture.QUERY: statistics.median(took) / query_s,
        **latencies(took),
    }
    extra = {
        "s to load": load_s,
        "s to load in release 0.5": earlier_load_s,
        "s to restart": restart_s,
        "s to restart in release 0.5": earlier_restart_s,
        "worker's CPU per change, µs": cpu_s / CHANGES * 1e6,
        "worker's CPU per change in release 0.5, µs": earlier_cost.cpu_s / CHANGES * 1e6,
        "changes/s of the connector": of_connector,
        "query ms": query_s * 1e3,
        "peak MB": view.peak_mb,
    }
    return Sample(ORDERS, time.perf_counter() - began, figures, extra=extra)


async def growth(stage: Stage, _seconds: float) -> Sample:
    """Compare the worker's costs beside ten times as many orders."""
    moving = "UPDATE users SET country = 'c0' WHERE id = {} * 997 + 1"
    began = time.perf_counter()
    extra: dict[str, float] = {}
    cpu_us = []
    async with _opened_shop(stage) as shop, _pipeline(stage, shop) as view, view.running():
        for orders in (ORDERS, MANY_ORDERS):
            async with shop.database.connector():
                for first in range(shop.orders, orders, ORDERS):
                    await shop.mark(_orders(first + 1, first + ORDERS))
                    await view.caught_up()
            shop.orders = orders
            costs = [await view.follow(CHANGES) for _ in range(ROUNDS)]
            cpu_us.append(statistics.mean(cost.cpu_s for cost in costs) / CHANGES * 1e6)
            moves = await view.commits(f"{moving} + {orders // ORDERS}")
            await view.compare()
            extra |= {
                f"CPU per change, µs, {orders:,} orders": cpu_us[-1],
                f"ms to move a user, {orders:,} orders": statistics.median(moves) * 1e3,
                f"peak MB, {orders:,} orders": view.peak_mb,
            }
    figures = {capture.CHANGE_BESIDE_MANY: cpu_us[1] / cpu_us[0], capture.PEAK_MB: view.peak_mb}
    return Sample(MANY_ORDERS, time.perf_counter() - began, figures, extra=extra)
