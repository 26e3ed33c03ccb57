"""Reads parts of a partition outside of the application's consumer group."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection
from contextlib import aclosing
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.read.fetcher import Fetcher
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.client.read.scan import scan
from aegis_cluster.limits import MIB

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.wire.records import RecordColumns

_BYTES_MAX: Final = 8 * MIB
_TAIL: Final = 64
"""The offsets to read first, in a search from the end."""


async def stored_offsets(
    engine: StreamingEngine, partition: TopicPartition, *, settled: bool = False
) -> range:
    """Return the offsets that a partition has now.

    settled: only those before the first open transaction.
    """
    by_number = await list_offsets(engine.cluster, partition.topic, engine.deadline(None))
    if (ends := by_number.get(partition.partition)) is None:
        return range(0)
    return range(ends.log_start, ends.last_stable_offset if settled else ends.high_watermark)


async def read_some(
    engine: StreamingEngine, partition: TopicPartition, offsets: range, records: int = 10_000
) -> tuple[list[RecordColumns], range]:
    """Return batches with about so many of the first committed records at these offsets, and the
    offsets that are left. This waits for open transactions."""
    cluster = engine.cluster
    ranges = {partition.partition: offsets}
    info = await cluster.topic(partition.topic, engine.deadline(None))
    chunks = scan(cluster, info, ranges, lambda: engine.deadline(None), Fetcher.next_batches)
    batches = []
    size = 0
    async with aclosing(chunks):
        async for chunk in chunks:
            for batch in chunk.batches:
                first = bisect_left(batch.offsets, chunk.offsets.start)
                if (end := bisect_left(batch.offsets, chunk.offsets.stop)) > first:
                    batches.append(batch.part(first, end))
                    records -= end - first
                    size += sum(map(len, filter(None, batch.values)))
            offsets = range(chunk.offsets.stop, offsets.stop)
            if records <= 0 or size >= _BYTES_MAX:
                break
    return batches, offsets


async def last_values(
    engine: StreamingEngine, partition: TopicPartition, keys: Collection[bytes]
) -> dict[bytes, bytes]:
    """Return the last committed values of those keys that have one. The search begins at the end,
    where the keys of every commit are."""
    wanted = set(keys)
    found = dict[bytes, bytes | None]()
    unread = await stored_offsets(engine, partition)
    width = _TAIL
    while unread and wanted:
        tail = unread[-width:]
        unread = unread[:-width]
        width = 4 * width
        while tail:
            batches, tail = await read_some(engine, partition, tail)
            for batch in batches:
                rows = zip(batch.keys, batch.values, strict=True)
                found |= {key: value for key, value in rows if key in wanted}
        wanted -= found.keys()
    return {key: value for key, value in found.items() if value is not None}


async def last_batches(engine: StreamingEngine, partition: TopicPartition) -> list[RecordColumns]:
    """Return some of the newest records of a partition; none only if it has none."""
    kept = await stored_offsets(engine, partition, settled=True)
    count = 4
    while True:  # transactions and compaction leave offsets without records
        left = kept[-count:]
        found = []
        while left:
            batches, left = await read_some(engine, partition, left)
            found += batches
        if found or count >= len(kept):
            return found
        count *= 8
