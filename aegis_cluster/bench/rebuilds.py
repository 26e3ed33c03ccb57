"""Measures how long a materialized table takes to rebuild, without and with a long change history.

The worker and the connector run in this process, so a snapshot counts in full. Each result is
compared with the same query in PostgreSQL.
"""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from aegis_cluster.bench.capture import ask, database_of, until_stored
from aegis_cluster.bench.figures import Sample, WrongCount
from aegis_cluster.stream import (
    StreamProcessor,
    Sum,
    changes,
    delete_application,
    reset_application,
)

if TYPE_CHECKING:
    from aegis_cluster.bench.capture import Captured
    from aegis_cluster.bench.stage import Stage

NEW, REVISION, RESET = KINDS = ("a new application", "a new revision", "a reset")
RATIOS: Final = {kind: f"times as long after 1,000,000 changes, {kind}" for kind in KINDS}
ROWS = 100_000
CHANGES = 1_000_000
GROUPS = 100

_TABLE: Final = (
    "CREATE TABLE orders (id int PRIMARY KEY, store int, total int)",
    f"INSERT INTO orders SELECT n, n % {GROUPS}, n % 97 FROM generate_series(1, {ROWS}) n",
)


@dataclass
class _RebuildReport:
    stage: Stage
    database: Captured
    sink: str
    revision: int = 0

    async def run(self, name: str) -> float:
        """Run an application to the end of its feed, and return the time."""
        engine = self.stage.engine
        state_dir = self.stage.directory / "state"
        app = StreamProcessor(engine, name, revision=self.revision, state_dir=state_dir)
        orders = app.table(changes(self.database.feed, "orders"))
        orders.group_by("store").aggregate(Sum("total")).sink(self.sink)
        began = time.perf_counter()
        await (await app.start()).finish()
        took_s = time.perf_counter() - began
        shown = {message.key: message.payload for message in await engine.history(self.sink, ROWS)}
        total = await asyncio.to_thread(ask, self.database.server, "SELECT sum(total) FROM orders")
        if (len(shown), sum(shown.values())) != (GROUPS, total):
            raise WrongCount("The rebuilt table differs from the query in PostgreSQL.")
        return took_s

    async def rebuilds(self, name: str) -> dict[str, float]:
        """Time a new revision of an application, and then a reset."""
        self.revision += 1
        took = {REVISION: await self.run(name)}
        await reset_application(self.stage.engine, name)
        return took | {RESET: await self.run(name)}


async def rebuild_tables(stage: Stage, _seconds: float) -> Sample:
    """Measure rebuilds of live tables, which takes some minutes. The reset and the new application
    each follow a history of their own, since one would find the snapshot of the other."""
    began = time.perf_counter()
    engine = stage.engine
    async with database_of(stage) as database, stage.topic(1) as sink:
        report = _RebuildReport(stage, database, sink)
        first = f"{sink}-1"
        second = f"{sink}-2"
        await asyncio.to_thread(ask, database.server, *_TABLE)
        async with database.connector() as cdc:

            async def change_all() -> None:
                stored = cdc.state.changes if cdc.state else 0
                updates = ["UPDATE orders SET total = total + 1"] * (CHANGES // ROWS)
                await asyncio.to_thread(ask, database.server, *updates, "VACUUM orders")
                await until_stored(cdc, stored + CHANGES)

            await until_stored(cdc, ROWS)
            before = {NEW: await report.run(first)} | await report.rebuilds(first)
            await change_all()
            await report.run(first)
            after = await report.rebuilds(first)
            await change_all()
            after[NEW] = await report.run(second)
        for name in (first, second):
            await delete_application(engine, name)
    figures = {RATIOS[kind]: after[kind] / before[kind] for kind in KINDS}
    extra = {f"s without changes, {kind}": took_s for kind, took_s in before.items()}
    extra |= {f"s after the changes, {kind}": took_s for kind, took_s in after.items()}
    return Sample(ROWS, time.perf_counter() - began, figures, extra=extra)
