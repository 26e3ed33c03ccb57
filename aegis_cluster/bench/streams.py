"""Measures how the memory of a shard grows with the number of event streams.

Each stream gets one event and a name with a UUID, in a store with the default partitions, in the
`Stage`.
"""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from aegis_cluster.bench.figures import Sample, WrongCount
from aegis_cluster.bench.stage import Clock, largest_shard_mb
from aegis_cluster.event import Event, EventStore
from aegis_cluster.event.log import PARTITIONS
from aegis_cluster.limits import STREAMS_PER_APPEND_MAX
from aegis_cluster.wire.partitioner import partition_for

if TYPE_CHECKING:
    from aegis_cluster.bench.stage import Stage

GROWTH: Final = "times the memory of a shard with 200,000"
FEW: Final = 200_000
MANY: Final = 2_000_000
IN_FLIGHT: Final = 8
CHECKED: Final = 1_000
TIMEOUT_S: Final = 60.0


async def streams(stage: Stage, seconds: float) -> Sample:
    """Create both numbers of streams once; `seconds` has no effect."""
    store = EventStore(stage.engine, topic="many-streams")
    await store.info()
    with Clock(stage) as clock:
        await _create(store, range(FEW))
        few_mb = largest_shard_mb(stage)
        await _create(store, range(FEW, MANY))
        many_mb = largest_shard_mb(stage)
    for number in range(0, MANY, MANY // CHECKED):
        if len(await store.load(_name(number))) != 1:
            raise WrongCount(f"Stream {_name(number)} does not have its one event.")
    extra = {"MB with few streams": few_mb, "MB with many streams": many_mb}
    figures = {GROWTH: many_mb / few_mb}
    return Sample(MANY, clock.seconds, figures, clock.client_cpu_s, clock.nodes_cpu_s, extra)


def _name(number: int) -> str:
    return f"cart-{uuid.uuid5(uuid.NAMESPACE_OID, str(number))}"


def _batches(numbers: range) -> Iterator[list[str]]:
    """Yield names of one partition at a time, which need no transaction."""
    waiting: dict[int, list[str]] = {}
    for name in map(_name, numbers):
        partition = partition_for(name.encode(), PARTITIONS)
        waiting.setdefault(partition, []).append(name)
        if len(waiting[partition]) == STREAMS_PER_APPEND_MAX:
            yield waiting.pop(partition)
    yield from waiting.values()


async def _create(store: EventStore, numbers: range) -> None:
    batches = _batches(numbers)

    async def work() -> None:
        for names in batches:
            await store.append_many({name: Event("Opened") for name in names}, timeout=TIMEOUT_S)

    await asyncio.gather(*(work() for _ in range(IN_FLIGHT)))
