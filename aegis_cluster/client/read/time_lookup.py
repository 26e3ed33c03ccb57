"""Finds the first message with a given timestamp or a later one, in each partition.

The idea: the leader only finds the batch with that message (`list_offsets`). The client then reads
the records of the batch to find the message.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from msgspec.structs import replace

from aegis_cluster.client.read.fetcher import Fetcher
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.errors import RequestTimeout

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.wire.messages.records import FoundOffsets


async def offsets_at(
    cluster: ClusterClient,
    topic: str,
    deadline: float,
    *,
    time_ms: int | None,
    only: Collection[int] | None = None,
) -> dict[int, FoundOffsets]:
    """The result of `list_offsets`, but with the offset of the message itself in `at_time`, and not
    the offset of its batch.

    Raises `TopicNotFound`, `RequestTimeout`.
    """
    offsets = await list_offsets(cluster, topic, deadline, time_ms=time_ms, only=only)
    begin = {
        partition: bounds.at_time
        for partition, bounds in offsets.items()
        if bounds.at_time is not None and bounds.at_time < bounds.last_stable_offset
    }
    if time_ms is None or not begin:
        return offsets
    exact: dict[int, int] = {}
    fetcher = Fetcher(cluster, required=[topic])
    try:
        fetcher.add(await cluster.topic(topic, deadline), begin, skip_before_ms=time_ms)
        # Read each partition up to the message, or to its present end.
        while len(exact) < len(begin):
            fetched = await fetcher.next_existing(deadline)
            if fetched is None:
                raise RequestTimeout(f"Finding a moment in {topic} took longer than the deadline.")
            partition, batches = fetched
            late = next((batch.first_offset for batch in batches if len(batch)), None)
            position = fetcher.position(partition)
            if late is not None or position >= offsets[partition.partition].last_stable_offset:
                exact[partition.partition] = position if late is None else late
                fetcher.remove_partitions([partition])
    finally:
        await fetcher.close()
    return {
        partition: replace(bounds, at_time=exact.get(partition, bounds.at_time))
        for partition, bounds in offsets.items()
    }
