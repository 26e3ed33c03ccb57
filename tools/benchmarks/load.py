"""The work of brokers: writing, reading and failing over, the same for every `System`."""

from __future__ import annotations

import asyncio
import itertools
import math
import os
import signal
import statistics
import time
from contextlib import aclosing, asynccontextmanager
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Final

import psutil

from aegis_cluster.bench.data_path import LARGE, POOL, SMALL, latencies, values_of
from aegis_cluster.bench.figures import P50_MS, P99_MS
from aegis_cluster.node.processes import wait_for_end
from tools.benchmarks import flights
from tools.benchmarks.system import (
    RATE,
    RECORDS,
    SUMMED,
    Load,
    check,
    new_name,
    new_topic,
    rate_since,
)

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Awaitable, Callable

    from tools.benchmarks.ours import Ours
    from tools.benchmarks.system import Figures, GroupSystem, System, Work

TASKS, TASK_PARTITIONS = 64, 8
DICTS: Final = 300_000
"""For each second of a turn."""
WRITES_AFTER: Final = 20
"""A pause is over when the node has ended, and this number of writes has followed."""
LONGEST_PAUSE_S: Final = 60.0


@cache
def real() -> Load:
    return Load(flights.records(POOL))


@cache
def uniform(size: int = SMALL, count: int = POOL) -> Load:
    """Random bytes of one size, without keys."""
    return Load([(None, value, None) for value in values_of(size, count)])


@asynccontextmanager
async def _writing(
    system: System, partitions: int, write: Callable[[str], Awaitable[Figures]]
) -> Work:
    """Turns that write to one topic, which must have all their records in the end."""
    written = 0

    async def turn() -> Figures:
        nonlocal written
        figures = await write(topic)
        written += int(figures[RECORDS])
        return figures

    async with new_topic(system, partitions) as topic:
        yield turn
        check("stored records", await system.stored(topic), written)


@asynccontextmanager
async def _bulk(way: str, make: Callable[[], Load], system: System, seconds: float) -> Work:
    load = make()

    async def write(topic: str) -> Figures:
        count, begun = 0, time.perf_counter()
        while not count or time.perf_counter() - begun < seconds:
            await system.writers[way](topic, load)
            await asyncio.sleep(0)  # lets Ctrl-C end clients that never wait
            count += len(load)
        await system.flush()
        figures = rate_since(begun, count)
        return figures | {"mb": figures[RATE] * load.size / len(load) / 1e6}

    async with _writing(system, 3, write) as turn:
        yield turn


batches, calls, awaited = (partial(_bulk, way, real) for way in ("batches", "calls", "awaited"))
lz4_calls = partial(_bulk, "lz4", real)
large = partial(_bulk, "batches", partial(uniform, LARGE, 4_000))


@asynccontextmanager
async def one_write(system: System, seconds: float) -> Work:
    records = itertools.cycle(real().records)

    async def write(topic: str) -> Figures:
        ends = [time.perf_counter()]
        while ends[-1] - ends[0] < seconds:
            await system.write_one(topic, next(records))
            ends.append(time.perf_counter())
        figures = rate_since(ends[0], len(ends) - 1)
        ms = latencies([end - begin for begin, end in itertools.pairwise(ends)])
        return figures | {"p50": ms[P50_MS] * 1_000, "p99": ms[P99_MS] * 1_000}

    async with _writing(system, 1, write) as turn:
        yield turn


@asynccontextmanager
async def tasks(system: Ours, seconds: float) -> Work:
    records = real().records

    async def write(topic: str) -> Figures:
        numbers, begun = itertools.count(), time.perf_counter()

        async def task() -> None:
            while time.perf_counter() - begun < seconds:
                await system.write_one(topic, records[next(numbers) % POOL])

        await asyncio.gather(*(task() for _ in range(TASKS)))
        return rate_since(begun, next(numbers))

    async with _writing(system, TASK_PARTITIONS, write) as turn:
        yield turn


async def reading_rate(sums: AsyncGenerator[int], count: int, total: int) -> float:
    """Return the records a second from the first ones to the last, without the time that a client
    needs to begin and to end.

    sums: of some number in each record. total: what they have to add up to.
    """
    async with aclosing(sums):
        steps = [(time.perf_counter(), step) async for step in sums if step]
    check("as the sum of what was read", sum(step for _, step in steps), total)
    (begun, first), (end, _) = steps[0], steps[-1]
    return count * (1 - first / total) / (end - begun)


