"""The present offsets of a topic's partitions, from their leaders.

The rule it protects: each leader first confirms its leadership, so the offsets were true at a
moment after the request was sent. A reader that reads up to the high watermark gets every message
that was acknowledged before.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import TYPE_CHECKING, Final

from msgspec import UNSET

from aegis_cluster.basics.concurrency.backoff import RetryDelays, requested_delay_s
from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.client.admin.status_snapshot import OffsetBounds
from aegis_cluster.client.connection.failures import is_transient, more_informative
from aegis_cluster.client.connection.leaders import why_no_leader
from aegis_cluster.client.connection.metadata import no_topic
from aegis_cluster.client.connection.retries import RETRY_BACKOFF
from aegis_cluster.errors import (
    AegisError,
    NotLeader,
    PeerViolation,
    RequestTimeout,
    Unavailable,
)
from aegis_cluster.ids import TopicPartition
from aegis_cluster.wire.messages.base import read_result
from aegis_cluster.wire.messages.records import FoundOffsets, ListOffsets

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.connection.metadata import Metadata, ShardAddress
    from aegis_cluster.ids import LogId

TRY_S: Final = 1.0
"""Seconds to wait for one leader before another replica is asked."""
LOGS_AT_ONCE: Final = 200
"""The partitions in one request. A busy leader would never answer for thousands within `TRY_S`."""
SETTLE_S: Final = 2.0


async def list_offsets(
    cluster: ClusterClient,
    topic: str,
    deadline: float,
    *,
    time_ms: int | None = None,
    only: Collection[int] | None = None,
) -> dict[int, FoundOffsets]:
    """The offsets of each partition.

    only: the numbers of the partitions to ask for.
    time_ms: also find the first batch with a message from this time on.

    Raises `TopicNotFound`, `RequestTimeout`.
    """
    await cluster.topic(topic, deadline)
    by_topic = await _of_known_topics(cluster, [topic], deadline, time_ms, only)
    if topic not in by_topic:
        raise no_topic(topic)
    return by_topic[topic]


async def await_stable_offsets(
    cluster: ClusterClient, topic: str, deadline: float, *, time_ms: int | None = None
) -> dict[int, FoundOffsets]:
    """Return the offsets for a read that ends at the last stable offsets. Acknowledged messages may
    lie behind an open transaction, so it waits for those that are open now, but only for a moment:
    one of them may be the caller's own."""
    first = offsets = await list_offsets(cluster, topic, deadline, time_ms=time_ms)
    until = cluster.now() + min(SETTLE_S, (deadline - cluster.now()) / 4)
    pauses = RetryDelays(RETRY_BACKOFF, until)
    while cluster.now() < until and any(
        offsets[n].last_stable_offset < first[n].high_watermark for n in first.keys() & offsets
    ):
        await pauses.wait(None)
        offsets = await list_offsets(cluster, topic, deadline, time_ms=time_ms)
    return offsets


async def offsets_of_topics(
    cluster: ClusterClient, topics: Collection[str], deadline: float, *, time_ms: int | None = None
) -> dict[str, dict[int, FoundOffsets]]:
    """Return the offsets, as `list_offsets` does, for those of these topics that exist, with one
    request to each leader."""
    await cluster.look_up(topics, deadline)
    return await _of_known_topics(cluster, topics, deadline, time_ms)


