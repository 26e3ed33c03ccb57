"""The rows of the comparison: what is measured with every system, and our goals."""

from __future__ import annotations

import asyncio
import gc
import math
import os
import signal
import statistics
import time
from collections import Counter
from contextlib import aclosing
from typing import TYPE_CHECKING, Final, NamedTuple

import psutil

from aegis_cluster.bench import data_path
from aegis_cluster.bench.figures import (
    MB_S,
    P50_MS,
    P99_MS,
    RECORDS_S,
    SMALLER_IS_BETTER,
    WrongCount,
)
from aegis_cluster.errors import NotReady
from aegis_cluster.node.processes import wait_for_end
from peers.system import LARGE, SMALL

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from peers.system import System, Writer

PAUSE: Final = "s"
WRITES_AFTER: Final = 20
"""A pause is over when the node has ended, and this number of writes has followed."""
LONGEST_PAUSE_S: Final = 60.0
SHORT_TURN_S: Final = 0.1
WARM_ROW_S: Final = 1.0
WARM_ROUNDS_MIN: Final = 6
WARM_S_MAX: Final = 420.0
RISE: Final = 1.05
"""A rate that has grown by less than this factor has stopped rising."""
LOADED_S: Final = "loaded_s"
"""Beside the rows: the seconds of load before they were measured."""


class Row(NamedTuple):
    """A figure of every system. It may have a goal for our ratio to the better peer, synced and
    not, or for our figure itself.

    peers: the row with the figure of the peers, if they have only one call for two of ours.
    """

    name: str
    title: str
    unit: str
    ratios: tuple[float, float] | None = None
    figure: float | None = None
    peers: str = ""

    @property
    def label(self) -> str:
        return f"{self.title}, {self.unit}"

    @property
    def less_is_better(self) -> bool:
        return self.unit in SMALLER_IS_BETTER or self.unit == PAUSE


ROWS: Final = (
    Row("batches", "whole batches, 100 B", RECORDS_S, (4.0, 4.0)),
    Row("calls", "one call a record, 100 B", RECORDS_S, (2.0, 2.0)),
    Row("awaited", "one awaited call a record, 100 B", RECORDS_S, (1.0, 1.0), peers="calls"),
    Row("large", "whole batches, 1 KB", MB_S),
    Row("p50", "one at a time, 100 B", P50_MS, (0.5, 0.9)),
    Row("p99", "one at a time, 100 B", P99_MS),
    Row("read", "reading one by one, 100 B", RECORDS_S, (1.5, 1.5)),
    Row("killed", "no write after kill -9 of the leader", PAUSE, figure=0.1),
    Row("stopped", "no write after a graceful stop", PAUSE, figure=0.02),
)


async def measure(
    system: System, seconds: float, rounds: int, loaded_s: float, tell: Callable[[str], None]
) -> dict[str, list[float]]:
    """Load a system until its rate has stopped rising, then return the figures of each row.

    seconds: for each row of a round. loaded_s: the least time of that load.
    """
    written: Counter[str] = Counter()

    async def load() -> float:
        one = await _round(system, min(seconds, WARM_ROW_S), written)
        rates = (one["batches"], one["calls"], one["large"], one["read"], 1 / one["p50"])
        return statistics.geometric_mean(rates)

    loaded = await warm_up(load, loaded_s, tell)
    measured = [await _round(system, seconds, written) for _ in range(rounds)]
    found = {name: [one[name] for one in measured] for name in measured[0]}
    values = data_path.values_of(data_path.SMALL)
    found["stopped"] = [await _pause(system, values, system.stop_signal)]
    await system.restart()
    found["killed"] = [await _pause(system, values, signal.SIGKILL)]
    return found | {LOADED_S: [loaded]}


async def warm_up(
    load: Callable[[], Awaitable[float]], least_s: float, tell: Callable[[str], None]
) -> float:
    """Repeat a load until the speed that it returns has stopped rising; return the seconds."""
    speeds: list[float] = []
    begun = time.perf_counter()
    while (loaded := time.perf_counter() - begun) < least_s or is_rising(speeds):
        if loaded > WARM_S_MAX:
            raise NotReady(f"Its rate still rises after {loaded:.0f} s of load.")
        speeds.append(await load())
        tell(
            f"after {time.perf_counter() - begun:.0f} s: {speeds[-1] / speeds[0]:.2f} times as fast"
        )
    return loaded


