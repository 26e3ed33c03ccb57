"""Our side of the rows with `aegis worker`. Release 0.4 runs `ours`, too."""

from __future__ import annotations

import statistics
import time
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Final

from aegis_cluster.node.local_cluster.node_files import bootstrap_of
from tools.benchmarks.jobs import workers
from tools.benchmarks.jobs.workers import LIMIT_S, PROCESSES
from tools.benchmarks.system import RATE, check

if TYPE_CHECKING:
    from aegis_cluster.bench.stage import Stage
    from tools.benchmarks.ours import Ours
    from tools.benchmarks.system import Figures, Work

JOBS: Final = 150_000
TASKS: Final = 60_000
"""The workers are busy with these for some seconds."""
CHECKED_RESULTS: Final = 500
HANDLERS: Final = {RATE: "async", "plain": "plain"}


@asynccontextmanager
async def ours(system: Ours, seconds: float) -> Work:
    stage, count = system.stage, round(JOBS * seconds)

    async def rate(handler: str) -> float:
        async with stage.topic() as topic:
            await stage.engine.publish_many(topic, range(count), timeout=LIMIT_S)
            return await _work_off(stage, topic, handler, count)

    async def turn() -> Figures:
        return {name: await rate(handler) for name, handler in HANDLERS.items()}

    yield turn


@asynccontextmanager
async def results(system: Ours, seconds: float) -> Work:
    stage, count = system.stage, round(TASKS * seconds)

    async def rate(handler: str) -> float:
        async with stage.topic() as topic:
            tasks = await stage.engine.enqueue_many(topic, range(count), timeout=LIMIT_S)
            done = await _work_off(stage, topic, handler, count)
            for number in range(0, count, max(1, count // CHECKED_RESULTS)):
                check("as a result", await tasks[number].result(LIMIT_S), number)
            return done

    async def turn() -> Figures:
        return {name: await rate(handler) for name, handler in HANDLERS.items()}

    yield turn


@asynccontextmanager
async def reply(system: Ours, seconds: float) -> Work:
    stage = system.stage

    async def once(topic: str) -> float:
        begun = time.perf_counter()
        task = await stage.engine.enqueue(topic, 0)
        check("as a result", await task.result(LIMIT_S), 0)
        return time.perf_counter() - begun

    async def turn() -> Figures:
        async with stage.topic(1) as topic:
            marks = workers.new_marks(stage.directory, 1)
            with workers.running(marks, [_command(stage, "async", 1)], {"JOB_TOPIC": topic}):
                await once(topic)  # it waits for the worker's start
                until = time.perf_counter() + seconds
                times = [await once(topic)]
                while time.perf_counter() < until:
                    times.append(await once(topic))
        return {"median": statistics.median(times) * 1e6}

    yield turn


def _command(stage: Stage, handler: str, processes: int) -> list[str]:
    command = ["-m", "aegis_cluster.cli", "worker", f"tools.benchmarks.jobs.our_app:{handler}_jobs"]
    return [*command, f"--processes={processes}", f"--bootstrap={bootstrap_of(stage.nodes)}"]


async def _work_off(stage: Stage, topic: str, handler: str, count: int) -> float:
    queue = stage.engine.persistent_subscription(topic, "workers")

    async def is_empty() -> bool:
        return not any((await queue.lag()).values())

    commands = [_command(stage, handler, PROCESSES)]
    return await workers.work_off(stage.directory, commands, {"JOB_TOPIC": topic}, count, is_empty)
