"""Administration of consumer groups: their members, positions and lag, and how to reset them.

Positions can be reset only while the group has no members, because members continue at their own.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from aegis_cluster.basics import arguments
from aegis_cluster.client.admin.status_snapshot import OffsetBounds
from aegis_cluster.client.connection import coordinators as coordinator
from aegis_cluster.client.fixed_arguments import copies_args, shallow_copy
from aegis_cluster.client.message import Offset, offset_in
from aegis_cluster.client.read.group_description import GroupDescription as GroupDescription
from aegis_cluster.client.read.group_description import MemberDescription as MemberDescription
from aegis_cluster.client.read.lag import group_lag, share_progress
from aegis_cluster.client.read.offsets import offsets_of_topics
from aegis_cluster.client.read.time_lookup import offsets_at
from aegis_cluster.errors import GroupNotEmpty, Misuse, OffsetOutOfRange
from aegis_cluster.ids import NodeId, TopicPartition
from aegis_cluster.wire.messages.groups import AskOffsets

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Timeout
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.message import StartAt
    from aegis_cluster.client.session import Session
    from aegis_cluster.wire.messages.groups import (
        GroupPositions,
        GroupState,
        LeftMember,
        MemberState,
    )
    from aegis_cluster.wire.messages.records import FoundOffsets


@dataclass(frozen=True, slots=True)
class GroupListing:
    """A consumer group in the result of `engine.list_groups()`."""

    name: str
    state: str
    members: int


class ConsumerGroup:
    """A consumer group, made by `engine.group(name)`. Only its methods send requests."""

    def __init__(self, engine: Session, name: str) -> None:
        self._session = engine
        self.name = name

    def __repr__(self) -> str:
        return f"<ConsumerGroup {self.name}>"

    async def describe(self, *, timeout: Timeout = None) -> GroupDescription:
        """The members, their partitions and the committed positions at this moment.

        Raises `GroupNotFound`, `RequestTimeout`.
        """
        cluster = self._session.cluster
        deadline = self._session.deadline(timeout)
        state = await coordinator.describe_group(cluster, self.name, deadline)
        offsets = await coordinator.ask_coordinator(cluster, AskOffsets(self.name, None), deadline)
        return description_of(cluster, self.name, state, offsets)

    async def positions(self, *, timeout: Timeout = None) -> dict[TopicPartition, int]:
        """The committed offset of the group in each partition, which is the next one to read.

        Raises `GroupNotFound`, `RequestTimeout`.
        """
        return dict((await self.describe(timeout=timeout)).positions)

    async def lag(self, *, timeout: Timeout = None) -> dict[TopicPartition, int]:
        """The lag in each partition: the number of stored offsets after the group's position.

        Transaction markers count. Partitions without a committed offset are left out, because
        their lag is unknown. Raises `GroupNotFound`, `RequestTimeout`.
        """
        cluster = self._session.cluster
        deadline = self._session.deadline(timeout)
        group = await self.describe(timeout=timeout)
        # A Kafka share group keeps its progress in queues instead of committed offsets.
        queues = await share_progress(cluster, group, deadline)
        ends = await offsets_of_topics(cluster, group.topics, deadline)
        bounds = {
            topic: [OffsetBounds(at.log_start, at.high_watermark) for at in rows.values()]
            for topic, rows in ends.items()
        }
        lags = group_lag(group, queues, bounds).partitions
        return {p: row.lag for p, row in lags.items() if row.offset >= 0 and row.lag is not None}

    @copies_args(topics=shallow_copy)
    async def reset(
        self,
        to: StartAt,
        topics: str | Sequence[str] | None = None,
        *,
        timeout: Timeout = None,
    ) -> dict[TopicPartition, int]:
        """Set the group's positions while it has no members. Returns the new positions.

        to: `"earliest"`, `"latest"`, `Offset.at(n)` or `Offset.at_time(t)`, in every partition.
        topics: default: all topics in which the group has positions.

        A transaction that is open now can no longer change the positions in these partitions.

        Raises `GroupNotFound`, `GroupNotEmpty`, `TopicNotFound`, and `OffsetOutOfRange` for an
        offset that a partition does not have. After an error, all positions are unchanged.
        """
        to = Offset.of(to)
        if topics is not None and not isinstance(topics, str):
            hint = "give a topic's name or a list of names"
            topics = [arguments.name(name) for name in arguments.iterable(topics, "topics", hint)]
        cluster = self._session.cluster
        deadline = self._session.deadline(timeout)
        description = await self.describe(timeout=timeout)
        if description.members:
            raise GroupNotEmpty(
                f"Group {self.name} has {len(description.members)} members. Stop them first.",
                group=self.name,
                members=len(description.members),
            )
        names = [topics] if isinstance(topics, str) else topics
        wanted = sorted(
            {partition.topic for partition in description.positions}
            if names is None
            else set(names)
        )
        if not wanted:
            raise Misuse(f"Group {self.name} has no positions yet; name the topics to set some.")
        positions: dict[TopicPartition, int] = {}
        for topic in wanted:
            await cluster.refresh_partitions(topic, deadline)
            ends = await offsets_at(cluster, topic, deadline, time_ms=to.time_ms)
            for number, offsets in ends.items():
                partition = TopicPartition(topic, number)
                positions[partition] = resolved(to, partition, offsets)
        logs = cluster.metadata.logs_of(positions)
        await coordinator.commit_positions(cluster, self.name, positions, logs, deadline)
        return positions

    async def delete(self, *, timeout: Timeout = None) -> None:
        """Delete the group and its positions. Raises `GroupNotFound`, `GroupNotEmpty`."""
        deadline = self._session.deadline(timeout)
        await coordinator.delete_group(self._session.cluster, self.name, deadline)


async def list_groups(cluster: ClusterClient, deadline: float) -> list[GroupListing]:
    """All groups, sorted by name."""
    return [
        GroupListing(group.name, _state(group.members, settled=group.settled), group.members)
        for group in await coordinator.list_groups(cluster, deadline)
    ]


def description_of(
    cluster: ClusterClient, name: str, state: GroupState, offsets: GroupPositions
) -> GroupDescription:
    """Describe a group by the replies of its coordinator."""
    committed = sorted({row.topic_partition: row for row in offsets.positions}.items())
    node = cluster.metadata.nodes.get(NodeId(state.coordinator))
    return GroupDescription(
        name,
        _state(len(state.members), settled=state.settled),
        state.epoch,
        node.name if node else f"node {state.coordinator}",
        tuple(_member(member) for member in state.members),
        {partition: position.offset for partition, position in committed},
        None if state.last is None else _left(state.last),
        {partition: position.time_ms for partition, position in committed},
        "consumer" if state.share_topics is None else "share",
        state.share_topics or (),
        state.has_hidden or offsets.has_hidden,
    )


def _state(members: int, *, settled: bool) -> str:
    if not members:
        return "empty"
    return "stable" if settled else "rebalancing"


def resolved(to: Offset, partition: TopicPartition, offsets: FoundOffsets) -> int:
    """The offset of `to` in a partition. Raises `OffsetOutOfRange`."""
    at = offset_in(offsets, to, offsets.last_stable_offset)
    if offsets.log_start <= at <= offsets.high_watermark:
        return at
    raise OffsetOutOfRange(
        f"{partition} has offsets {offsets.log_start} to {offsets.high_watermark}, but not {at}.",
        have=at,
        log_start=offsets.log_start,
        high_watermark=offsets.high_watermark,
    )


def _member(member: MemberState) -> MemberDescription:
    return MemberDescription(
        member_id=member.name,
        client=member.client,
        static=member.static,
        epoch=member.epoch,
        topics=member.topics,
        assigned=tuple(sorted(member.assigned)),
        revoking=tuple(sorted(member.revoking)),
        target=tuple(sorted(member.target)),
        silent_until_ms=member.ms_left,
        connected=member.connected,
        session_timeout_ms=member.timeout_ms,
        unacknowledged=member.unacknowledged,
    )


def _left(member: LeftMember) -> MemberDescription:
    return MemberDescription(
        member.name,
        member.client,
        False,
        0,
        (),
        (),
        (),
        (),
        0,
        False,
        unacknowledged=member.unacknowledged,
    )
