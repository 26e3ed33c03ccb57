"""Calls to the coordinators of groups, transactions and subscriptions.

A coordinator is found
like any leader. Every request to a coordinator may be repeated.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Final

from msgspec import UNSET

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.client.connection.leaders import ask_leader
from aegis_cluster.errors import AegisError, GroupNotFound, OutcomeUnknown
from aegis_cluster.ids import GROUPS_TOPIC, LogId, TopicPartition
from aegis_cluster.wire.messages.base import CoordinatorRequest, Message, PartitionItem
from aegis_cluster.wire.messages.groups import (
    AskOffsets,
    CommitOffsets,
    DeleteGroup,
    DescribeGroup,
    GroupPosition,
    GroupState,
    ListedGroup,
    ListGroups,
    PartitionOffset,
)
from aegis_cluster.wire.messages.records import EnsureInternalTopic
from aegis_cluster.wire.partitioner import partition_for

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.protocol import WireBuffer


COORDINATOR_REPLY_S: Final = 3.0
"""Seconds to wait for the reply of a coordinator. Heartbeats have another limit."""


async def internal_topic(
    cluster: ClusterClient, deadline: float, name: str = GROUPS_TOPIC
) -> TopicInfo:
    """The description of an internal topic, which is created if it does not exist. Raises
    `RequestTimeout`."""
    info = cluster.metadata.topics.get(name)
    if info is not None:
        return info
    created = await cluster.ask_controller(EnsureInternalTopic(name), deadline)
    await cluster.refresh([name], deadline, created.index)
    return cluster.metadata.topic(name)


async def exists(cluster: ClusterClient, deadline: float, name: str) -> bool:
    """Whether an internal topic exists. This call does not create it."""
    if name not in cluster.metadata.topics:
        await cluster.refresh([name], deadline)
    return name in cluster.metadata.topics


async def ask_coordinator[R: Message](
    cluster: ClusterClient,
    request: CoordinatorRequest[R],
    deadline: float,
    *,
    ask_s: float = COORDINATOR_REPLY_S,
    missing: AegisError | None = None,
    parts: Sequence[WireBuffer] = (),
    on_failure: Callable[[AegisError], None] | None = None,
) -> R:
    """Send a request to its coordinator until there is a reply. Raises the coordinator's refusal,
    `RequestTimeout`, `OutcomeUnknown`.

    missing: the error to raise if the internal topic does not exist yet; None: create the topic.
    on_failure: gets the error of each attempt.
    """
    if missing is not None and not await exists(cluster, deadline, request.home):
        raise missing

    async def find() -> TopicInfo:
        return await internal_topic(cluster, deadline, request.home)

    return await ask_leader(
        cluster,
        find,
        request.partition_of(len((await find()).partitions)),
        lambda leader, _, until: cluster.ask(leader.control, request, until, parts=parts),
        deadline,
        try_s=ask_s,
        is_read=request.is_read,
        knows_repeats=request.knows_repeats,
        on_failure=on_failure,
    )


async def ask_all[R: Message](
    cluster: ClusterClient, request: Callable[[int], CoordinatorRequest[R]], deadline: float
) -> list[R]:
    """Send a request to the coordinator of every partition.

    request: returns the request for a partition.
    """
    home = request(0).home
    if not await exists(cluster, deadline, home):
        return []
    numbers = range(len(cluster.metadata.topic(home).partitions))
    return await map_concurrently(lambda n: ask_coordinator(cluster, request(n), deadline), numbers)


@contextlib.contextmanager
def deletion(gone: type[AegisError]) -> Iterator[None]:
    """A context for a deletion. After a lost reply, the error `gone` counts as success, because the
    first request has deleted the object."""
    try:
        yield
    except OutcomeUnknown as error:
        if not isinstance(error.__cause__, gone):
            raise


async def partition_of_group(cluster: ClusterClient, group: str, deadline: float) -> TopicPartition:
    """The partition that holds the group. Raises `RequestTimeout`."""
    info = await internal_topic(cluster, deadline)
    return TopicPartition(GROUPS_TOPIC, partition_for(group.encode(), len(info.partitions)))


async def positions_of(
    cluster: ClusterClient,
    group: str,
    partitions: Iterable[TopicPartition] | None,
    deadline: float,
    *,
    stable: bool = False,
    noted: bool = False,
) -> dict[TopicPartition, GroupPosition]:
    """The committed offsets of these partitions; partitions: None: of all that have one. The
    coordinator confirms its leadership first, so they are up to date.

    stable: wait for transactions that may still change one of them (KIP-447). Members that start
        reading there need this.
    noted: also return each commit's details, such as its leader epoch and metadata.
    """
    asked = None if partitions is None else tuple(PartitionItem(*p) for p in sorted(partitions))
    request = AskOffsets(group, asked, stable, noted or UNSET)
    reply = await ask_coordinator(cluster, request, deadline)
    return {position.topic_partition: position for position in reply.positions}


async def commit_positions(
    cluster: ClusterClient,
    group: str,
    positions: Mapping[TopicPartition, int],
    logs: Mapping[TopicPartition, LogId],
    deadline: float,
    *,
    member: str = "",
    session: str = "",
    epoch: int = 0,
    number: int = 0,
    producer: Sequence[int] = (),
    note: str = "",
) -> None:
    """Commit offsets as a member or, without a member name, while the group has no members.

    logs: the log of each partition; a topic that was deleted and created again has other logs.
    session, number: identify the member's process and its commit, so a late repeat is recognised.
    producer: id and epoch, to commit as part of that producer's transaction.
    note: is stored with each position.

    Raises `MemberFenced`, `ProducerFenced`, `GroupNotEmpty`, `RequestTimeout`, `OutcomeUnknown`.
    """
    rows = tuple(
        PartitionOffset(*partition, logs[partition], at)
        for partition, at in sorted(positions.items())
    )
    absent = None if note else UNSET
    writer, writer_epoch = producer or (absent, absent)
    request = CommitOffsets(
        group, member, session, epoch, number, rows, writer, writer_epoch, note or UNSET
    )
    await ask_coordinator(cluster, request, deadline)


async def describe_group(cluster: ClusterClient, group: str, deadline: float) -> GroupState:
    """Describe a group. Raises `GroupNotFound`, `RequestTimeout`."""
    missing = GroupNotFound(f"There is no group {group!r}.", group=group)
    return await ask_coordinator(cluster, DescribeGroup(group), deadline, missing=missing)


async def list_groups(cluster: ClusterClient, deadline: float) -> list[ListedGroup]:
    """All groups of the cluster, sorted by name."""
    replies = await ask_all(cluster, ListGroups, deadline)
    return sorted(
        (group for part in replies for group in part.groups), key=lambda group: group.name
    )


async def delete_group(cluster: ClusterClient, group: str, deadline: float) -> None:
    """Delete a group. Raises `GroupNotFound`, `GroupNotEmpty`."""
    with deletion(GroupNotFound):
        await ask_coordinator(cluster, DeleteGroup(group), deadline)
