"""Handles requests about consumer groups, which `wire.messages.groups` declares.

Every answer about a group's state depends on a committed frame or a confirmed leadership (read
index)."""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import TYPE_CHECKING, Final, cast

from msgspec import DecodeError

from aegis_cluster.basics.changes import ChangeCursor
from aegis_cluster.basics.topic_roles import is_internal_topic
from aegis_cluster.broker.command_log import Coordinators
from aegis_cluster.broker.groups.commands import NO_OFFSET_METADATA, Configure
from aegis_cluster.broker.groups.coordinator import GroupCoordinator
from aegis_cluster.broker.groups.decisions import SubscribedTopic, Topics
from aegis_cluster.broker.groups.log_readers import readers_of
from aegis_cluster.broker.groups.readers import without_reader
from aegis_cluster.broker.groups.report_requests import ReportRequests
from aegis_cluster.errors import ConfigError, GroupNotFound, NotReady
from aegis_cluster.ids import GROUPS_TOPIC, LogId, TopicPartition
from aegis_cluster.limits import GROUP_CONFIGS_MAX
from aegis_cluster.security.acl.model import Kind, Operation, Permission
from aegis_cluster.wire.messages import groups as messages
from aegis_cluster.wire.messages import hosted
from aegis_cluster.wire.messages.base import EmptyReply
from aegis_cluster.wire.messages.erasure import AskReaders
from aegis_cluster.wire.messages.groups import FROM_BEGINNING, NO_POSITION
from aegis_cluster.wire.protocol import buffer_at

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.groups.positions import CommittedOffset
    from aegis_cluster.broker.groups.table import GroupStateMachine, StoredGroup
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.security.acl.model import Caller

DESCRIBED_ROWS: Final = 4_000
"""The members and offsets after which a reply about many groups ends, so that it delays no other
request for long."""


