"""Measures what idling costs, in CPU time and in the bytes that the kernel counts as written."""

from __future__ import annotations

import asyncio
import contextlib
import sqlite3
import time
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

import psutil

from aegis_cluster.basics.concurrency.tasks import background_tasks
from aegis_cluster.bench.figures import Sample
from aegis_cluster.bench.readers import QUIET_S
from aegis_cluster.bench.scale import WAIT_S
from aegis_cluster.bench.stage import NODES, Clock, family
from aegis_cluster.cdc import CDCEngine, SQLiteSource
from aegis_cluster.engine import StreamingEngine
from aegis_cluster.stream import StreamProcessor

if TYPE_CHECKING:
    from aegis_cluster.bench.stage import Stage

CPU: Final = "% of a core"
COUNTS_WRITES = hasattr(psutil.Process, "io_counters")
"""False on macOS."""
WRITTEN: Final = "MB written a day"
GROWTH: Final = "times the bytes beside 300 partitions"
FEW: Final = 300
MANY: Final = 3_000
SETTLE_S: Final = 15.0
"""Time for the last writes of the start, and for polling to back off."""
MEASURE_S_MIN: Final = 20
DAY_S: Final = 86_400


async def idle_application(stage: Stage, seconds: float) -> Sample:
    """Let an embedded application with a worker, a connector and a processor do nothing."""
    path = stage.directory / "idle.db"
    with contextlib.closing(sqlite3.connect(path)) as database:
        database.execute("CREATE TABLE IF NOT EXISTS users (id INTEGER PRIMARY KEY)")
    processor = StreamProcessor(None, "idle")
    processor.source("input").map(str).sink("output")
    async with StreamingEngine.open(stage.directory / "idle") as engine:
        for topic in ("jobs", "input", "output"):
            await engine.create_topic(topic, exist_ok=True)
        jobs = engine.persistent_subscription("jobs", "idle")
        async with (
            CDCEngine(engine, SQLiteSource(path)),
            await processor.start(engine),
            background_tasks(jobs.run(lambda _: None)),
        ):
            await asyncio.sleep(SETTLE_S)
            seconds = max(seconds, MEASURE_S_MIN)
            cpu_s = time.process_time()
            written = _written([psutil.Process()])
            await asyncio.sleep(seconds)
            cpu_s = time.process_time() - cpu_s
            written = _written([psutil.Process()]) - written
    figures = {CPU: 100 * cpu_s / seconds}
    if COUNTS_WRITES:
        figures[WRITTEN] = written / seconds * DAY_S / 1e6
    return Sample(0, seconds, figures, cpu_s)


async def slow_writes(stage: Stage, seconds: float) -> Sample:
    """Publish one message a second beside few and beside many partitions."""
    engine = stage.engine
    count = max(round(seconds), MEASURE_S_MIN)
    written = {}
    processes = [process for node in stage.nodes for process in family(node)]
    async with stage.topic(1) as topic:
        for total, more in ((FEW, FEW), (MANY, MANY - FEW)):
            name = f"quiet-{total}"
            await engine.create_topic(
                name, partitions=more, replication_factor=NODES, timeout=WAIT_S
            )
            await engine.offsets(name, timeout=WAIT_S)  # every leader has answered
            await _publish_slowly(engine, topic, round(QUIET_S))
            before = _written(processes)
            with Clock(stage) as clock:
                await _publish_slowly(engine, topic, count)
            written[total] = _written(processes) - before
    extra = {f"KB a message, {total}": size / count / 1e3 for total, size in written.items()}
    figures = {GROWTH: written[MANY] / max(written[FEW], 1)}
    return Sample(count, clock.seconds, figures, clock.client_cpu_s, clock.nodes_cpu_s, extra)


async def _publish_slowly(engine: StreamingEngine, topic: str, count: int) -> None:
    for number in range(count):
        await engine.publish(topic, number, timeout=WAIT_S)
        await asyncio.sleep(1)


def _written(processes: Iterable[psutil.Process]) -> int:
    return sum(process.io_counters().write_bytes for process in processes if COUNTS_WRITES)
