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
from aegis_cluster.wire.messages.base import read_result
from aegis_cluster.wire.messages.records import FoundOffsets, ListOffsets

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.connection.metadata import ShardAddress
    from aegis_cluster.ids import TopicPartition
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
    found: dict[int, FoundOffsets] = {}
    failures: dict[int, AegisError] = {}
    is_cluster_there = False
    pauses = Pauses(RETRY, deadline)
    while True:
        by_leader: defaultdict[ShardAddress, list[PartitionInfo]] = defaultdict(list)
        for placed in info.partitions[:count]:
            if placed.partition not in found:
                leader = cluster.metadata.address_of(info, placed.partition)
                if leader is not None:
                    by_leader[leader].append(placed)
        for leader, partitions in by_leader.items():
            found |= await _ask(cluster, leader, partitions, time_ms, deadline, failures)
        missing = sorted(set(range(count)) - set(found))
        if not missing:
            return dict(sorted(found.items()))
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
    cluster: ClusterClient, places: Collection[TopicPartition], deadline: float
) -> dict[TopicPartition, FoundOffsets]:
    """The offsets of these partitions, without those that were deleted. Raises `RequestTimeout`."""
    found = {}
    for topic in sorted({place.topic for place in places}):
        offsets: dict[int, FoundOffsets] = {}
        with suppress(TopicNotFound):
            offsets = await list_offsets(cluster, topic, deadline)
        for place in places:
            if place.topic == topic and place.partition in offsets:
                found[place] = offsets[place.partition]
    return found


async def lag_of(
    cluster: ClusterClient, positions: Mapping[TopicPartition, int], deadline: float
) -> dict[TopicPartition, int]:
    """The number of offsets after each position, without deleted partitions. Raises
    `RequestTimeout`."""
    ends = await offsets_of(cluster, positions.keys(), deadline)
    return {
        place: max(0, ends[place].high_watermark - position)
        for place, position in sorted(positions.items())
        if place in ends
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

    def failed(placed: PartitionInfo, error: AegisError) -> None:
        failures[placed.partition] = better(failures.get(placed.partition), error)

    metadata = cluster.metadata
    logs = [placed.log_id for placed in partitions]
    request = ListOffsets(logs, UNSET if time_ms is None else time_ms)
    until = min(deadline, cluster.now() + TRY_S)
    try:
        results = (await cluster.ask(leader.endpoint, request, until, connect_s=TRY_S)).results
    except AegisError as error:
        if not is_passing(error):
            raise
        for placed in partitions:
            metadata.forget_leader(placed.log_id)
            failed(placed, error)
        return {}
    found = {}
    for placed, fields in zip(partitions, results, strict=False):
        try:
            one = found[placed.partition] = read_result(FoundOffsets, fields)
            if time_ms is not None and one.at_time is None:
                one.at_time = one.high_watermark
        except NotLeader as error:
            metadata.note_leader(placed.log_id, error.details.get("leader"))
            failed(placed, error)
        except AegisError as error:
            if not error.retriable and not isinstance(error, PeerViolation):
                raise
            failed(placed, error)
    return found