class GroupRequests(Coordinators[GroupCoordinator]):
    """Handles the consumer-group requests of one shard."""

    def __init__(self, env: Environment) -> None:
        super().__init__(env, GROUPS_TOPIC)
        self._topics = Topics({}, LogId(0), self._may_read)
        self._acl_version = 0
        self._follower = ChangeCursor()  # a cursor in the metadata's list of changes
        ReportRequests(env, self)
        env.registry.register(
            handlers={
                messages.GroupHeartbeat: self.delegating_handler(GroupCoordinator.beat),
                messages.LeaveGroup: self.delegating_handler(GroupCoordinator.leave),
                messages.CommitOffsets: self.delegating_handler(GroupCoordinator.commit),
                messages.DeleteGroup: self.delegating_handler(GroupCoordinator.delete),
                messages.AskOffsets: self.read_handler(self._offsets),
                messages.DescribeGroup: self.read_handler(self._describe),
                messages.DescribeGroups: self._describe_many,
                messages.ListGroups: self.read_handler(self._list),
                hosted.AskMembers: self.read_handler(self._members),
                hosted.StoreMembers: self._keep_members,
                hosted.AskConfigs: self.read_handler(_configs),
                hosted.ChangeConfigs: self._configure,
                hosted.CommitHosted: self.delegating_handler(GroupCoordinator.commit_hosted),
            },
            peer_handlers={AskReaders: self.read_handler(readers_of)},
            follow=self._expire,
            on_metadata=self.metadata_changed,
        )

    def metadata_changed(self) -> None:
        """Pass on changes of topics to the coordinators."""
        table = self._env.metadata
        topics = self._topics
        names = self._follower.take(table.changed_topics)
        has_lost = False
        for name in sorted({*topics.known, *table.topics}) if names is None else names:
            info = None if is_internal_topic(name) else table.topics.get(name)
            topic = None if info is None else SubscribedTopic(info.identity, len(info.partitions))
            has_lost |= topics.known.get(name, topic) != topic
            topics.put(name, topic)
        topics.next_log = table.next_log_id
        if table.acls.version != self._acl_version:
            self._acl_version = table.acls.version
            names = None
        for coordinator in self:
            if has_lost:
                coordinator.forgetting.request_round()  # drops the offsets of deleted topics
            if coordinator.is_current:
                coordinator.topics_are(topics, None if names is None else set(names))

    def _may_read(self, reader: Caller, topic: str) -> bool:
        return self._env.authorizer.permits(reader, Permission(Operation.READ, Kind.TOPIC, topic))

    def _expire(self) -> None:
        for coordinator in self:
            coordinator.forgetting.tick(self._env.now_ms, self._is_gone)
        if self._env.context.group_retention_ms:
            for coordinator in self:
                coordinator.expiry.tick(self._env.now_ms, self._has_state)

    def _has_state(self, group: str) -> bool:
        """Whether it is the group of a stateful stream processor, which needs its offsets."""
        of_group = (name for name in self._env.metadata.topics if name.startswith(f"{group}."))
        return any(".changelog" in name for name in of_group)

    def make(self, partition: Partition, clients_are_gone: bool) -> GroupCoordinator:
        coordinator = GroupCoordinator(
            partition,
            now_ms=self._env.now_ms,
            members_are_dead=clients_are_gone,
            retention_ms=self._env.context.group_retention_ms,
        )
        coordinator.topics_are(self._topics)
        return coordinator

    @property
    def _node(self) -> int:
        return self._env.context.me.node

    # ---- hosted members

    def _keep_members(self, exchange: Exchange, request: hosted.StoreMembers) -> None:
        coordinator = self.of(request)
        if request.is_packed is True:
            request.change = hosted.MembersChange.unpacked(buffer_at(exchange.parts, 0, "change"))
        coordinator.keep_members(exchange, request, self._node)

    def _configure(self, exchange: Exchange, request: hosted.ChangeConfigs) -> None:
        coordinator = self.of(request)
        group = request.group
        added = (name for name, value in request.changes.items() if value is not None)
        if (
            len({*coordinator.state_machine.table.configs.get(group, ()), *added})
            > GROUP_CONFIGS_MAX
        ):
            raise ConfigError(
                "Cannot add the config: the group has reached its limit of"
                f" {GROUP_CONFIGS_MAX}. Delete one first."
            )
        index = coordinator.append(group, [Configure(group, request.changes)])
        coordinator.reply_on_commit(index, exchange, EmptyReply())

    def _members(
        self, coordinator: GroupCoordinator, request: hosted.AskMembers
    ) -> hosted.MembersState:
        table = coordinator.state_machine.table
        group = table.get(request.group)
        host, revision, heading, members = group.hosted
        return hosted.MembersState(
            coordinator=self._node,
            exists=request.group in table.groups,
            native_members=len(group.members),
            host=host,
            revision=revision,
            heading=heading,
            members=tuple(members.values()),
        )

    # ---- offsets

    def _offsets(
        self, coordinator: GroupCoordinator, request: messages.AskOffsets
    ) -> messages.CommittedPositions:
        group = request.group
        table = coordinator.state_machine.table
        named = request.partitions
        asked = None if named is None else [row.topic_partition for row in named]
        checks_pending = request.stable and table.pending
        in_transaction = table.pending_partitions(group) if checks_pending else frozenset()
        if asked is not None:
            in_transaction = in_transaction.intersection(asked)
        if in_transaction:
            where = "a partition" if asked is None else min(in_transaction)  # others may be hidden
            raise NotReady(
                f"A transaction may still change the offset of group {group} in {where}. It ends"
                " by its timeout at last."
            )
        rows = self._positions(coordinator.state_machine, group, asked)
        if request.noted is True:
            committed = table.positions(group)
            pending = table.pending_partitions(group)
            rows = [_with_details(row, committed, pending) for row in rows]
        return messages.CommittedPositions(positions=rows)

    def _positions(
        self, state_machine: GroupStateMachine, group: str, asked: list[TopicPartition] | None
    ) -> list[messages.BriefPosition]:
        committed = state_machine.table.positions(group)
        state = state_machine.table.groups.get(group)
        rows = []
        for partition in sorted(committed) if asked is None else asked:
            offset, time_ms = self._position_in(committed, state, partition)
            if asked is not None or offset >= 0:
                rows.append(
                    messages.BriefPosition(
                        topic=partition.topic,
                        partition=partition.partition,
                        offset=offset,
                        time_ms=time_ms,
                    )
                )
        return rows

    def _position_in(
        self,
        committed: Mapping[TopicPartition, CommittedOffset],
        group: StoredGroup | None,
        partition: TopicPartition,
    ) -> tuple[int, int]:
        known = committed.get(partition)
        if group is None:
            return NO_POSITION, 0
        # The offset belongs to a deleted topic of the same name.
        is_old = known is not None and group.has_left(partition, known.log)
        if known is not None and not is_old and not self._is_gone(known.log):
            return known.offset, known.time_ms
        return (FROM_BEGINNING if group.is_added_later(partition) else NO_POSITION), 0

    def _is_gone(self, log: LogId) -> bool:
        """Whether the log's topic was deleted.

        A log that this node does not know yet may be new, because its metadata may lag.
        """
        table = self._env.metadata
        return log < table.next_log_id and table.partition_of(log) is None

    # ---- queries

    def _describe(
        self, coordinator: GroupCoordinator, request: messages.DescribeGroup
    ) -> messages.GroupState:
        group = coordinator.state_machine.table.groups.get(request.group)
        if group is None:
            raise GroupNotFound(f"There is no group {request.group!r}.", group=request.group)
        members = tuple(self._member(coordinator, group, name) for name in sorted(group.members))
        epoch = group.epoch
        last = coordinator.sessions.last.get(request.group, ())
        if group.hosted.members:
            left_ms = max(0, coordinator.sessions.hosts.get(group.name, 0) - self._env.now_ms)
            members = tuple(
                _hosted_member(row, left_ms) for _, row in sorted(group.hosted.members.items())
            )
            epoch = group.hosted.heading.epoch
        return messages.GroupState(
            epoch=epoch,
            settled=group.is_settled,
            coordinator=self._node,
            members=members,
            last_fields=tuple(last),
            share_topics=_share_topics(group),
        )

    def _describe_many(self, exchange: Exchange, request: messages.DescribeGroups) -> None:
        coordinator = self.of(request)
        caller = exchange.client.caller

        def answer() -> messages.DescribedGroups:
            described: list[messages.DescribedGroup] = []
            rows = 0
            for count, name in enumerate(request.groups):
                if rows >= DESCRIBED_ROWS:
                    return messages.DescribedGroups(groups=tuple(described), answered=count)
                is_seen = self._env.authorizer.sees(caller, Kind.GROUP, name)
                if is_seen and name in coordinator.state_machine.table.groups:
                    state = self._describe(coordinator, messages.DescribeGroup(name))
                    positions = self._positions(coordinator.state_machine, name, None)
                    brief = messages.CommittedPositions(positions=positions)
                    offsets = cast("messages.GroupPositions", brief)  # readers add the defaults
                    described.append(
                        messages.DescribedGroup(name=name, state=state, offsets=offsets)
                    )
                    rows += len(state.members) + len(positions)
            return messages.DescribedGroups(groups=tuple(described), answered=len(request.groups))

        coordinator.read(exchange, answer)

    def _list(self, coordinator: GroupCoordinator, _: messages.ListGroups) -> messages.ListedGroups:
        rows = [
            messages.ListedGroup(
                name=name,
                members=group.size,
                settled=group.is_settled,
                hosted=b"" if group.members else group.hosted.heading.state,
            )
            for name, group in sorted(coordinator.state_machine.table.groups.items())
        ]
        return messages.ListedGroups(groups=tuple(rows), coordinator=self._node)

    def _member(
        self, coordinator: GroupCoordinator, group: StoredGroup, name: str
    ) -> messages.MemberState:
        member = group.members[name]
        session = coordinator.sessions.get(group.name, name)
        left_ms = 0 if session is None else max(0, session.deadline_ms - self._env.now_ms)
        return messages.MemberState(
            name=name,
            client=member.client,
            static=member.static,
            epoch=member.epoch,
            topics=without_reader(member.topics),
            assigned_by_topic=messages.numbers_by_topic(member.assigned),
            revoking_by_topic=messages.numbers_by_topic(member.revoking),
            target_by_topic=messages.numbers_by_topic(group.target.get(name, frozenset())),
            ms_left=left_ms,
            connected=session is not None and session.connected,
            timeout_ms=member.session_timeout_ms,
            unacknowledged=0 if session is None else session.unacknowledged,
        )


