"""Durable steps beside DBOS and beside `publish`, and the cost of sleeping workflows.

A workflow has 20 empty async steps, and its caller waits for its result. DBOS calls it directly,
without a queue, on PostgreSQL with a synchronous standby. The two systems take turns. This process
is our worker and client.
"""

from __future__ import annotations

import asyncio
import os
import statistics
import subprocess
import sys
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from aegis_cluster import Background, TaskQueue
from aegis_cluster.bench.stage import family
from aegis_cluster.host import children
from aegis_cluster.testing import database_server
from aegis_cluster.testing.postgres_server import postgres
from tools.benchmarks import events, install
from tools.benchmarks.later import Figure
from tools.benchmarks.ours import nodes_in

if TYPE_CHECKING:
    from collections.abc import Callable

    from aegis_cluster.bench.stage import Stage

DBOS: Final = "dbos==3.9.0"
RUNS: Final = 64
STEPS: Final = 20
SINGLE_STEPS: Final = 200
SLEEPERS: Final = 100_000
IDLE_S: Final = 20
AT_ONCE: Final = 5_000

tasks = TaskQueue("steps", concurrency=RUNS)
sleepers = TaskQueue("sleepers", concurrency=500, max_in_flight=1_000)


async def double(number: int) -> int:
    return 2 * number


@tasks.workflow
async def chain() -> int:
    job = tasks.current_job
    return sum([await job.step(f"step-{number}", double, number) for number in range(STEPS)])


async def timed_publish(number: int) -> float:
    engine = tasks._sending_engine()
    begun = time.perf_counter()
    await engine.publish("plain", number)
    return time.perf_counter() - begun


@tasks.workflow
async def step_and_publish() -> tuple[float, float]:
    """Return the median seconds of a step and of a publish, which take turns."""
    job = tasks.current_job
    steps = []
    publishes = []
    for number in range(SINGLE_STEPS):
        begun = time.perf_counter()
        await job.step(f"step-{number}", double, number)
        steps.append(time.perf_counter() - begun)
        publishes.append(await job.step(f"publish-{number}", timed_publish, number))
    return statistics.median(steps), statistics.median(publishes)


@sleepers.workflow
async def sleeper() -> None:
    await sleepers.current_job.sleep("cooling-off", "14d")


async def figures(directory: Path, seconds: float, rounds: int) -> list[Figure]:
    """Return the figures of steps. Raises `ConfigError` if DBOS cannot be installed."""
    with ExitStack() as stack:
        their_turn = _start_dbos(stack)
        async with nodes_in(directory) as stage, Background(stage.engine, tasks):
            await stage.make_topic("plain", 1)
            turns = [
                (await _our_turn(seconds), await asyncio.to_thread(their_turn, seconds))
                for _ in range(1 + rounds)
            ][1:]
            times = [await (await step_and_publish.enqueue()).result() for _ in range(rounds)]
    ours, theirs = map(statistics.median, zip(*turns, strict=True))
    step_s, publish_s = map(statistics.median, zip(*times, strict=True))
    rate = f"Steps/s of {RUNS} concurrent workflows ÷ DBOS 3.9 on PostgreSQL with a standby"
    return [
        Figure(rate, _ratio(turns), 3.0, False, {"ours": ours, "theirs": theirs}),
        Figure(
            "One step ÷ one `publish`, time",
            _ratio(times),
            1.5,
            True,
            {"step_us": step_s * 1e6, "publish_us": publish_s * 1e6},
        ),
    ]


def _ratio(pairs: list[tuple[float, float]]) -> float:
    return statistics.median(first / second for first, second in pairs)


async def _our_turn(seconds: float) -> float:
    begun = time.perf_counter()

    async def repeat() -> int:
        done = 0
        while not done or time.perf_counter() < begun + seconds:
            if await (await chain.enqueue()).result() != STEPS * (STEPS - 1):
                raise AssertionError("A workflow has a wrong result.")
            done += STEPS
        return done

    done = await asyncio.gather(*(repeat() for _ in range(RUNS)))
    return sum(done) / (time.perf_counter() - begun)


def _start_dbos(stack: ExitStack) -> Callable[[float], float]:
    """Return a function that lets DBOS run for some seconds, and returns its steps a second."""
    pip = (sys.executable, "-m", "pip", "install", "--quiet", DBOS, "--target")
    packages = install.installed("dbos", sys.executable, partial(install.run, *pip))
    events.prepare()
    settings = {"fsync": "on", "wal_level": "replica", "max_connections": "200"}
    primary = stack.enter_context(postgres(**settings, synchronous_standby_names="ANY 1 (*)"))
    stack.enter_context(database_server.running(partial(events.Standby, primary, settings)))
    program = Path(__file__).with_name("dbos_app.py")
    process = children.start(
        [sys.executable, "-P", program, primary.dsn, str(RUNS), str(STEPS)],
        env={**os.environ, "PYTHONPATH": str(packages)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    stack.enter_context(process)
    stack.callback(process.kill)

    def turn(seconds: float) -> float:
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.write(f"{seconds}\n".encode())
        process.stdin.flush()
        return float(process.stdout.readline())

    return turn


async def sleeping(directory: Path, count: int = SLEEPERS) -> list[Figure]:
    """Return what sleeping workflows add to the three nodes together."""
    async with nodes_in(directory) as stage, Background(stage.engine, sleepers):
        await _put_to_sleep(stage, AT_ONCE // 5)
        cpu_before, bytes_before = await _idle(stage)
        await _put_to_sleep(stage, count)
        cpu_after, bytes_after = await _idle(stage)
    title = f"{count:,} sleeping workflows"
    cpu = {"before": cpu_before, "after": cpu_after}
    each = (bytes_after - bytes_before) / count
    return [
        Figure(f"{title}, % of a core added to all nodes", cpu_after - cpu_before, 1.0, True, cpu),
        Figure(f"{title}, bytes of each in all nodes together", each, 2_000, True, {}),
    ]


async def _put_to_sleep(stage: Stage, count: int) -> None:
    function = sleeper.using(engine=stage.engine)
    for first in range(0, count, AT_ONCE):
        calls = (function.enqueue() for _ in range(min(AT_ONCE, count - first)))
        added = await asyncio.gather(*calls)
        while not (await added[-1].status()).waiting_reason:  # noqa: ASYNC110
            await asyncio.sleep(0.1)


async def _idle(stage: Stage) -> tuple[float, int]:
    """Return the per cent of a core and the resident bytes of the nodes, once they are idle."""
    await asyncio.sleep(IDLE_S / 2)
    begun_s = stage.nodes_cpu_s()
    await asyncio.sleep(IDLE_S)
    share = (stage.nodes_cpu_s() - begun_s) / IDLE_S * 100
    return share, sum(process.memory_info().rss for node in stage.nodes for process in family(node))
