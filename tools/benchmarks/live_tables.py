"""Measures live tables over PostgreSQL: orders joined with users, and aggregated by country.

The worker is a process of its own, so that its CPU time and memory can be read. Each result is
compared with the same query in PostgreSQL, which is timed too.
"""

from __future__ import annotations

import asyncio
import contextlib
import statistics
import sys
import time
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import psutil

from aegis_cluster.bench.capture import (
    CHANGES_S,
    MAXIMUM,
    MEMORY,
    ONE_USER,
    QUERY,
    UPDATE,
    ask,
    database_of,
)
from aegis_cluster.bench.data_path import latencies
from aegis_cluster.bench.figures import Sample, WrongCount
from aegis_cluster.engine import StreamingEngine
from aegis_cluster.host import children
from aegis_cluster.node.local_cluster.node_files import bootstrap_of
from aegis_cluster.stream import Count, Max, StreamProcessor, Sum, changes

if TYPE_CHECKING:
    from aegis_cluster.bench.stage import Stage
    from aegis_cluster.client.read.subscriber import Subscriber

FEW, MANY, USERS, COUNTRIES = 100_000, 1_000_000, 10_000, 100
UPDATES, ROUNDS = 20_000, 30

_TABLES: Final = (
    "CREATE TABLE users (id int PRIMARY KEY, country text)",
    "CREATE TABLE orders (id int PRIMARY KEY, user_id int, total numeric(12, 2))",
    f"INSERT INTO users SELECT n, 'c' || n % {COUNTRIES} FROM generate_series(0, {USERS}) n",
    "INSERT INTO users VALUES (-1, 'marker'); INSERT INTO orders VALUES (0, -1, 0)",
)
_JOINED: Final = "FROM orders o JOIN users u ON u.id = user_id"
_QUERY: Final = f"SELECT country, count(*), sum(total), max(total) {_JOINED} GROUP BY 1"
_LARGEST: Final = (
    "SELECT array_agg(id) FROM (SELECT o.id, row_number() OVER (PARTITION BY country ORDER BY total"
    f" DESC) AS rank {_JOINED} WHERE o.id > 0) ranked WHERE rank <= {ROUNDS} GROUP BY rank"
    " ORDER BY rank"
)


class _Costs(NamedTuple):
    update_us: float
    maximum_us: float
    changes_s: float
    peak_mb: float


def _orders(first: int, last: int, user: str = f"n % {USERS}") -> str:
    numbers = f"generate_series({first}, {last}) n"
    return f"INSERT INTO orders SELECT n, {user}, random() * 1e5 FROM {numbers}"