def _with_details(
    row: messages.BriefPosition,
    committed: Mapping[TopicPartition, CommittedOffset],
    pending: Container[TopicPartition],
) -> messages.GroupPosition:
    partition = row.topic_partition
    commit = committed[partition] if row.offset >= 0 else None
    leader_epoch, note = NO_OFFSET_METADATA if commit is None else commit.note
    return messages.GroupPosition(
        topic=row.topic,
        partition=row.partition,
        offset=row.offset,
        time_ms=row.time_ms,
        leader_epoch=leader_epoch,
        note=note,
        is_pending=partition in pending,
        is_reset=commit is not None and not commit.session,
    )


def _share_topics(group: StoredGroup) -> tuple[str, ...] | None:
    try:
        summary = hosted.ShareSummary.read(group.hosted.heading.state)
    except DecodeError, ValueError, RecursionError:  # the coordinator stores any state
        return None
    return summary.topics if summary.kind == "share" and not group.members else None


def _configs(coordinator: GroupCoordinator, request: hosted.AskConfigs) -> hosted.Configs:
    return hosted.Configs(configs=coordinator.state_machine.table.configs.get(request.group, {}))


def _hosted_member(member: hosted.HostedMember, left_ms: int) -> messages.MemberState:
    """Describe a hosted member. Only its gateway knows when it was last heard."""
    left_ms = min(left_ms, member.timeout_ms)
    return messages.MemberState(
        name=member.name,
        client=member.client,
        static=member.static,
        epoch=member.epoch,
        topics=member.topics,
        assigned_by_topic=member.assigned,
        revoking_by_topic=member.revoking,
        target_by_topic=member.target,
        ms_left=left_ms,
        connected=True,
        timeout_ms=member.timeout_ms,
    )
