"""The members of a share group (KIP-932): the protocol of KIP-848, in which nothing is revoked.

Each member gets all partitions of its topics, so that none is idle while any has records.

A group is loaded from its stored `GroupHeader` (the group's own fields) and member rows.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from aegis_cluster.ids import TopicPartition
from aegis_cluster.kafka.errors import ErrorCode, Refusal
from aegis_cluster.kafka.groups.consumer import JOIN_EPOCH, ConsumerGroup, name_in
from aegis_cluster.kafka.groups.protocol import EMPTY, SHARE, STABLE
from aegis_cluster.kafka.messages.groups import ConsumerGroupHeartbeatRequest
from aegis_cluster.kafka.messages.share import ShareGroupHeartbeatResponse
from aegis_cluster.wire.messages.hosted import ShareSummary

if TYPE_CHECKING:
    from aegis_cluster.kafka.groups.consumer import ConsumerMember, Owned, Topics
    from aegis_cluster.kafka.groups.protocol import Client, Sender
    from aegis_cluster.kafka.messages.share import ShareGroupHeartbeatRequest
    from aegis_cluster.wire.messages.hosted import GroupHeader, HostedMember

ASSIGNOR: Final = "simple"


class ShareGroup(ConsumerGroup):
    """A share group.

    topics: the topics for which the group keeps delivery state.
    """

    kind = SHARE

    def __init__(self, heading: GroupHeader, rows: Iterable[HostedMember], now_ms: int) -> None:
        super().__init__(heading, rows, now_ms)
        self.topics = set(ShareSummary.read(heading.state).topics)

    def beat(
        self, request: ShareGroupHeartbeatRequest, client: Client, topics: Topics, now_ms: int
    ) -> ShareGroupHeartbeatResponse:
        """Answer a heartbeat. Raises `Refusal`."""
        name = request.member_id
        epoch = request.member_epoch
        names = request.subscribed_topic_names
        before = self.members.get(name)
        as_consumer = ConsumerGroupHeartbeatRequest(
            request.group_id, name, epoch, None, request.rack_id, 0, names, topic_partitions=()
        )
        answer = self.heartbeat(as_consumer, client, topics, now_ms)
        is_known = names is None and before is not None and epoch == answer.member_epoch
        return ShareGroupHeartbeatResponse(
            member_id=name,
            member_epoch=answer.member_epoch,
            heartbeat_interval_ms=answer.heartbeat_interval_ms,
            assignment=None if is_known else answer.assignment,
        )

    def change_topics(self, added: Iterable[str] = (), removed: Iterable[str] = ()) -> bool:
        """Change the topics, for a tool that changes offsets. Raises `Refusal` if there are
        members."""
        if self.members:
            raise Refusal(ErrorCode.NON_EMPTY_GROUP, "The group has members. Stop them first.")
        self.topics = self.topics.union(added).difference(removed)
        self.epoch = max(self.epoch, JOIN_EPOCH + 1)
        return True

    def check_commit(
        self,
        sender: Sender,
        partitions: Iterable[TopicPartition],
        now_ms: int,
        *,
        in_transaction: bool,
    ) -> int:
        raise Refusal(ErrorCode.GROUP_ID_NOT_FOUND, "A share group has no committed offsets.")

    def summary(self) -> ShareSummary:
        phase = STABLE if self.members else EMPTY
        return ShareSummary(SHARE, phase, SHARE, ASSIGNOR, "", tuple(sorted(self.topics)))

    def _advance(
        self, member: ConsumerMember, epoch: int, owned: Owned | None, now_ms: int
    ) -> ConsumerMember:
        if not self._has_arrived(member):
            member = replace(member, epoch=self.epoch, last_epoch=epoch, assigned=member.target)
            self.members[member.name] = member
        return member

    def _retarget(self, topics: Topics, *, is_guarded: bool) -> None:
        super()._retarget(topics, is_guarded=is_guarded)
        followed = {name_in(key) for member in self.members.values() for key in member.target}
        self.topics = {name for name in self.topics if name in topics} | followed

    def _targets(
        self, wanted: Mapping[str, frozenset[str]], counts: Mapping[str, int]
    ) -> Mapping[str, frozenset[TopicPartition]]:
        partitions = {
            keys: frozenset(TopicPartition(key, at) for key in keys for at in range(counts[key]))
            for keys in set(wanted.values())
        }
        return {name: partitions[keys] for name, keys in wanted.items()}
