"""Coordinates the groups of one partition of `__groups` while this shard leads it.

It appends what `decisions` returns, and answers once that is committed.

Hosted members are Kafka clients. A gateway, their host, runs their group protocol and stores the
result here.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.broker.command_log import SpeculativeCoordinator
from aegis_cluster.broker.groups import decisions, hosted
from aegis_cluster.broker.groups.commands import (
    AddPendingOffsets,
    ChangeMembers,
    CommitOffsets,
    DropGroup,
    OffsetMetadata,
    OffsetToCommit,
)
from aegis_cluster.broker.groups.decisions import SeenState, Topics
from aegis_cluster.broker.groups.expiry import Expiry
from aegis_cluster.broker.groups.forgetting import DeletedTopicCleaner
from aegis_cluster.broker.groups.reports import Reports
from aegis_cluster.broker.groups.sessions import MemberSession, Sessions, deadline_of
from aegis_cluster.broker.groups.table import GroupStateMachine
from aegis_cluster.errors import GroupNotEmpty, GroupNotFound, NotReady, PeerViolation, Refused
from aegis_cluster.ids import LogId, ProducerId, RecordOffset
from aegis_cluster.limits import REBALANCE_TIMEOUT_MS
from aegis_cluster.wire.messages import groups as messages
from aegis_cluster.wire.messages.base import EmptyReply
from aegis_cluster.wire.messages.groups import numbers_by_topic, partitions_from
from aegis_cluster.wire.messages.hosted import MEMBERS_COMPRESSION, KeptMembers

if TYPE_CHECKING:
    from aegis_cluster.broker.groups.commands import GroupMember
    from aegis_cluster.broker.groups.decisions import GroupDecision
    from aegis_cluster.broker.groups.table import StoredGroup
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.ids import LogIndex
    from aegis_cluster.wire.messages.hosted import CommitHosted, StoreMembers

EXPIRE_EVERY_MS: Final = 100
WAIT_SHARE: Final = 3
"""A heartbeat waits for changes for at most the session timeout divided by this."""


class GroupCoordinator(SpeculativeCoordinator[GroupStateMachine]):
    """The groups of one partition, for one term of its leadership.

    members_are_dead: the processes of all members in the log have ended.
    retention_ms: unused groups are deleted after this time; None keeps them.
    """

    def __init__(
        self,
        partition: Partition,
        *,
        now_ms: int,
        members_are_dead: bool = False,
        retention_ms: int | None = None,
    ) -> None:
        super().__init__(partition, partition.state.of(GroupStateMachine), now_ms)
        self._expire_at_ms = now_ms
        self.sessions = Sessions()
        self.reports = Reports(
            self.state_machine.table.reports, partition.time, clients_are_gone=members_are_dead
        )
        self.forgetting = DeletedTopicCleaner(self)
        self.expiry = Expiry(self, self.sessions, self.reports, retention_ms)
        self._topics = Topics({}, LogId(0))
        groups = self.state_machine.table.groups
        for name in sorted(name for name, group in groups.items() if group.size):
            for _, member in sorted(groups[name].members.items()):
                self.sessions.begin(name, member, now_ms, is_dead=members_are_dead)
            self._host_is_alive(name)

    # ---- requests

    def beat(self, exchange: Exchange, beat: messages.GroupHeartbeat) -> None:
        """Handle a heartbeat. It is answered once the member's state has changed, or after half of
        its time.

        Refused with `MemberFenced`, `MemberInUse`, `NotReady`, `Throttled`. Raises `NotLeader`.
        """
        now_ms = self._now_ms
        beat.topics = tuple(sorted(set(beat.topics)))
        seen = SeenState(beat.version, partitions_from(beat.owned))
        try:
            decision = decisions.beat(
                self.state_machine.get(beat.group),
                beat,
                self._topics,
                self._is_alive(beat.group),
                {**self.sessions.waiting(beat.group), beat.member: seen},
            )
        except Refused as refusal:
            self.refuse(beat.group, exchange, refusal)
            return
        self._apply_decision(decision)
        before = self.sessions.get(beat.group, beat.member)
        session = MemberSession(
            beat.session,
            beat.session_timeout_ms,
            deadline_of(now_ms, beat.session_timeout_ms),
            seen=seen,
            origin=exchange.client.key,
            exchange=exchange,
            wait_ms=now_ms + min(exchange.wait_ms // 2, beat.session_timeout_ms // WAIT_SHARE),
            static=beat.static,
            client=beat.client,
            unacknowledged=beat.unacknowledged,
        )
        if before is not None:
            # Heartbeats must not extend the time for giving up partitions.
            session.revoking_since_ms = before.revoking_since_ms
            if before.exchange is not None:
                before.exchange.refuse(NotReady("A newer heartbeat has taken this one's place."))
        self.sessions.put(beat.group, beat.member, session)
        self._answer_changed(beat.group)

    def leave(self, exchange: Exchange, request: messages.LeaveGroup) -> None:
        """Remove a member, or end the session of a static member, whose name is then free at once.

        Raises `NotLeader`, `Throttled`.
        """
        group = request.group
        name = request.member
        member = self.state_machine.get(group).members.get(name)
        if member is None or member.session != request.session:
            self.answer(group, exchange, EmptyReply())
            return
        known = self.sessions.get(group, name)
        if known is not None:
            known.unacknowledged = request.unacknowledged
        if member.static:
            if known is not None:
                known.connected = False
        else:
            self._remove(group, [name])
        self.answer(group, exchange, EmptyReply())

    def commit(self, exchange: Exchange, request: messages.CommitOffsets) -> None:
        """Commit offsets of a member at once or with a transaction.

        Without a member, the request comes from an administrator, and the group must have none. The
        member names the logs, which may be too new for this node.
        Refused with `MemberFenced`, `GroupNotEmpty`, `ProducerFenced`. Raises `NotLeader`.
        """
        positions = tuple(OffsetToCommit(*row) for row in request.positions)
        notes = (OffsetMetadata(-1, request.note),) * len(positions) if request.note else ()
        command = CommitOffsets(request.group, request.session, request.number, positions, notes)
        self._commit(exchange, _in_transaction(request, command), partial(_check_commit, request))

    def commit_hosted(self, exchange: Exchange, request: CommitHosted) -> None:
        """Commit offsets for a gateway's client; see `commit`."""
        rows = request.positions
        positions = tuple(
            OffsetToCommit(*row.topic_partition, row.log, RecordOffset(row.offset)) for row in rows
        )
        notes = tuple(OffsetMetadata(row.leader_epoch, row.note) for row in rows)
        session = request.host if request.member else ""
        command = CommitOffsets(request.group, session, request.number, positions, notes)
        check = partial(_check_hosted, request)
        self._commit(exchange, _in_transaction(request, command), check, request.serial)

    def _commit(
        self,
        exchange: Exchange,
        command: CommitOffsets | AddPendingOffsets,
        check: Callable[[StoredGroup], None],
        serial: int = 0,
    ) -> None:
        if isinstance(command, AddPendingOffsets):
            what = f"group {command.group}"
            if not self.accepts(exchange, command.producer, command.epoch, what, serial):
                return
        try:
            check(self.state_machine.get(command.group))
        except Refused as refusal:
            self.refuse(command.group, exchange, refusal)
            return
        self.reply_on_commit(self.append(command.group, [command]), exchange, EmptyReply())

    def delete(self, exchange: Exchange, request: messages.DeleteGroup) -> None:
        """Delete a group without members. Refused with `GroupNotEmpty`. Raises `GroupNotFound`."""
        group = request.group
        state = self.state_machine.get(group)
        if group not in self.state_machine.table.groups and not self.state_machine.index_of(group):
            raise GroupNotFound(f"There is no group {group!r}.", group=group)
        if state.size:
            self.refuse(group, exchange, _not_empty(group, state.size))
            return
        self.sessions.last.pop(group, None)
        if reports := self.reports.forget_group(group):
            self.write(reports)
        self.reply_on_commit(self.append(group, [DropGroup(group)]), exchange, EmptyReply())

    def keep_members(self, exchange: Exchange, request: StoreMembers, node: int) -> None:
        """Store a gateway's change of members, or confirm that the gateway is still their host.

        node: this one. Refused with `MemberFenced`, `GroupNotEmpty`.

        Raises `NotLeader`.
        """
        name = request.group
        group = self.state_machine.get(request.group)
        try:
            if group.members:
                raise _not_empty(name, group.size)
            change = hosted.change_to_store(group.hosted, request)
        except Refused as refusal:
            self.refuse(name, exchange, refusal)
            return
        if change is not None:
            compression = MEMBERS_COMPRESSION if request.is_packed is True else "none"
            self.append(name, [ChangeMembers(name, request.host, change)], compression)
        self._host_is_alive(name)
        if request.change is None:
            self.read(exchange, lambda: KeptMembers(coordinator=node))
        else:
            self.answer(name, exchange, KeptMembers(coordinator=node), is_proposer=True)

    # ---- events

    def topics_are(self, topics: Topics, changed: Collection[str] | None = None) -> None:
        """Update the assignments of groups whose topics were created, deleted or changed.

        changed: their names; None: any may have.
        """
        self._topics = topics
        if changed is not None and not changed:
            return
        for name in [
            name
            for name in self.sessions.groups()
            if changed is None or decisions.follows(self.state_machine.get(name), changed)
        ]:
            waiting = self.sessions.waiting(name)
            decision = decisions.topics_changed(self.state_machine.get(name), topics, waiting)
            with suppress(Refused):  # the group's next heartbeat decides again
                self._apply_decision(decision)
                self._answer_changed(name)

    def client_gone(self, origin: object, *, was_silent: bool) -> None:
        self.sessions.gone(origin, self._now_ms, was_silent=was_silent)
        if not was_silent:
            self.reports.client_gone(origin)

    def tick(self, now_ms: int) -> None:
        """End expired sessions, and answer heartbeats that have waited long enough."""
        self._now_ms = now_ms
        if now_ms < self._expire_at_ms:
            return
        self.sessions.allow_for_stall(now_ms, EXPIRE_EVERY_MS * 2)
        self._expire_at_ms = now_ms + EXPIRE_EVERY_MS
        dead: dict[str, list[str]] = {}
        for group, name, session in self.sessions:
            if session.exchange is not None and session.wait_ms <= now_ms:
                self._reply_state(group, name, session)
            if session.deadline_ms <= now_ms or self._revokes_too_slowly(group, name, session):
                dead.setdefault(group, []).append(name)
        for group, names in dead.items():
            with suppress(Refused):  # a later tick decides again
                self._remove(group, names)
        for group in [group for group, at_ms in self.sessions.hosts.items() if at_ms <= now_ms]:
            with suppress(Refused):
                self.append(
                    group, [ChangeMembers(group, "", self.state_machine.get(group).hosted.expiry())]
                )
                del self.sessions.hosts[group]

    def close(self) -> None:
        """Refer all waiting members to the next coordinator, because leadership is lost."""
        for _, _, session in self.sessions:
            if session.exchange is not None:
                session.exchange.refuse(self.partition.not_leader())

    def append(self, name: str, commands: Sequence[Any], compression: str = "none") -> LogIndex:
        index = super().append(name, commands, compression)
        for timer in (self.expiry, self.forgetting):
            if isinstance(commands[-1], DropGroup):
                timer.deleted(name)
            else:
                timer.changed(name, self._now_ms)
        return index

    # ---- internals

    def _host_is_alive(self, group: str) -> None:
        """Keep hosted members for as long as one of them may believe that it is a member."""
        stored = self.state_machine.get(group).hosted
        if stored.members:
            self.sessions.hosts[group] = self._now_ms + stored.timeout_ms
        else:
            self.sessions.hosts.pop(group, None)

    def _is_alive(self, group: str) -> Callable[[GroupMember], bool]:
        return lambda member: self.sessions.is_alive(group, member.name, self._now_ms)

    def _revokes_too_slowly(self, group: str, name: str, session: MemberSession) -> bool:
        """Whether a member has taken too long to give up partitions."""
        member = self.state_machine.get(group).members.get(name)
        if member is None or not member.revoking:
            session.revoking_since_ms = None
            return False
        if session.revoking_since_ms is None:
            session.revoking_since_ms = self._now_ms
        return self._now_ms - session.revoking_since_ms >= REBALANCE_TIMEOUT_MS

    def _remove(self, group: str, names: list[str]) -> None:
        """Remove members. Raises `NotLeader` or `Throttled` if nothing was changed."""
        waiting = self.sessions.waiting(group)
        self._apply_decision(
            decisions.leave(self.state_machine.get(group), names, self._topics, waiting)
        )
        for name in names:
            session = self.sessions.drop(group, name)
            if session is not None and session.exchange is not None:
                self.refuse(group, session.exchange, decisions.fenced(group, name))
        self._answer_changed(group)

    def _apply_decision(self, decision: GroupDecision) -> None:
        if decision.commands:
            self.append(decision.group.name, decision.commands)

    def _answer_changed(self, group: str) -> None:
        """Answer the waiting members that have not seen their current state."""
        members = self.state_machine.get(group).members
        for name, session in self.sessions.of(group).items():
            if session.exchange is None or session.seen is None:
                continue
            member = members.get(name)
            if member is None or member.version != session.seen.version:
                self._reply_state(group, name, session)

    def _reply_state(self, group: str, name: str, session: MemberSession) -> None:
        exchange = session.exchange
        session.exchange = None
        state = self.state_machine.get(group)
        member = state.members.get(name)
        if exchange is None:
            return
        if member is None:
            self.refuse(group, exchange, decisions.fenced(group, name))
            return
        assigned = numbers_by_topic(member.assigned)
        logs = {topic: state.logs[topic] for topic in assigned if topic in state.logs}
        self.answer(
            group,
            exchange,
            messages.Assignment(
                epoch=member.epoch, version=member.version, assigned=assigned, logs=logs
            ),
        )


