"""The blocking client beside the async one, on the same nodes and with the same records."""

from __future__ import annotations

import asyncio
import math
import time
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster import sync
from aegis_cluster.node.local_cluster.node_files import bootstrap_of
from tools.benchmarks.load import reading_rate, real
from tools.benchmarks.system import LINGER_MS, RATE, check, new_name, new_topic, rate_since

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from tools.benchmarks.ours import Ours
    from tools.benchmarks.system import Figures, Work

WRITTEN: Final = 200_000
"""Records for each way of writing, and for each second of a turn."""


def _post(producer: sync.Producer, topic: str, times: int) -> None:
    post = producer.post
    for _ in range(times):
        for key, value, headers in real().records:
            if headers is None:
                post(topic, value, key)
            else:
                post(topic, value, key, headers=headers)
    producer.flush()


def _send(producer: sync.Producer, topic: str, times: int) -> None:
    send = producer.send
    for _ in range(times):
        for key, value, headers in real().records:
            send(topic, value, key=key, headers=headers)
    producer.flush()


def _read(engine: sync.StreamingEngine, topic: str, count: int, total: int) -> float:
    """Return the records a second, with the loop and the clock of the async reader."""
    size = 0
    times = []
    with engine.subscribe(topic, group=new_name(), start="earliest") as subscriber:
        for message in subscriber:
            size += len(message.payload)
            count -= 1
            if count % 10_000 == 0:
                times.append((time.perf_counter(), count))
                if count == 0:
                    break
    check("bytes read", size, total)
    (begun, left), (end, _) = times[0], times[-1]
    return left / (end - begun)


@asynccontextmanager
async def beside_async(system: Ours, seconds: float) -> Work:
    load = real()
    times = math.ceil(WRITTEN * seconds / len(load))
    count = times * len(load)

    async def rate_of(write: Callable[[], Awaitable[None]]) -> float:
        begun = time.perf_counter()
        await write()
        return rate_since(begun, count)[RATE]

    async def write_async(way: str, topic: str) -> None:
        for _ in range(times):
            await system.writers[way](topic, load)
        await system.flush()

    async def turn() -> Figures:
        figures = {}
        async with new_topic(system) as topic:
            for name, write, way in (("post", _post, "calls"), ("send", _send, "awaited")):
                figures[name] = await rate_of(partial(in_thread, write, producer, topic, times))
                figures[f"async_{name}"] = await rate_of(partial(write_async, way, topic))
            stored = 4 * count
            total = 4 * times * load.size
            figures["read"] = await in_thread(_read, engine, topic, stored, total)
            sizes = system.read(topic, stored, new_name())
            figures["async_read"] = await reading_rate(sizes, stored, total)
        return figures

    in_thread = asyncio.to_thread
    with (
        sync.StreamingEngine.connect(bootstrap_of(system.stage.nodes)) as engine,
        engine.producer(linger=f"{LINGER_MS}ms") as producer,
    ):
        yield turn
