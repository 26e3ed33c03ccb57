"""Moves a consumer group past one bad record, and past no other."""

from __future__ import annotations

from contextlib import aclosing
from typing import TYPE_CHECKING

from aegis_cluster.client.connection.coordinators import commit_positions
from aegis_cluster.client.read.consumer_group import ConsumerGroup
from aegis_cluster.client.read.fetcher import Fetcher
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.client.read.scan import scan
from aegis_cluster.errors import CorruptRecord, GroupNotEmpty, Misuse, OffsetOutOfRange

if TYPE_CHECKING:
    from aegis_cluster.client.session import Session
    from aegis_cluster.ids import TopicPartition


async def skip_record(
    session: Session, group: str, partition: TopicPartition, offset: int, *, force: bool = False
) -> bool:
    """Commit the position behind a record. Returns False if the group is past it already.

    force: also pass earlier records that the group has not acknowledged.

    Raises `GroupNotFound`, `GroupNotEmpty`, `OffsetOutOfRange`, `Misuse`.
    """
    cluster = session.cluster
    deadline = session.deadline(None)
    described = await ConsumerGroup(session, group).describe()
    position = described.positions.get(partition)
    if position is not None and position > offset:
        return False
    if described.members:
        raise GroupNotEmpty(
            f"Group {group} has {len(described.members)} members. Stop them first.",
            group=group,
            members=len(described.members),
        )
    bounds = (await list_offsets(cluster, partition.topic, deadline)).get(partition.partition)
    if bounds is None or not bounds.log_start <= offset < bounds.high_watermark:
        raise OffsetOutOfRange(f"{partition} has no record at offset {offset}.", have=offset)
    earlier = range(max(bounds.log_start, position or 0), offset)
    if earlier and not force and await _has_records(session, partition, earlier):
        raise Misuse(
            f"Group {group} has not acknowledged the records from offset {earlier.start} of"
            f" {partition} on, which would be lost too. Let it handle them, or subscribe with"
            " on_error='skip'. If they are done, add --force."
        )
    positions = {partition: offset + 1}
    await commit_positions(cluster, group, positions, cluster.metadata.logs_of(positions), deadline)
    return True


async def _has_records(session: Session, partition: TopicPartition, offsets: range) -> bool:
    """Markers of transactions and aborted records have offsets, too."""
    info = await session.cluster.topic(partition.topic, session.deadline(None))
    ranges = {partition.partition: offsets}
    chunks = scan(
        session.cluster, info, ranges, lambda: session.deadline(None), Fetcher.next_batches
    )
    try:
        async with aclosing(chunks):
            async for chunk in chunks:
                if any(at in offsets for batch in chunk.batches for at in batch.offsets):
                    return True
    except CorruptRecord as error:  # the batch of the bad record may be damaged as a whole
        return bool(error.details.get("offset", offsets.start) < offsets.stop)
    return False