def _check_commit(request: messages.CommitOffsets, group: StoredGroup) -> None:
    if request.member:
        decisions.check_commit(group, request)
    elif group.size:
        raise _not_empty(group.name, group.size)


def _check_hosted(request: CommitHosted, group: StoredGroup) -> None:
    # Before KIP-447, a transaction names no member. Its producer's epoch is its only fence.
    is_anonymous = isinstance(request.producer_id, int) and not group.members
    if request.host:
        hosted.check_commit(group.hosted, request)
    elif group.size and not is_anonymous:
        raise _not_empty(group.name, group.size)


def _in_transaction(
    request: messages.CommitOffsets | CommitHosted, command: CommitOffsets
) -> CommitOffsets | AddPendingOffsets:
    """Return the command as a part of the request's transaction, if there is one."""
    if not isinstance(request.producer_id, int):
        return command
    if not isinstance(request.producer_epoch, int):
        raise PeerViolation("Cannot commit offsets without a producer epoch.")
    about = command.group, command.session, command.number
    producer = ProducerId(request.producer_id), request.producer_epoch
    return AddPendingOffsets(*about, *producer, command.positions, command.notes)


def _not_empty(group: str, members: int) -> GroupNotEmpty:
    return GroupNotEmpty(
        f"Group {group} has {members} members, and only those may move its positions. Stop them"
        " first.",
        group=group,
        members=members,
    )
