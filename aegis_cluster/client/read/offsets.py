"""The present offsets of a topic's partitions, from their leaders.

The rule it protects: each leader first confirms its leadership, so the offsets were true at a
moment after the request was sent. A reader that reads up to the high watermark gets every message
that was acknowledged before.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from msgspec import UNSET

from aegis_cluster.basics.backoff import Pauses, asked_s
from aegis_cluster.client.connection.failures import better, is_passing
from aegis_cluster.client.connection.leaders import why_no_leader
from aegis_cluster.client.connection.retries import RETRY
from aegis_cluster.errors import (
    AegisError,
    NotLeader,
    PeerViolation,
    RequestTimeout,
    TopicNotFound,
    Unavailable,
)
from aegis_cluster.ids import TopicPartition
from aegis_cluster.wire.messages.base import read_result
from aegis_cluster.wire.messages.records import FoundOffsets, ListOffsets

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.connection.metadata import ShardAddress
    from aegis_cluster.wire.descriptions import PartitionInfo

TRY_S: Final = 1.0
"""Seconds to wait for one leader before another replica is asked."""


async def list_offsets(
    cluster: ClusterClient, topic: str, deadline: float, *, time_ms: int | None = None
) -> dict[int, FoundOffsets]:
    """The offsets of each partition. time_ms: also find the first batch with a message from this
    time on. Raises `TopicNotFound`, `RequestTimeout`."""
    info = await cluster.topic(topic, deadline)
    count = len(info.partitions)
    offsets: dict[int, FoundOffsets] = {}
    failures: dict[int, AegisError] = {}
    is_cluster_there = False
    pauses = Pauses(RETRY, deadline)
    while True:
        by_leader: defaultdict[ShardAddress, list[PartitionInfo]] = defaultdict(list)
        for described in info.partitions[:count]:
            if described.partition not in offsets:
                leader = cluster.metadata.address_of(info, described.partition)
                if leader is not None:
                    by_leader[leader].append(described)
        for leader, partitions in by_leader.items():
            offsets |= await _ask(cluster, leader, partitions, time_ms, deadline, failures)
        missing = sorted(set(range(count)) - set(offsets))
        if not missing:
            return dict(sorted(offsets.items()))
        await pauses.wait(max(map(failures.get, missing), key=asked_s))
        if cluster.now() >= deadline:
            break
        try:
            await cluster.refresh([topic], deadline)
        except Unavailable:
            if is_cluster_there:
                break
            raise
        is_cluster_there = True
        info = cluster.metadata.topic(topic)
    best = failures.get(missing[0], Unavailable("The cluster's nodes are not known yet."))
    why = why_no_leader(cluster, f"{topic}/{missing[0]}", best)
    raise RequestTimeout(f"The leaders of partitions {missing} of {topic} do not answer. {why}")


async def offsets_of(
    cluster: ClusterClient, partitions: Collection[TopicPartition], deadline: float
) -> dict[TopicPartition, FoundOffsets]:
    """The offsets of these partitions, without those that were deleted. Raises `RequestTimeout`."""
    by_partition = {}
    for topic in sorted({partition.topic for partition in partitions}):
        with suppress(TopicNotFound):
            for number, offsets in (await list_offsets(cluster, topic, deadline)).items():
                by_partition[TopicPartition(topic, number)] = offsets
    return {known: by_partition[known] for known in partitions if known in by_partition}


async def lag_of(
    cluster: ClusterClient, positions: Mapping[TopicPartition, int], deadline: float
) -> dict[TopicPartition, int]:
    """The number of offsets after each position, without deleted partitions. Raises
    `RequestTimeout`."""
    ends = await offsets_of(cluster, positions.keys(), deadline)
    return {
        partition: max(0, ends[partition].high_watermark - position)
        for partition, position in sorted(positions.items())
        if partition in ends
    }


async def _ask(
    cluster: ClusterClient,
    leader: ShardAddress,
    partitions: Sequence[PartitionInfo],
    time_ms: int | None,
    deadline: float,
    failures: dict[int, AegisError],
) -> dict[int, FoundOffsets]:
    """The offsets of the partitions that one shard leads. The others are missing in the result, and
    get their best reason in `failures`."""

    def failed(described: PartitionInfo, error: AegisError) -> None:
        failures[described.partition] = better(failures.get(described.partition), error)

    metadata = cluster.metadata
    logs = [described.log_id for described in partitions]
    request = ListOffsets(logs, UNSET if time_ms is None else time_ms)
    until = min(deadline, cluster.now() + TRY_S)
    try:
        results = (await cluster.ask(leader.endpoint, request, until, connect_s=TRY_S)).results
    except AegisError as error:
        if not is_passing(error):
            raise
        for described in partitions:
            metadata.forget_leader(described.log_id)
            failed(described, error)
        return {}
    by_number = {}
    for described, fields in zip(partitions, results, strict=False):
        try:
            offsets = by_number[described.partition] = read_result(FoundOffsets, fields)
            if time_ms is not None and offsets.at_time is None:
                offsets.at_time = offsets.high_watermark
        except NotLeader as error:
            metadata.note_leader(described.log_id, error.details.get("leader"))
            failed(described, error)
        except AegisError as error:
            if not error.retriable and not isinstance(error, PeerViolation):
                raise
            failed(described, error)
    return by_number
