"""Reads given ranges of the source's partitions."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.errors import SourceUnavailable

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.migration.source import ImportSource, SourceRecord

SILENCE_S: Final = 60.0


class SourceRange(NamedTuple):
    """All records that the source has at some offsets."""

    partition: TopicPartition
    offsets: range
    records: list[SourceRecord]


async def read_ranges(
    cluster: ClusterClient, source: ImportSource, ranges: Mapping[TopicPartition, range]
) -> AsyncGenerator[list[SourceRange]]:
    """Yield the ranges in parts, with at most one of a partition at a time. Raises `OutOfRange`."""
    left = {partition: offsets for partition, offsets in ranges.items() if offsets}
    if not left:
        return
    reader = source.reader()
    try:
        await reader.seek({partition: offsets.start for partition, offsets in left.items()})
        heard_at = cluster.now()
        while left:
            parts = []
            for partition, records, end, _ in await reader.read():
                unread = left.get(partition, range(0))
                if offsets := range(unread.start, min(end, unread.stop)):
                    wanted = [record for record in records if record[0] in offsets]
                    parts.append(SourceRange(partition, offsets, wanted))
                    left[partition] = range(offsets.stop, unread.stop)
            finished = [part.partition for part in parts if not left[part.partition]]
            await reader.remove(finished)
            for partition in finished:
                del left[partition]
            if parts:
                yield parts
                heard_at = cluster.now()
            elif cluster.now() - heard_at > SILENCE_S:
                raise SourceUnavailable(f"Kafka has sent nothing of {min(left)} for a minute.")
    finally:
        await reader.close()


async def records_in(
    cluster: ClusterClient, source: ImportSource, ranges: Mapping[TopicPartition, range]
) -> dict[TopicPartition, list[SourceRecord]]:
    """Return the records of small ranges. Raises `OutOfRange`."""
    records: dict[TopicPartition, list[SourceRecord]] = {partition: [] for partition in ranges}
    async with aclosing(read_ranges(cluster, source, ranges)) as read:
        async for parts in read:
            for part in parts:
                records[part.partition] += part.records
    return records