@asynccontextmanager
async def _read(
    make: Callable[[], Load], system: Any, seconds: float, way: str = "", in_group: bool = False
) -> Work:
    """A turn reads a whole topic, so that nothing is fetched in vain.

    way: the writer that fills the topic.
    """
    load = make()
    times = math.ceil(system.records_to_read * SMALL * seconds / load.size)
    count = times * len(load)

    async def turn() -> Figures:
        sizes = system.read(topic, count, new_name()) if in_group else system.read(topic, count)
        return {RATE: await reading_rate(sizes, count, times * load.size), RECORDS: count}

    async with new_topic(system) as topic:
        for _ in range(times):
            await system.writers[way or ("calls" if load.keys else "batches")](topic, load)
        await system.flush()
        yield turn


read = partial(_read, real)
group_read = partial(_read, real, in_group=True)
lz4_read = partial(_read, real, way="lz4", in_group=True)


@asynccontextmanager
async def dicts(system: GroupSystem, seconds: float) -> Work:
    """A turn writes dicts to a new topic, and then reads them. The rate is that of both steps."""
    load = Load(flights.dicts(POOL))
    times = math.ceil(DICTS * seconds / POOL)
    count = times * POOL
    total = times * sum(value[SUMMED] for value in load.values)

    async def turn() -> Figures:
        async with new_topic(system) as topic:
            begun = time.perf_counter()
            for _ in range(times):
                await system.writers["dicts"](topic, load)
            await system.flush()
            write = rate_since(begun, count)[RATE]
            read = await reading_rate(system.read_dicts(topic, count, new_name()), count, total)
        return {RATE: 1 / (1 / write + 1 / read), "write": write, "read": read, RECORDS: count}

    yield turn


@asynccontextmanager
async def best_case(system: System, seconds: float) -> Work:
    """Batches and reading of uniform records."""
    async with (
        _bulk("batches", uniform, system, seconds) as writing,
        _read(uniform, system, seconds / 2) as reading,
    ):

        async def turn() -> Figures:
            return {RATE: (await writing())[RATE], "read": (await reading())[RATE]}

        yield turn


@asynccontextmanager
async def mixed(system: System, seconds: float) -> Work:
    """Some of everything, to warm a system up. Java compiles by the number of calls, of which
    single writes make the most."""
    async with (
        calls(system, seconds / 2) as bulk,
        one_write(system, seconds * 2) as single,
        read(system, seconds / 10) as reading,
    ):

        async def turn() -> Figures:
            rates = [(await measure())[RATE] for measure in (bulk, single, reading)]
            return {RATE: statistics.geometric_mean(rates)}

        yield turn


@asynccontextmanager
async def memory(system: Ours, seconds: float) -> Work:
    """The nodes' memory after the same records were written and read, however long that took."""
    async with read(system, seconds / 3) as reading, new_topic(system) as topic:

        async def turn() -> Figures:
            for record in real().records[: math.ceil(4 * seconds)]:
                await system.writers["batches"](topic, real())
                await system.write_one(topic, record)
            await system.flush()
            await reading()
            return {"mb": system.memory_mb()}

        yield turn


@asynccontextmanager
async def failover(system: System, _seconds: float) -> Work:
    async def turn() -> Figures:
        blows = {"stopped": system.stop_signal, "killed": signal.SIGKILL}
        return {name: await _pause(system, topic, blow) * 1_000 for name, blow in blows.items()}

    async with new_topic(system, 1) as topic:
        yield turn


async def _pause(system: System, topic: str, blow: signal.Signals) -> float:
    """Send a signal to the leader's node, and write one record after another; return the longest
    time without an acknowledgement."""
    group = await system.leader(topic)
    node = psutil.Process(group)
    records = real().records
    for record in records[:WRITES_AFTER]:
        await system.write_one(topic, record)
    longest, left = 0.0, WRITES_AFTER
    last = time.perf_counter()
    if blow is signal.SIGKILL:
        os.killpg(group, blow)
    else:
        os.kill(group, blow)
    async with asyncio.timeout(LONGEST_PAUSE_S):
        while left:
            await system.write_one(topic, records[left])
            now = time.perf_counter()
            longest, last = max(longest, now - last), now
            left -= not wait_for_end([node], 0)
    await system.restart()
    await system.leader(topic)  # its recovery must not run into the next turn
    return longest