async def _of_known_topics(
    cluster: ClusterClient,
    topics: Collection[str],
    deadline: float,
    time_ms: int | None,
    only: Collection[int] | None = None,
) -> dict[str, dict[int, FoundOffsets]]:
    # A quota may have delayed an earlier step of the call.
    deadline = max(deadline, cluster.delays.until, cluster.delays.polls_until)
    known = cluster.metadata.topics
    asked = {
        topic: range(len(known[topic].partitions)) if only is None else only
        for topic in topics
        if topic in known
    }
    logs = {topic: known[topic].identity for topic in asked}
    missing = [TopicPartition(topic, n) for topic, numbers in asked.items() for n in numbers]
    offsets: dict[TopicPartition, FoundOffsets] = {}
    failures: dict[TopicPartition, AegisError] = {}
    is_cluster_there = False
    pauses = RetryDelays(RETRY_BACKOFF, deadline)
    while True:
        asks = _by_leader(cluster.metadata, missing).items()
        for answer in await map_concurrently(
            lambda ask: _ask(cluster, *ask, time_ms, deadline, failures), asks
        ):
            offsets |= answer
        missing = [partition for partition in missing if partition not in offsets]
        if not missing:
            return {
                topic: {number: offsets[TopicPartition(topic, number)] for number in numbers}
                for topic, numbers in asked.items()
            }
        # Wait at least for the longest retry delay that a node has asked for.
        await pauses.wait(max(map(failures.get, missing), key=requested_delay_s))
        if cluster.now() >= deadline:
            break
        waiting = sorted({partition.topic for partition in missing})
        try:
            await cluster.refresh(waiting, deadline)
        except Unavailable:
            if is_cluster_there:
                break
            raise
        is_cluster_there = True
        for topic in waiting:
            if topic not in known:
                del asked[topic]
            elif known[topic].identity != logs[topic]:  # it was created again
                return await _of_known_topics(cluster, topics, deadline, time_ms)
        missing = [partition for partition in missing if partition.topic in asked]
    topic = missing[0].topic
    numbers = [partition.partition for partition in missing if partition.topic == topic]
    best = failures.get(missing[0], Unavailable("The cluster's nodes are not known yet."))
    why = why_no_leader(cluster, str(missing[0]), best)
    raise RequestTimeout(f"The leaders of partitions {numbers} of {topic} do not answer. {why}")


def _by_leader(
    metadata: Metadata, partitions: Iterable[TopicPartition]
) -> dict[ShardAddress, dict[TopicPartition, LogId]]:
    by_leader: defaultdict[ShardAddress, dict[TopicPartition, LogId]] = defaultdict(dict)
    for partition in partitions:
        info = metadata.topics[partition.topic]
        number = partition.partition
        is_there = number < len(info.partitions)  # the topic may have been created again
        if is_there and (leader := metadata.address_of(info, number)) is not None:
            by_leader[leader][partition] = info.partitions[number].log_id
    return by_leader


async def offsets_of(
    cluster: ClusterClient, partitions: Collection[TopicPartition], deadline: float
) -> dict[TopicPartition, FoundOffsets]:
    """The offsets of these partitions, without those that were deleted. Raises `RequestTimeout`."""
    topics = sorted({partition.topic for partition in partitions})
    by_topic = await offsets_of_topics(cluster, topics, deadline) if topics else {}
    return {
        known: by_topic[known.topic][known.partition]
        for known in partitions
        if known.partition in by_topic.get(known.topic, ())
    }


async def lag_of(
    cluster: ClusterClient, positions: Mapping[TopicPartition, int], deadline: float
) -> dict[TopicPartition, int]:
    """The lag at each position, without deleted partitions. Raises `RequestTimeout`."""
    ends = await offsets_of(cluster, sorted(positions), deadline)
    return {
        p: OffsetBounds(at.log_start, at.high_watermark).lag(positions[p]) for p, at in ends.items()
    }


async def _ask(
    cluster: ClusterClient,
    leader: ShardAddress,
    logs: Mapping[TopicPartition, LogId],
    time_ms: int | None,
    deadline: float,
    failures: dict[TopicPartition, AegisError],
) -> dict[TopicPartition, FoundOffsets]:
    """The offsets of the partitions that one broker leads.

    The others are missing in the result, and get their best reason in `failures`.
    """

    def failed(partition: TopicPartition, error: AegisError) -> None:
        failures[partition] = more_informative(failures.get(partition), error)

    metadata = cluster.metadata
    left = list(logs.items())
    answered = {}
    while left:
        asked = left[:LOGS_AT_ONCE]
        request = ListOffsets([log for _, log in asked], UNSET if time_ms is None else time_ms)
        until = min(deadline, cluster.now() + TRY_S)
        try:
            results = (await cluster.ask(leader.endpoint, request, until, connect_s=TRY_S)).results
        except AegisError as error:
            if not is_transient(error):
                raise
            for partition, log_id in left:
                metadata.forget_leader(log_id)
                failed(partition, error)
            break
        del left[:LOGS_AT_ONCE]
        for (partition, log_id), fields in zip(asked, results, strict=False):
            try:
                offsets = answered[partition] = read_result(FoundOffsets, fields)
                if time_ms is not None and offsets.at_time is None:
                    offsets.at_time = offsets.high_watermark
            except NotLeader as error:
                metadata.note_leader(log_id, error.details.get("leader"))
                failed(partition, error)
            except AegisError as error:
                if not error.retriable and not isinstance(error, PeerViolation):
                    raise
                failed(partition, error)
    return answered