def is_rising(speeds: Sequence[float]) -> bool:
    """Whether the last third of the rounds was faster than the third before it. Thirds grow with
    the time, so a slow rise is not taken for noise."""
    if len(speeds) < WARM_ROUNDS_MIN:
        return True
    third = len(speeds) // 3
    return sum(speeds[-third:]) > RISE * sum(speeds[-2 * third : -third])


async def _round(system: System, seconds: float, written: Counter[str]) -> dict[str, float]:
    """Measure each row without a fault once. written: the records of each topic so far."""
    small = data_path.values_of(data_path.SMALL)
    large = data_path.values_of(data_path.LARGE, 4_000)

    async def rate(write: Writer, topic: str, values: Sequence[bytes]) -> float:
        begun = time.perf_counter()
        count = await write_for(system, write, topic, values, seconds)
        written[topic] += count
        return count / (time.perf_counter() - begun)

    found = {name: await rate(write, SMALL, small) for name, write in system.writers.items()}
    found["large"] = await rate(system.writers["batches"], LARGE, large) * data_path.LARGE / 1e6
    for topic, wanted in written.items():
        if (stored := await system.stored(topic)) != wanted:
            raise WrongCount(f"{wanted} records acknowledged, {stored} stored.")
    latencies = data_path.latencies(await _one_at_a_time(system, small, seconds))
    found |= {"p50": latencies[P50_MS], "p99": latencies[P99_MS]}
    return found | {"read": await _read(system, written[SMALL], seconds)}


async def write_for(
    system: System, write: Writer, topic: str, values: Sequence[bytes], seconds: float
) -> int:
    """Write until the time is over; return how many records were acknowledged."""
    gc.collect()
    end = time.perf_counter() + seconds
    count = 0
    while time.perf_counter() < end:
        await write(topic, values)
        await asyncio.sleep(0)  # lets Ctrl-C end clients that never wait
        count += len(values)
    await system.flush()
    return count


async def _one_at_a_time(system: System, values: Sequence[bytes], seconds: float) -> list[float]:
    """Write until the time is over; return how long each write took."""
    took: list[float] = []
    end = time.perf_counter() + seconds
    while (before := time.perf_counter()) < end:
        await system.write_one(values[len(took) % len(values)])
        took.append(time.perf_counter() - before)
    return took


async def p50_side_by_side(systems: Sequence[System], seconds: float) -> list[float]:
    """Return the median milliseconds of one write in each system. They take short turns, so that
    all of them meet the same machine. seconds: for each system."""
    values = data_path.values_of(data_path.SMALL)
    took: list[list[float]] = [[] for _ in systems]
    for _ in range(math.ceil(seconds / SHORT_TURN_S)):
        for system, its in zip(systems, took, strict=True):
            its += await _one_at_a_time(system, values, SHORT_TURN_S)
    return [data_path.latencies(its)[P50_MS] for its in took]


async def _read(system: System, count: int, seconds: float) -> float:
    """Read a topic as often as the time allows; return the records a second.

    The time goes from the first records of each pass to the last, so it does not matter how long a
    client needs to begin and to end.
    """
    size, took = 0, 0.0
    while took < seconds:
        begun = now = 0.0
        async with aclosing(system.read(SMALL, count)) as sizes:
            async for one in sizes:
                now = time.perf_counter()
                if begun:
                    size += one
                else:
                    begun = now
                if took + now - begun > seconds:
                    break
        if now == begun:
            raise WrongCount("Nothing could be read.")
        took += now - begun
    return size / data_path.SMALL / took


async def _pause(system: System, values: Sequence[bytes], blow: signal.Signals) -> float:
    """Send a signal to the leader's node, and write one record after another; return the longest
    time without an acknowledgement."""
    group = await system.leader()
    node = psutil.Process(group)
    for value in values[:WRITES_AFTER]:
        await system.write_one(value)
    longest, left = 0.0, WRITES_AFTER
    last = time.perf_counter()
    if blow is signal.SIGKILL:
        os.killpg(group, blow)
    else:
        os.kill(group, blow)
    async with asyncio.timeout(LONGEST_PAUSE_S):
        while left:
            await system.write_one(values[left])
            now = time.perf_counter()
            longest, last = max(longest, now - last), now
            left -= not wait_for_end([node], 0)
    return longest
