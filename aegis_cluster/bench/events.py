"""Measures the event store with a million events in a hundred thousand streams.

One run on the `Stage` does everything in this order: fill the streams by
appends of 5 events, 64 at a time; load streams of 10 events, one after the other; read all events
by a subscription; kill a node and start it again. Each count is compared with what was
acknowledged, and the node is ready when leaders report that it holds all committed records.
"""

from __future__ import annotations

import asyncio
import random
import time
from typing import TYPE_CHECKING, Final

from aegis_cluster.bench.data_path import latencies, sample_of
from aegis_cluster.bench.figures import READY_S, Sample, WrongCount
from aegis_cluster.bench.scale import until_ready
from aegis_cluster.bench.stage import Clock, node_cpu_s
from aegis_cluster.event import Event, EventStore
from aegis_cluster.node.local_cluster.node_files import ClusterOptions

if TYPE_CHECKING:
    from aegis_cluster.bench.stage import Stage

APPENDS_S: Final = "appends/s"
EVENTS_S: Final = "events/s caught up"
STREAMS: Final = 100_000
STREAMS_PER_S: Final = 10_000
"""Runs shorter than ten seconds, which are only a quick look, use fewer streams."""
PER_APPEND: Final = 5
APPENDS_PER_STREAM: Final = 2
IN_FLIGHT: Final = 64
TIMEOUT_S: Final = 60.0
SEED: Final = 20_130_101


async def events(stage: Stage, seconds: float) -> Sample:
    """Measure the event store.

    seconds: how long to load streams.
    """
    store = EventStore(stage.engine)
    streams = min(STREAMS, int(seconds * STREAMS_PER_S))
    await store.info()
    figures: dict[str, float] = {}
    with Clock(stage) as clock:
        await _fill(store, streams)
    appends = streams * APPENDS_PER_STREAM
    figures[APPENDS_S] = appends / clock.seconds
    took = await _load(store, streams, seconds)
    figures |= latencies(took)
    with Clock(stage) as reading:
        count = await _catch_up(store, streams)
    figures[EVENTS_S] = count / reading.seconds
    figures[READY_S] = await _restart(stage)
    extra = {
        "streams": float(streams),
        "client µs an event caught up": reading.client_cpu_s / count * 1e6,
        "processor s of the node, to ready": node_cpu_s(stage.nodes[-1]),
    }
    return sample_of(clock, appends, figures, **extra)


def _name(number: int) -> str:
    return f"account-{number}"


async def _fill(store: EventStore, streams: int) -> None:
    """Append once to every stream in random order, then a second time."""
    rng = random.Random(SEED)
    for first in range(APPENDS_PER_STREAM):
        numbers = list(range(streams))
        rng.shuffle(numbers)
        await _append_to(store, numbers, first * PER_APPEND - 1)


async def _append_to(store: EventStore, numbers: list[int], expected: int) -> None:
    left = iter(numbers)

    async def work() -> None:
        for number in left:
            events = [
                Event("MoneyDeposited", {"account": number, "amount": amount, "currency": "EUR"})
                for amount in range(PER_APPEND)
            ]
            await store.append(_name(number), events, expected_version=expected, timeout=TIMEOUT_S)

    await asyncio.gather(*(work() for _ in range(IN_FLIGHT)))


async def _load(store: EventStore, streams: int, seconds: float) -> list[float]:
    rng = random.Random(SEED)
    took = []
    end = time.perf_counter() + seconds
    while (begin := time.perf_counter()) < end:
        events = await store.load(_name(rng.randrange(streams)))
        took.append(time.perf_counter() - begin)
        if len(events) != PER_APPEND * APPENDS_PER_STREAM:
            raise WrongCount(f"A stream of 10 events was loaded with {len(events)}.")
    return took


async def _catch_up(store: EventStore, streams: int) -> int:
    """Read and decode all events; return their number."""
    count = 0
    async for _ in store.subscribe("*", live=False):
        count += 1
    if count != streams * PER_APPEND * APPENDS_PER_STREAM:
        raise WrongCount(f"{count} events were read, and others appended.")
    return count


async def _restart(stage: Stage) -> float:
    """Seconds from the start of a killed node until it holds all committed records."""
    await asyncio.to_thread(stage.cluster.kill, stage.nodes[-1].name)
    begin = time.perf_counter()
    await asyncio.to_thread(stage.cluster.up, ClusterOptions())
    await until_ready(stage.nodes)
    return time.perf_counter() - begin
