"""A million waiting tasks with 10,000 keys, against 100,000: memory, and the cost of a delivery.

Each backlog has a cluster of its own. This process is the worker, with a limit for each key.
"""

from __future__ import annotations

import asyncio
import random
import time
from typing import TYPE_CHECKING, Final, NamedTuple

import psutil

from aegis_cluster import Background, Worker
from aegis_cluster.bench.stage import family
from tools.benchmarks.later import FEW, LIMIT_S, MANY, Figure
from tools.benchmarks.ours import OurNodes, nodes_in

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from aegis_cluster import LeasedMessage
    from aegis_cluster.bench.stage import Stage

TOPIC: Final = "calls"
KEYS: Final = 10_000
DELIVERIES: Final = 40_000
AT_ONCE: Final = 5_000
SLOW_S: Final = 0.5
"""The duration of a task until the whole backlog has been read."""


class Costs(NamedTuple):
    nodes_mb: float
    worker_mb: float
    delivery_us: float


async def figures(
    directory: Path, notify: Callable[[str], None], scale: float = 1.0
) -> list[Figure]:
    """Return the ratios of `Costs`.

    scale: of all numbers of tasks and keys.
    """
    counts = [round(count * scale) for count in (FEW, MANY)]
    costs = []
    for count in counts:
        (place := directory / str(count)).mkdir()
        async with nodes_in(place) as stage, asyncio.timeout(LIMIT_S):
            await _fill(stage, count, round(KEYS * scale))
            costs.append(await _work(stage, round(DELIVERIES * scale)))
        notify(f"{count:,} tasks wait: {costs[-1]}")
    titles = "memory of all nodes", "memory of the worker", "CPU time of a delivery"
    return [
        Figure(
            f"{counts[1]:,} waiting tasks ÷ {counts[0]:,}, {title}",
            many / few,
            1.1,
            True,
            {"many": many, "few": few},
        )
        for title, few, many in zip(titles, *costs, strict=True)
    ]


async def _fill(stage: Stage, count: int, key_count: int) -> None:
    rng = random.Random(0)
    await stage.make_topic(TOPIC, 1)
    for first in range(0, count, AT_ONCE):
        numbers = range(first, min(count, first + AT_ONCE))
        keys = [f"customer-{rng.randrange(key_count)}" for _ in numbers]
        await stage.engine.enqueue_many(TOPIC, numbers, keys, timeout=LIMIT_S)


async def _work(stage: Stage, deliveries: int) -> Costs:
    last = await stage.engine.enqueue(TOPIC, 0, priority="high")
    is_read = asyncio.Event()
    is_done = asyncio.Event()
    left = deliveries

    async def call(job: LeasedMessage) -> None:
        nonlocal left
        if not is_read.is_set():
            await asyncio.sleep(SLOW_S)
        elif (left := left - 1) == 0:
            is_done.set()

    worker = Worker(TOPIC, "callers", call, concurrency=100, limit_per_key=2)
    async with Background(stage.engine, worker):
        await last.result()
        is_read.set()
        begun_s = cpu_s(stage)
        await is_done.wait()
        delivery_us = (cpu_s(stage) - begun_s) / deliveries * 1e6
        worker_mb = psutil.Process().memory_info().rss / 1e6
        return Costs(OurNodes(stage).memory_mb(), worker_mb, delivery_us)


def cpu_s(stage: Stage) -> float:
    """Return the CPU time of the worker and all nodes."""
    times = [process.cpu_times() for node in stage.nodes for process in family(node)]
    return time.process_time() + float(sum(cpu.user + cpu.system for cpu in times))
