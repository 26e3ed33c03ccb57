"""Listing the one failed task among 1,000,000 finished ones, against 10,000.

Each number has a cluster of its own. The failed task is the oldest, and has become a dead letter,
so only the index of outcomes leads to it. This process is the worker and the client.
"""

from __future__ import annotations

import asyncio
import statistics
from typing import TYPE_CHECKING, Final

from aegis_cluster import Background, Worker
from tools.benchmarks.backlog import AT_ONCE, cpu_s
from tools.benchmarks.later import Figure
from tools.benchmarks.ours import nodes_in

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from aegis_cluster import LeasedMessage
    from aegis_cluster.bench.stage import Stage

TOPIC: Final = "reports"
COUNTS: Final = (10_000, 1_000_000)
ROUNDS: Final = 5
LISTS: Final = 200
"""Per round. The CPU time of other processes is counted in steps of 10 ms."""
STEP_S: Final = 600
FLUSH_S: Final = 5


async def figures(directory: Path, log: Callable[[str], None], scale: float = 1.0) -> list[Figure]:
    """Return the ratio of the CPU times.

    scale: of the numbers of tasks and lists.
    """
    counts = [round(count * scale) for count in COUNTS]
    costs_ms = []
    for count in counts:
        (place := directory / str(count)).mkdir()
        async with nodes_in(place) as stage:
            failed = await _run_tasks(stage, count)
            lists = max(1, round(LISTS * scale))
            rounds = [await _list_ms(stage, failed, lists) for _ in range(ROUNDS)]
        costs_ms.append(statistics.median(rounds))
        log(f"Among {count:,} tasks, a list takes {costs_ms[-1]:.1f} ms of CPU time.")
    few, many = costs_ms
    title = f"Listing one failed task among {counts[1]:,} ÷ {counts[0]:,}, CPU time"
    return [Figure(title, many / few, 2.0, True, {"many": many, "few": few})]


async def _run_tasks(stage: Stage, count: int) -> str:
    """Return the ID of the task that has failed."""

    async def invert(job: LeasedMessage) -> float:
        return float(1 / job.payload)

    engine = stage.engine
    await stage.make_topic(TOPIC, 1)
    worker = Worker(
        TOPIC, "builders", invert, concurrency=100, max_deliveries=1, dead_letter="dead"
    )
    async with Background(engine, worker):
        failed = await engine.enqueue(TOPIC, 0)
        await failed.wait(STEP_S)
        for first in range(1, count, AT_ONCE):
            numbers = range(first, min(count, first + AT_ONCE))
            await (await engine.enqueue_many(TOPIC, numbers, timeout=STEP_S))[-1].result(STEP_S)
    await asyncio.sleep(FLUSH_S)
    return failed.id


async def _list_ms(stage: Stage, failed: str, lists: int) -> float:
    """Return the CPU time of one list in this process and all nodes."""
    begun_s = cpu_s(stage)
    for _ in range(lists):
        listed = [status.id for status in await stage.engine.list_tasks(TOPIC, "failed")]
        if listed != [failed]:
            raise AssertionError(f"The failed task is {failed}, and the list has {listed}.")
    return (cpu_s(stage) - begun_s) / lists * 1000
