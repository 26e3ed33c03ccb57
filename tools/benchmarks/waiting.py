"""The requests of programs that wait for each answer. The previous release runs this module, too.

Each request has a context manager that yields a function, which sends one and waits for its answer.
The worker of tasks and workflows is in the client's process.
"""

from __future__ import annotations

import asyncio
import itertools
import statistics
import time
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

from aegis_cluster import Background, TaskQueue
from aegis_cluster.event import Event, EventStore
from tools.benchmarks import flights
from tools.benchmarks.load import real
from tools.benchmarks.system import check, new_name, new_topic, rate_since

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable
    from contextlib import AbstractAsyncContextManager

    from tools.benchmarks.ours import Ours
    from tools.benchmarks.system import Figures, Work

    Once = Callable[[], Awaitable[None]]

EVENTS_PER_STREAM = 10
STEPS_PER_WORKFLOW = 500


@asynccontextmanager
async def publish(system: Ours, _seconds: float) -> AsyncIterator[Once]:
    records = itertools.cycle(real().records)
    async with new_topic(system, 1) as topic:
        yield lambda: system.write_one(topic, next(records))


@asynccontextmanager
async def append(system: Ours, _seconds: float) -> AsyncIterator[Once]:
    store = EventStore(system.stage.engine, new_name())
    numbered = enumerate(itertools.cycle(flights.flights()))

    async def once() -> None:
        number, flight = next(numbered)
        stream, version = divmod(number, EVENTS_PER_STREAM)
        await store.append(f"plane-{stream}", Event("Flown", flight), expected_version=version - 1)

    yield once


async def echo(flight: dict[str, Any]) -> dict[str, Any]:
    return flight


@asynccontextmanager
async def task(system: Ours, _seconds: float) -> AsyncIterator[Once]:
    queue = TaskQueue(new_name())
    function = queue.task(echo)
    rows = itertools.cycle(flights.flights())

    async def once() -> None:
        flight = next(rows)
        result = await (await function.enqueue(flight)).result()
        check("equal results", result == flight, 1)

    async with Background(system.stage.engine, queue):
        yield once


@asynccontextmanager
async def step(system: Ours, _seconds: float) -> AsyncIterator[Once]:
    """Workflows follow each other, and make a step whenever the caller waits for one."""
    queue = TaskQueue(new_name())
    rows = itertools.cycle(flights.flights())
    callers: asyncio.Queue[asyncio.Future[None]] = asyncio.Queue()
    numbers = itertools.count()

    served: list[asyncio.Future[None]] = []

    async def serve(row: Any) -> Any:
        served.append(await callers.get())
        return await echo(row)

    @queue.workflow
    async def workflow() -> None:
        for number in range(STEPS_PER_WORKFLOW):
            await queue.current_job.step(f"step-{number}", serve, next(rows))
            served.pop().set_result(None)

    async def once() -> None:
        if next(numbers) % STEPS_PER_WORKFLOW == 0:
            await workflow.enqueue()
        caller = asyncio.get_running_loop().create_future()
        callers.put_nowait(caller)
        await caller

    async with Background(system.stage.engine, queue):
        yield once
        while next(numbers) % STEPS_PER_WORKFLOW:
            callers.put_nowait(asyncio.get_running_loop().create_future())


@asynccontextmanager
async def _timed(
    request: Callable[[Ours, float], AbstractAsyncContextManager[Once]],
    system: Ours,
    seconds: float,
) -> Work:
    async def turn() -> Figures:
        ends = [time.perf_counter()]
        while ends[-1] - ends[0] < seconds:
            await once()
            ends.append(time.perf_counter())
        median_s = statistics.median(end - begin for begin, end in itertools.pairwise(ends))
        return rate_since(ends[0], len(ends) - 1) | {"p50": median_s * 1e6}

    async with request(system, seconds) as once:
        await once()
        yield turn


publishes = partial(_timed, publish)
appends = partial(_timed, append)
tasks = partial(_timed, task)