@dataclass
class _Pipeline:
    cursor: Any
    results: Subscriber
    worker: psutil.Process
    shown: dict[Any, Any] = field(default_factory=dict)
    marker: int = 0
    peak_mb: float = 0.0

    async def select(self, sql: str) -> list[Any]:
        await asyncio.to_thread(self.cursor.execute, sql)
        return self.cursor.fetchall() if self.cursor.description else []

    async def write(self, sql: str = "") -> tuple[float, float]:
        """Commit a change and await its result. Returns the time, and the worker's CPU time."""
        self.marker += 1
        began, cpu_s = time.perf_counter(), sum(self.worker.cpu_times()[:2])
        await self.select(f"{sql}; UPDATE orders SET total = {self.marker} WHERE id = 0")
        while self.shown.get("marker", {}).get("revenue") != self.marker:
            if self.worker.status() == psutil.STATUS_ZOMBIE:
                raise WrongCount("The worker has ended before it had all results.")
            await self._read()
        return time.perf_counter() - began, sum(self.worker.cpu_times()[:2]) - cpu_s

    async def _read(self) -> bool:
        messages = await self.results.poll(10_000, timeout=0.1)
        self.shown |= {message.key: message.payload for message in messages}
        self.peak_mb = max(self.peak_mb, self.worker.memory_info().rss / 1e6)
        return bool(messages)

    async def compare(self) -> float:
        """Check the results against the query, and return its time."""
        began, rows = time.perf_counter(), await self.select(_QUERY)
        took_s = time.perf_counter() - began
        while await self._read():
            pass
        if {*rows} != {(key, *row.values()) for key, row in self.shown.items() if row}:
            raise WrongCount("The live table differs from the query in PostgreSQL.")
        return took_s

    async def costs(self, rows: int) -> _Costs:
        await self.select("VACUUM ANALYZE")
        await self.write()
        ids = f"SELECT generate_series(1, {rows}, {rows // UPDATES})"
        took_s, cpu_s = await self.write(
            f"UPDATE orders SET total = random() * 1e5 WHERE id IN ({ids})"
        )
        deletes_s = 0.0
        for (largest,) in await self.select(_LARGEST):  # each round takes every group's maximum
            deletes_s += (await self.write(f"DELETE FROM orders WHERE id = ANY(ARRAY{largest})"))[1]
        await self.compare()
        maximum_us = deletes_s / (ROUNDS * COUNTRIES) * 1e6
        return _Costs(cpu_s / UPDATES * 1e6, maximum_us, UPDATES / took_s, self.peak_mb)

    async def measure(self) -> Sample:
        began, few = time.perf_counter(), await self.costs(FEW)
        await self.write(_orders(FEW + 1, 2 * FEW, str(USERS)))
        for first in range(2 * FEW, MANY, FEW):
            await self.write(_orders(first + 1, first + FEW))
        many, took = await self.costs(MANY), []
        moved_s, _ = await self.write(f"UPDATE users SET country = 'c1' WHERE id = {USERS}")
        for _ in range(ROUNDS):
            await asyncio.sleep(0.2)
            took.append((await self.write())[0])
        query_s = statistics.median([await self.compare() for _ in range(3)])
        figures = {
            UPDATE: many.update_us / few.update_us,
            MAXIMUM: many.maximum_us / few.maximum_us,
            MEMORY: many.peak_mb / few.peak_mb,
            ONE_USER: self.peak_mb / many.peak_mb,
            CHANGES_S: many.changes_s,
            QUERY: statistics.median(took) / query_s,
            **latencies(took),
        }
        extra = {"query ms": query_s * 1e3, "s to move the user": moved_s}
        for rows, costs in ((FEW, few), (MANY, many)):
            extra |= {f"{name}, {rows:,} rows": value for name, value in costs._asdict().items()}
        return Sample(MANY, time.perf_counter() - began, figures, extra=extra)


async def live_tables(stage: Stage, _seconds: float) -> Sample:
    """Measure with few orders, and again with many. It takes some minutes."""
    async with contextlib.AsyncExitStack() as stack:
        database = await stack.enter_async_context(database_of(stage))
        sink = await stack.enter_async_context(stage.topic(1))
        await asyncio.to_thread(ask, database.server, *_TABLES, _orders(1, FEW))
        await stack.enter_async_context(database.connector())
        arguments = bootstrap_of(stage.nodes), database.feed, sink, str(stage.directory / "state")
        worker = children.start(
            children.python_command(__name__, *arguments), stdin=None, stdout=None
        )
        stack.callback(children.wait_or_kill, worker, 0)
        results = await stack.enter_async_context(stage.engine.subscribe(sink, start="earliest"))
        cursor = stack.enter_context(contextlib.closing(database.server.connect())).cursor()
        return await _Pipeline(cursor, results, psutil.Process(worker.pid)).measure()


async def _work(bootstrap: str, feed: str, sink: str, state_dir: str) -> None:
    app = StreamProcessor(None, "bench-tables", state_dir=state_dir)
    orders, users = app.table(changes(feed, "orders")), app.table(changes(feed, "users"))
    (
        orders.join(users, lambda order, user: order | {"country": user["country"]}, on="user_id")
        .group_by("country")
        .aggregate({"orders": Count(), "revenue": Sum("total"), "largest": Max("total")})
        .sink(sink)
    )
    async with StreamingEngine.connect(bootstrap) as engine, await app.start(engine) as running:
        await running.wait()


if __name__ == "__main__":
    asyncio.run(_work(*sys.argv[1:]))
