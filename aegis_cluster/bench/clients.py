"""Measures whether a write costs the nodes more when many other clients are connected.

Each client is an engine with its own connections and producer id. The writes are spread evenly over
time, so that few and many clients give the nodes of the `Stage` the same
chance to sync several at once.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from aegis_cluster.bench.figures import Sample, WrongCount
from aegis_cluster.bench.stage import TOPIC_SECONDS, Clock, key_for
from aegis_cluster.engine import StreamingEngine
from aegis_cluster.host import system
from aegis_cluster.node.local_cluster.node_files import bootstrap_of

if TYPE_CHECKING:
    from aegis_cluster.bench.stage import Stage

GROWTH: Final = "times the nodes' CPU time with 10 clients"
FEW: Final = 10
MANY: Final = 1_000
WRITES_PER_S: Final = 1_000
CONNECTING_MAX: Final = 25
SECONDS_MIN: Final = 5
VALUE: Final = bytes(100)


async def many_clients(stage: Stage, seconds: float) -> Sample:
    """Have few clients, and then many, write the same number of messages a second."""
    system.raise_open_files_limit()
    writes = WRITES_PER_S * max(SECONDS_MIN, round(seconds))
    few, many = [await _writing(stage, count, writes) for count in (FEW, MANY)]
    extra = {
        "ms a write, few clients": few.nodes_cpu_s / writes * 1e3,
        "ms a write, many clients": many.nodes_cpu_s / writes * 1e3,
        "writes/s, few clients": writes / few.seconds,
        "writes/s, many clients": writes / many.seconds,
    }
    figures = {GROWTH: many.nodes_cpu_s / few.nodes_cpu_s}
    return Sample(writes, many.seconds, figures, many.client_cpu_s, many.nodes_cpu_s, extra)


async def _writing(stage: Stage, count: int, writes: int) -> Clock:
    keys = [key_for(partition, stage.partitions) for partition in range(stage.partitions)]
    bootstrap = bootstrap_of(stage.nodes)
    async with stage.topic() as topic, contextlib.AsyncExitStack() as stack:

        async def connected() -> StreamingEngine:
            """A client that has written to every leader."""
            engine = await stack.enter_async_context(StreamingEngine.connect(bootstrap))
            for key in keys:
                await engine.publish(topic, VALUE, key=key, timeout=TOPIC_SECONDS)
            return engine

        engines: list[StreamingEngine] = []
        while left := min(count - len(engines), CONNECTING_MAX):
            engines += await asyncio.gather(*(connected() for _ in range(left)))
        with Clock(stage) as clock:
            await _in_turn(engines, topic, keys, writes)
        ends = await stage.engine.offsets(topic)
    stored = sum(offsets.high_watermark for offsets in ends.values())
    if stored != writes + count * stage.partitions:
        raise WrongCount(f"{writes + count * stage.partitions} were written, and {stored} stored.")
    return clock


async def _in_turn(
    engines: Sequence[StreamingEngine], topic: str, keys: Sequence[bytes], writes: int
) -> None:
    loop = asyncio.get_running_loop()
    start = loop.time()

    async def write(first: int) -> None:
        for number in range(first, writes, len(engines)):
            await asyncio.sleep(start + number / WRITES_PER_S - loop.time())
            key = keys[number % len(keys)]
            await engines[first].publish(topic, VALUE, key=key, timeout=TOPIC_SECONDS)

    await asyncio.gather(*map(write, range(len(engines))))
