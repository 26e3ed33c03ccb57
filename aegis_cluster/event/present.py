"""Finds where a subscription from now on begins: after all events that were acknowledged.

An open transaction may have events before those. They are stored only when it commits, so the
subscription begins at them, and passes over the others.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.client.connection.leaders import ask_partition
from aegis_cluster.client.read.fetcher import Fetcher
from aegis_cluster.client.read.offsets import await_stable_offsets, list_offsets
from aegis_cluster.client.read.scan import scan
from aegis_cluster.wire.layout import batch_header
from aegis_cluster.wire.messages.records import DescribeProducers
from aegis_cluster.wire.protocol import Isolation

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.wire.descriptions import TopicInfo

TRY_S: Final = 5.0


class PartitionEnd(NamedTuple):
    """The present in one partition.

    end: of its log.
    pending: the first offsets of the batches before it whose transactions are open.
    """

    end: int
    pending: frozenset[int] = frozenset()

    @property
    def start(self) -> int:
        return min(self.pending, default=self.end)

    def is_after(self, batch_offset: int) -> bool:
        return batch_offset < self.end and batch_offset not in self.pending


async def partition_ends(
    cluster: ClusterClient, info: TopicInfo, deadline: float
) -> dict[int, PartitionEnd]:
    """Return the present in each partition."""
    first = later = await list_offsets(cluster, info.name, deadline)
    if any(offsets.last_stable_offset < offsets.high_watermark for offsets in first.values()):
        # Give the open transactions a moment to end.
        later = await await_stable_offsets(cluster, info.name, deadline)  # most end within a moment
    present = {}
    for number, found in first.items():
        unsettled = range(later[number].last_stable_offset, found.high_watermark)
        pending = await _pending(cluster, info, number, unsettled, deadline) if unsettled else ()
        present[number] = PartitionEnd(found.high_watermark, frozenset(pending))
    return present


async def _pending(
    cluster: ClusterClient, info: TopicInfo, number: int, offsets: range, deadline: float
) -> list[int]:
    request = DescribeProducers(info.partitions[number].log_id)
    known = await ask_partition(cluster, info, number, request, deadline, try_s=TRY_S)
    since = {
        writer.producer: writer.open_since
        for writer in known.producers
        if writer.open_since is not None
    }
    take = Fetcher.next_stored
    ranges = {number: offsets}
    return [
        header.base_offset
        async for chunk in scan(
            cluster, info, ranges, lambda: deadline, take, Isolation.UNCOMMITTED
        )
        for header in (batch_header(stored.batch) for stored in chunk.batches)
        if since.get(header.producer_id, offsets.stop) <= header.base_offset < offsets.stop
    ]
