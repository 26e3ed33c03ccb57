"""Conversations about groups, in the classic protocol and in that of KIP-848."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.kafka import codec
from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages import groups
from aegis_cluster.kafka.messages.transactions import AddOffsetsToTxnRequest, EndTxnRequest
from aegis_cluster.limits import KAFKA_OFFSET_NOTE_BYTES_MAX, SESSION_TIMEOUT_MS_MIN
from chaos.gateways.kafka.requests.conversation import (
    MISSING,
    PARTITIONS,
    Conversation,
    codes_in,
    expect,
)
from chaos.gateways.kafka.requests.transactions import LONG_MS, begin

if TYPE_CHECKING:
    from chaos.gateways.kafka.requests.conversation import PipelinedConnection

REBALANCE: Final = ErrorCode.REBALANCE_IN_PROGRESS
UNKNOWN: Final = ErrorCode.UNKNOWN_MEMBER_ID
TOO_OLD: Final = ErrorCode.ILLEGAL_GENERATION
SILENCE_S: Final = 0.2


@dataclass(slots=True)
class Member:
    """mark: tells its data and its assignments from those of others."""

    line: PipelinedConnection
    mark: bytes
    name: str = ""
    epoch: int = 0
    instance: str | None = None
    session_ms: int = LONG_MS


class ClassicMembers(Conversation):
    """Generations follow each other, and only a member of the present one counts."""

    async def run(self) -> None:
        self._host = await self.coordinator()
        first, second = [Member(await self.dial(self._host), mark) for mark in (b"1", b"2")]
        await self._alone(first)
        await self._rebalance(first, second)
        await self._with_another_gateway(first, second)
        await self._outdated(first)
        await second.line.ask("a member leaves", self._leave(second))
        await second.line.ask("a heartbeat after leaving", self._heartbeat(second), UNKNOWN)
        await first.line.ask(
            "a heartbeat after another has left", self._heartbeat(first), REBALANCE
        )
        await first.line.ask("the last member leaves", self._leave(first))
        await self._static(Member(first.line, b"3", instance="one"))
        await self._without_members(first.line)

    def _data(self, member: Member) -> bytes:
        subscription = groups.ConsumerProtocolSubscription([self.name], member.mark)
        return b"".join((bytes(2), *codec.encode(subscription, 0).chunks()))

    def _join(self, member: Member, protocol: str = "range") -> groups.JoinGroupRequest:
        protocols = [groups.JoinGroupRequestProtocol(protocol, self._data(member))]
        return groups.JoinGroupRequest(
            self.name,
            member.session_ms,
            LONG_MS,
            member.name,
            member.instance,
            "consumer",
            protocols,
        )

    def _sync(self, member: Member, *everybody: Member) -> groups.SyncGroupRequest:
        given = [groups.SyncGroupRequestAssignment(each.name, each.mark) for each in everybody]
        who = member.epoch, member.name, member.instance
        return groups.SyncGroupRequest(self.name, *who, assignments=given)

    def _heartbeat(self, member: Member) -> groups.HeartbeatRequest:
        return groups.HeartbeatRequest(self.name, member.epoch, member.name, member.instance)

    def _leave(self, member: Member) -> groups.LeaveGroupRequest:
        return groups.LeaveGroupRequest(self.name, members=[groups.MemberIdentity(member.name)])

    async def _begin_to_join(self, member: Member) -> None:
        if not member.name and member.instance is None:
            code = ErrorCode.MEMBER_ID_REQUIRED
            member.name = (await member.line.ask("a name", self._join(member), code)).member_id
        member.line.send(self._join(member))

    async def _joined(self, member: Member) -> Any:
        response = await member.line.receive("a member joins")
        member.name, member.epoch = response.member_id, response.generation_id
        return response

    async def _lead_alone(self, member: Member) -> None:
        await self._begin_to_join(member)
        expect("the leader", (await self._joined(member)).leader, member.name)
        response = await member.line.ask("the leader assigns", self._sync(member, member))
        expect("its assignment", response.assignment, member.mark)

    async def _alone(self, member: Member) -> None:
        ask = member.line.ask
        hasty = self._join(Member(member.line, b"", session_ms=1))
        await ask("a short session", hasty, ErrorCode.INVALID_SESSION_TIMEOUT)
        await ask("a name that nobody gave", self._join(Member(member.line, b"", "x")), UNKNOWN)
        await self._lead_alone(member)
        other = self._join(Member(member.line, b"", instance="other"), "sticky")
        await ask("another protocol", other, ErrorCode.INCONSISTENT_GROUP_PROTOCOL)
        who = member.name, member.epoch
        await ask("a commit", self.commit(5, *who, note="five"))
        await ask("the commit of an outsider", self.commit(6), UNKNOWN)
        await ask("the commit of a stranger", self.commit(6, "x", member.epoch), UNKNOWN)
        missing = self.commit(6, *who, partition=MISSING)
        await ask("a commit in a missing partition", missing, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION)
        long = self.commit(6, *who, note="x" * (KAFKA_OFFSET_NOTE_BYTES_MAX + 1))
        await ask("a long note", long, ErrorCode.OFFSET_METADATA_TOO_LARGE)
        await ask("an offset that is read", self._forget(), ErrorCode.GROUP_SUBSCRIBED_TO_TOPIC)
        gone = groups.DeleteGroupsRequest([self.name])
        await ask("a group with a member is deleted", gone, ErrorCode.NON_EMPTY_GROUP)
        right = groups.OffsetFetchResponsePartition(0, 5, 7, "five")
        expect("the group's offset", await self.committed(await self.dial()), right)

    async def _rebalance(self, first: Member, second: Member) -> None:
        ask, before = first.line.ask, first.epoch
        await self._begin_to_join(second)
        expect("a join waits for the others", await second.line.is_silent(SILENCE_S), True)

        async def is_reported() -> bool:
            first.line.send(self._heartbeat(first))
            return REBALANCE in codes_in(await first.line.receive_any())

        await self.eventually("a member hears of a rebalance", is_reported)
        await ask("a last commit", self.commit(7, first.name, first.epoch))
        await ask("an assignment during a rebalance", self._sync(first), REBALANCE)
        await self._begin_to_join(first)
        led, followed = await self._joined(first), await self._joined(second)
        expect("the generations", (first.epoch, second.epoch), (before + 1, before + 1))
        expect("the leaders", (led.leader, followed.leader), (first.name, first.name))
        reported = {
            member.member_id: member.metadata for member in (*led.members, *followed.members)
        }
        expect(
            "the members", reported, {member.name: self._data(member) for member in (first, second)}
        )
        await ask("an early commit", self.commit(8, first.name, first.epoch), REBALANCE)
        second.line.send(self._sync(second))
        expect("a follower waits for its leader", await second.line.is_silent(SILENCE_S), True)
        first.mark, second.mark = b"4", b"5"
        first.line.send(self._sync(first, first, second))
        for member in (first, second):
            expect("an assignment", (await member.line.receive("a sync")).assignment, member.mark)

    async def _with_another_gateway(self, *members: Member) -> None:
        self.workload.restart_gateways()
        for member in members:
            member.line = await self.dial(self._host)
            await member.line.ask("a heartbeat at the next gateway", self._heartbeat(member))
            response = await member.line.ask("a repeated sync", self._sync(member))
            expect("an assignment at the next gateway", response.assignment, member.mark)

    async def _outdated(self, member: Member) -> None:
        ask, old = member.line.ask, Member(member.line, b"", member.name, member.epoch - 1)
        await ask("an old heartbeat", self._heartbeat(old), TOO_OLD)
        await ask("an old sync", self._sync(old), TOO_OLD)
        await ask("an old commit", self.commit(9, old.name, old.epoch), TOO_OLD)
        producer = await begin(member.line, self.name)
        await ask("a group is added", AddOffsetsToTxnRequest(*producer, self.name))
        late = self.commit_within(producer, 9, old.name, old.epoch)
        await ask("old offsets in a transaction", late, TOO_OLD)
        await ask("a stranger's offsets", self.commit_within(producer, 9, "x", 1), UNKNOWN)
        await ask("a member's offsets", self.commit_within(producer, 9, member.name, member.epoch))
        await ask("an abort", EndTxnRequest(*producer, False))
        expect("the group's offset", (await self.committed(member.line)).committed_offset, 7)

    async def _static(self, old: Member) -> None:
        """Its next process takes its place without a rebalance, and is removed when silent."""
        await self._lead_alone(old)
        new = Member(old.line, b"6", instance=old.instance)
        await self._begin_to_join(new)
        await self._joined(new)
        expect("the generation after a restart", new.epoch, old.epoch)
        response = await new.line.ask("the sync after a restart", self._sync(new))
        expect("the assignment after a restart", response.assignment, old.mark)
        fenced = ErrorCode.FENCED_INSTANCE_ID
        await old.line.ask("the heartbeat of a replaced process", self._heartbeat(old), fenced)
        last = Member(old.line, b"7", instance=old.instance, session_ms=SESSION_TIMEOUT_MS_MIN)
        await self._begin_to_join(last)
        await self._joined(last)

        async def is_empty() -> bool:
            response = await last.line.ask(
                "a description", groups.DescribeGroupsRequest([self.name])
            )
            return not response.groups[0].members

        await self.eventually("a silent member is removed", is_empty)

    def _forget(self) -> groups.OffsetDeleteRequest:
        topic = groups.OffsetDeleteRequestTopic(self.name, [groups.OffsetDeleteRequestPartition(0)])
        return groups.OffsetDeleteRequest(self.name, [topic])

    async def _without_members(self, line: PipelinedConnection) -> None:
        steps: tuple[tuple[str, Any, int], ...] = (
            ("a commit that goes back", self.commit(0), 0),
            ("a deleted offset", self._forget(), -1),
            ("a commit without members", self.commit(3), 3),
        )
        for what, request, right in steps:
            await line.ask(what, request)
            expect(what, (await self.committed(line)).committed_offset, right)
        everything = [groups.OffsetFetchRequestGroup(self.name, topics=None)]
        response = await line.ask("all offsets", groups.OffsetFetchRequest(groups=everything))
        rows = [row for topic in response.groups[0].topics for row in topic.partitions]
        expect(
            "all offsets", [(row.partition_index, row.committed_offset) for row in rows], [(0, 3)]
        )


class ConsumerMembers(Conversation):
    """A partition goes to the next member only after the last one has given it up."""

    async def run(self) -> None:
        host, everything = await self.coordinator(), set(range(PARTITIONS))
        line = await self.dial(host)
        first, second = Member(line, b"", "first"), Member(line, b"", "second")
        self._topic_id = b""

        async def has_all() -> bool:  # the gateway may not know the topic yet
            return await self._beat(first, set()) == everything

        await self.eventually("the only member gets all partitions", has_all)
        await self._beat(first, everything)
        before = first.epoch
        expect("a new member's partitions", await self._beat(second, set()), set())
        kept = await self._beat(first, everything)
        expect("the partitions that a member keeps", len(kept), PARTITIONS // 2)
        self.workload.restart_gateways()
        first.line = second.line = line = await self.dial(host)
        await self._beat(first, everything)
        expect("partitions that another has", await self._beat(second, set()), set())
        await line.ask("a last commit", self.commit(4, first.name, before))
        await self._beat(first, kept)
        expect("the others' partitions", await self._beat(second, set()), everything - kept)
        await self._commit_late(first, before, kept)
        old = self._request(Member(line, b"", first.name, before), everything)
        await line.ask("an old heartbeat", old, ErrorCode.FENCED_MEMBER_EPOCH)
        leaves = groups.ConsumerGroupHeartbeatRequest(self.name, first.name, -1)
        await line.ask("a member leaves", leaves)
        await line.ask("a commit after leaving", self.commit(6, first.name, first.epoch), UNKNOWN)
        expect(
            "the last member's partitions", await self._beat(second, everything - kept), everything
        )
        leaves.member_id = second.name
        await line.ask("the last member leaves", leaves)

    async def _commit_late(self, member: Member, epoch: int, kept: set[int]) -> None:
        """An earlier epoch counts for the partitions that the member still has."""
        for partition in range(PARTITIONS):
            codes = () if partition in kept else (ErrorCode.STALE_MEMBER_EPOCH,)
            request = self.commit(5, member.name, epoch, partition=partition)
            await member.line.ask("a commit of an earlier epoch", request, *codes)
        producer = await begin(member.line, self.name)
        await member.line.ask("a group is added", AddOffsetsToTxnRequest(*producer, self.name))
        within = self.commit_within(producer, 6, member.name, epoch)
        await member.line.ask(
            "its offsets in a transaction", within, *() if 0 in kept else [TOO_OLD]
        )
        await member.line.ask("an abort", EndTxnRequest(*producer, False))
        response = await self.committed(member.line)
        expect("the group's offset", response.committed_offset, 5 if 0 in kept else 4)

    def _request(self, member: Member, owned: set[int]) -> groups.ConsumerGroupHeartbeatRequest:
        return groups.ConsumerGroupHeartbeatRequest(
            self.name,
            member.name,
            member.epoch,
            rebalance_timeout_ms=LONG_MS,
            subscribed_topic_names=[self.name],
            topic_partitions=[groups.HeartbeatPartitions(self._topic_id, sorted(owned))]
            if owned
            else [],
        )

    async def _beat(self, member: Member, owned: set[int]) -> set[int]:
        """Report these partitions, and return those that the member is given."""
        response = await member.line.ask("a heartbeat", self._request(member, owned))
        member.epoch = response.member_epoch
        expect("a full heartbeat gets no assignment", response.assignment is None, False)
        given: set[int] = set()
        for row in response.assignment.topic_partitions if response.assignment else ():
            self._topic_id = row.topic_id
            given.update(row.partitions)
        return given
