"""The requests of an import to this cluster."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable, Sequence
from contextlib import aclosing
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.connection.leaders import ask_partition
from aegis_cluster.client.read.fetcher import Fetcher
from aegis_cluster.client.read.scan import scan
from aegis_cluster.limits import DEFAULT_REPLICATION, MIB
from aegis_cluster.wire.descriptions import settings_to_fields
from aegis_cluster.wire.messages.records import ImportBatches, ImportedTo
from aegis_cluster.wire.restored_batches import BATCHES_MAX

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.migration.planning import TopicPlan
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.records import Record

REQUEST_S: Final = 60.0
TRY_S: Final = 10.0
REQUEST_BYTES: Final = 4 * MIB


async def local_topics(cluster: ClusterClient) -> dict[str, TopicInfo]:
    await cluster.catch_up(None, cluster.deadline_in(REQUEST_S))
    return dict(cluster.metadata.topics)


async def create_copy(cluster: ClusterClient, plan: TopicPlan) -> TopicInfo:
    """Create a topic's copy, or give it the partitions that its source has got since."""
    source = plan.source
    deadline = cluster.deadline_in(REQUEST_S)
    if plan.state == "new":
        settings = settings_to_fields(plan.settings)
        # Without a replication factor, a topic gains replicas as the cluster grows.
        replicas = plan.replicas if plan.replicas > DEFAULT_REPLICATION else None
        index = await cluster.request_creation(
            source.name, source.partitions, replicas, settings, deadline, source.token
        )
        await cluster.await_metadata([source.name], deadline, index)
    elif len(cluster.metadata.topic(source.name).partitions) < source.partitions:
        await cluster.alter_topic(
            source.name,
            partitions=source.partitions,
            replicas=None,
            changes={"is_importing": True},
            deadline=deadline,
        )
    return await cluster.topic(source.name, deadline)


async def append(
    cluster: ClusterClient,
    info: TopicInfo,
    partition: int,
    batches: Iterable[bytes] = (),
    *,
    log_start: int = 0,
    read_to: int | None = None,
) -> ImportedTo:
    """Send `ImportBatches`, in as many requests as the batches need."""
    request = ImportBatches(info.partitions[partition].log_id, log_start, read_to)

    async def send(parts: Sequence[bytes]) -> ImportedTo:
        deadline = cluster.deadline_in(REQUEST_S)
        return await ask_partition(
            cluster, info, partition, request, deadline, try_s=TRY_S, parts=parts
        )

    some: list[bytes] = []
    size = 0
    for batch in batches:
        if some and (size + len(batch) > REQUEST_BYTES or len(some) == BATCHES_MAX):
            await send(some)
            some, size = [], 0
        some.append(batch)
        size += len(batch)
    return await send(some)


async def copied_records(
    cluster: ClusterClient, info: TopicInfo, partition: int, offsets: range
) -> AsyncGenerator[list[Record]]:
    """Yield the records of a range, some at a time."""
    chunks = scan(
        cluster,
        info,
        {partition: offsets},
        lambda: cluster.deadline_in(REQUEST_S),
        Fetcher.next_batches,
    )
    async with aclosing(chunks):
        async for _, read, batches in chunks:
            yield [
                record for batch in batches for record in batch.records() if record.offset in read
            ]
