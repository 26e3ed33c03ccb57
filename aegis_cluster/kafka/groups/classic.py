"""Kafka's classic group protocol, as a plain object: the members agree, and their leader assigns.

    Empty ──join──► PreparingRebalance ──all have joined──► CompletingRebalance ──► Stable
                            ▲                          (the leader's SyncGroup)        │
                            └──────── a member joins, leaves, changes or is silent ────┘

The members' data and assignments are bytes that only they understand.

The rule it protects: a generation begins only when each member of the one before has joined again,
is removed, or is static and silent. Nobody gets an assignment of a generation that is over.

The group is stored as one `HostedMember` row for each member, and a `GroupHeader` with the group's
own fields. An offset commit within a transaction is checked less strictly.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from aegis_cluster.kafka.errors import ErrorCode, Refusal
from aegis_cluster.kafka.groups import consumer_format
from aegis_cluster.kafka.groups.protocol import (
    CLASSIC,
    CONSUMER,
    EMPTY,
    STABLE,
    GroupBase,
    MemberBase,
    Sender,
)
from aegis_cluster.kafka.messages.groups import (
    JoinGroupResponse,
    JoinGroupResponseMember,
    SyncGroupResponse,
)
from aegis_cluster.wire.messages.hosted import HostedMember, Summary

if TYPE_CHECKING:
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.kafka.messages.groups import HeartbeatRequest, SyncGroupRequest
    from aegis_cluster.wire.messages.hosted import GroupHeader

PREPARING: Final = "PreparingRebalance"
COMPLETING: Final = "CompletingRebalance"


class ClassicMember(MemberBase, frozen=True):
    """A member of a classic group.

    protocols: its data for each protocol that it speaks, the preferred one first.
    generation: the last one that it belongs to; 0: none yet.
    """

    protocol_type: str
    protocols: dict[str, bytes]
    generation: int = 0
    assignment: bytes = b""


class ClassicGroup(GroupBase[ClassicMember]):
    """A request that has to wait is known by its *ticket*, under which it is answered later."""

    kind = CLASSIC
    member_type = ClassicMember

    def __init__(self, heading: GroupHeader, rows: Iterable[HostedMember], now_ms: int) -> None:
        # One that has never been in a generation may not know its name, and would not come back.
        super().__init__(heading, [row for row in rows if row.epoch], now_ms)
        before = Summary.read(heading.state)
        self._protocol_type = before.protocol_type
        self._protocol = before.protocol
        self._leader = before.leader
        self._phase = before.phase if self.members else EMPTY
        self._waiting: dict[str, object] = {}
        """The tickets of JoinGroup while the group prepares, and then those of SyncGroup."""
        self._phase_ends_ms = now_ms
        self._gathers_until_ms: int | None = None
        """A group that was empty waits for more members until then."""
        if self._phase not in (EMPTY, STABLE):
            self._prepare(now_ms)

    # ---- requests

    def join(
        self,
        ticket: object,
        member: ClassicMember,
        now_ms: int,
        *,
        is_new: bool,
        gather_ms: int = 0,
        can_skip: bool = False,
    ) -> JoinGroupResponse | None:
        """Answer JoinGroup, or return None if it has to wait. Raises `Refusal`.

        is_new: the member's name was just made.
        gather_ms: how long an empty group waits for the next member.
        can_skip: as a leader, it can be asked not to assign (KIP-814).
        """
        known = (
            self._static(member.instance) if is_new else self._member(member.name, member.instance)
        )
        self.check_protocols(member, known)
        if known is None:
            self._check_capacity()
        else:
            kept = {"generation": known.generation, "assignment": known.assignment}
            member = replace(member, instance=known.instance, **kept)
        leader = self._leader
        self._put(member, known, now_ms)
        if known is not None and self._keeps_generation(member, known):
            if known.name == leader != member.name and not can_skip:
                return replace(self._joined(member), leader=leader, members=())
            return replace(
                self._joined(member), skip_assignment=known.name == leader != member.name
            )
        was_empty = self._phase == EMPTY
        if self._phase != PREPARING:
            self._prepare(now_ms)
        if was_empty or (known is None and self._gathers_until_ms is not None):
            self._gathers_until_ms = min(now_ms + gather_ms, self._phase_ends_ms)
        self._wait(member.name, ticket)
        self._complete_join(now_ms)
        return None

    def sync(
        self, ticket: object, request: SyncGroupRequest, now_ms: int
    ) -> SyncGroupResponse | None:
        """Answer SyncGroup, or return None if it has to wait. Raises `Refusal`."""
        member = self._current(request.member_id, request.group_instance_id, request.generation_id)
        is_other = request.protocol_type not in (None, self._protocol_type)
        if is_other or request.protocol_name not in (None, self._protocol):
            raise Refusal(ErrorCode.INCONSISTENT_GROUP_PROTOCOL)
        self._heard(member, now_ms)
        if self._phase == PREPARING:
            raise Refusal(ErrorCode.REBALANCE_IN_PROGRESS)
        if self._phase == STABLE:
            return self._synced(member)
        self._wait(member.name, ticket)
        if member.name == self._leader:
            given = {row.member_id: row.assignment for row in request.assignments}
            for name, other in self.members.items():
                self.members[name] = replace(other, assignment=given.get(name, b""))
            self._phase = STABLE
            for name in list(self._waiting):
                self._answer(name, self._synced(self.members[name]), now_ms)
        return None

    def heartbeat(self, request: HeartbeatRequest, now_ms: int) -> ErrorCode:
        """Answer Heartbeat. Raises `Refusal`."""
        member = self._current(request.member_id, request.group_instance_id, request.generation_id)
        self._heard(member, now_ms)
        return ErrorCode.REBALANCE_IN_PROGRESS if self._phase == PREPARING else ErrorCode.NONE

    def leave(self, name: str, instance: str | None, now_ms: int) -> ErrorCode:
        """Remove a member. An administrator may name a static one by its instance alone."""
        static = None if name else self._static(instance)
        try:
            member = static or self._member(name, instance)
        except Refusal as refusal:
            return refusal.code
        self._remove([member.name], now_ms)
        return ErrorCode.NONE

    def check_commit(
        self,
        sender: Sender,
        partitions: Iterable[TopicPartition],
        now_ms: int,
        *,
        in_transaction: bool,
    ) -> int:
        member = self._current(*sender)
        if self._phase == COMPLETING and not in_transaction:
            raise Refusal(ErrorCode.REBALANCE_IN_PROGRESS)
        if not in_transaction:
            self._heard(member, now_ms)
        return member.generation

    # ---- time

    def tick(self, now_ms: int) -> None:
        is_over = self._phase in (PREPARING, COMPLETING) and self._phase_ends_ms <= now_ms
        late = [
            name
            for name, member in self.members.items()
            if name not in self._waiting
            and (
                self._deadlines[name] <= now_ms
                or (is_over and (member.instance is None or self._phase == COMPLETING))
            )
        ]
        if late:
            self._remove(late, now_ms)
        self._complete_join(now_ms)

    def due_ms(self) -> int | None:
        times = [at_ms for name, at_ms in self._deadlines.items() if name not in self._waiting]
        if self._phase in (PREPARING, COMPLETING):
            times.append(self._gathers_until_ms or self._phase_ends_ms)
        return min(times, default=None)

    # ---- what the coordinator stores

    def summary(self) -> Summary:
        return Summary(CLASSIC, self._phase, self._protocol_type, self._protocol, self._leader)

    def row_of(self, member: ClassicMember) -> HostedMember:
        is_static = member.instance is not None
        state = msgspec.msgpack.encode(member)
        about = member.name, member.generation, member.session_timeout_ms, str(member.client)
        row = HostedMember(*about, is_static, state=state)
        if member.protocol_type == CONSUMER:
            row.topics = consumer_format.topics_in(next(iter(member.protocols.values())))
            row.assigned = row.target = consumer_format.partitions_in(member.assignment)
        return row

    # ---- members

    def _current(self, name: str, instance: str | None, generation: int) -> ClassicMember:
        member = self._member(name, instance)
        if not 0 < generation == member.generation:
            raise Refusal(ErrorCode.ILLEGAL_GENERATION)
        return member

    def check_protocols(self, member: ClassicMember, known: ClassicMember | None) -> None:
        """Raise `Refusal` unless it has a protocol in common with all others."""
        others = [other for other in self.members.values() if other is not known]
        fits = all(other.protocol_type == member.protocol_type for other in others)
        if not (member.protocol_type and fits and _shared([member, *others])):
            raise Refusal(ErrorCode.INCONSISTENT_GROUP_PROTOCOL)

    def _put(self, member: ClassicMember, known: ClassicMember | None, now_ms: int) -> None:
        """Add a member in the place of a known one, which may be its instance's last process."""
        if known is not None and known.name != member.name:
            self._forget(known.name, ErrorCode.FENCED_INSTANCE_ID)
            if self._leader == known.name:
                self._leader = member.name
        self.members[member.name] = member
        self._heard(member, now_ms)

    def _keeps_generation(self, member: ClassicMember, known: ClassicMember) -> bool:
        """Whether a member that joins again can stay in the present generation."""
        if self._phase == PREPARING or member.protocol_type != known.protocol_type:
            return False
        if member.name != known.name:
            # A new process has other data anyway, because it owns nothing.
            is_same = self.row_of(member).topics == self.row_of(known).topics
            return self._phase == STABLE and is_same and self._vote() == self._protocol
        is_same = list(member.protocols.items()) == list(known.protocols.items())
        # A leader joins again when the topics have changed.
        return is_same and (self._phase == COMPLETING or member.name != self._leader)

    def _remove(self, names: list[str], now_ms: int) -> None:
        for name in names:
            self._forget(name, ErrorCode.UNKNOWN_MEMBER_ID)
        if not self.members:
            self.epoch += 1
            self._phase = EMPTY
            self._protocol = ""
            self._leader = ""
            self._gathers_until_ms = None
        elif self._phase != PREPARING:
            self._prepare(now_ms)
        self._complete_join(now_ms)

    def _forget(self, name: str, code: ErrorCode) -> None:
        del self.members[name], self._deadlines[name]
        if name in self._waiting:
            self.answers.append((self._waiting.pop(name), Refusal(code)))

    # ---- a rebalance

    def _prepare(self, now_ms: int) -> None:
        for name in list(self._waiting):
            self._answer(name, Refusal(ErrorCode.REBALANCE_IN_PROGRESS), now_ms)
        self._begin(PREPARING, now_ms)

    def _begin(self, phase: str, now_ms: int) -> None:
        members = list(self.members.values())
        self._protocol_type = members[0].protocol_type
        self._phase = phase
        self._phase_ends_ms = now_ms + max(member.rebalance_timeout_ms for member in members)

    def _complete_join(self, now_ms: int) -> None:
        """Begin the next generation, if nobody has to be waited for."""
        if self._phase != PREPARING or now_ms < (self._gathers_until_ms or now_ms):
            return
        self._gathers_until_ms = None
        absent = [member for name, member in self.members.items() if name not in self._waiting]
        if absent and (
            now_ms < self._phase_ends_ms or any(gone.instance is None for gone in absent)
        ):
            return
        if not self._waiting:
            self._begin(PREPARING, now_ms)  # only static members are left, and none can lead
            return
        self.epoch += 1
        self._protocol = self._vote()
        if self._leader not in self._waiting:
            self._leader = next(iter(self._waiting))
        for name, member in self.members.items():
            self.members[name] = replace(member, generation=self.epoch)
        self._begin(COMPLETING, now_ms)
        for name in list(self._waiting):
            self._answer(name, self._joined(self.members[name]), now_ms)

    def _vote(self) -> str:
        """Return the protocol that most members prefer, among those that all of them speak."""
        members = list(self.members.values())
        shared = _shared(members)
        votes = Counter(
            next(name for name in voter.protocols if name in shared) for voter in members
        )
        return max(sorted(votes), key=votes.__getitem__)

    # ---- answers

    def _wait(self, name: str, ticket: object) -> None:
        if name in self._waiting:  # its client has given up on that request
            self.answers.append((self._waiting[name], Refusal(ErrorCode.REBALANCE_IN_PROGRESS)))
        self._waiting[name] = ticket

    def _answer(self, name: str, answer: object, now_ms: int) -> None:
        self.answers.append((self._waiting.pop(name), answer))
        self._heard(self.members[name], now_ms)

    def _joined(self, member: ClassicMember) -> JoinGroupResponse:
        listed_members = self.members.values() if member.name == self._leader else ()
        return JoinGroupResponse(
            generation_id=self.epoch,
            protocol_type=self._protocol_type,
            protocol_name=self._protocol,
            leader=self._leader,
            member_id=member.name,
            members=[
                JoinGroupResponseMember(other.name, other.instance, other.protocols[self._protocol])
                for other in listed_members
            ],
        )

    def _synced(self, member: ClassicMember) -> SyncGroupResponse:
        return SyncGroupResponse(
            protocol_type=self._protocol_type,
            protocol_name=self._protocol,
            assignment=member.assignment,
        )


def _shared(members: list[ClassicMember]) -> set[str]:
    """Return the protocols that all of these members speak."""
    return set(members[0].protocols).intersection(*(member.protocols for member in members))
