"""The base of Kafka's group protocols: members with deadlines, and their stored rows.

A group is stored as a `HostedMember` row for each member and a `GroupHeader` with its epoch and
phase.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, ClassVar, Final, NamedTuple, Self

import msgspec

from aegis_cluster.kafka.errors import ErrorCode, Refusal
from aegis_cluster.kafka.names import fits
from aegis_cluster.limits import GROUP_MEMBERS_MAX, KAFKA_NAME_BYTES_MAX
from aegis_cluster.wire.messages.hosted import GroupHeader

if TYPE_CHECKING:
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.wire.messages.hosted import HostedMember, Summary

EMPTY: Final = "Empty"
STABLE: Final = "Stable"
CONSUMER: Final = "consumer"
"""The protocol type of consumers, and the type of groups that follow KIP-848."""
CLASSIC: Final = "classic"
SHARE: Final = "share"


class Client(NamedTuple):
    """The program behind a member: the name that it gives itself, and its address."""

    name: str
    host: str

    def __str__(self) -> str:
        return f"{self.name}@{self.host}"

    @property
    def described(self) -> tuple[str, str]:
        """Kafka puts a slash before the address, and tools cut off the first character."""
        return self.name, f"/{self.host}"


class Sender(NamedTuple):
    """The member that a commit names, and the epoch at which it believes to be."""

    name: str
    instance: str | None
    epoch: int


class MemberBase(msgspec.Struct, frozen=True, array_like=True):
    """The state in a stored row.

    instance: the name of a static member (KIP-345).
    """

    name: str
    instance: str | None
    client: Client
    session_timeout_ms: int
    rebalance_timeout_ms: int

    @classmethod
    def read(cls, row: HostedMember) -> Self:
        return msgspec.msgpack.decode(row.state, type=cls)


class GroupBase[M: MemberBase]:
    """The members of one group. A member that changes is replaced by another object.

    epoch: the generation, or the group epoch.
    answers: for requests that have waited, each with the ticket that identifies its request. The
    caller takes them out.
    """

    kind: ClassVar[str]
    member_type: type[M]

    def __init__(self, heading: GroupHeader, rows: Iterable[HostedMember], now_ms: int) -> None:
        """Go on from stored members. Each member gets a whole session timeout."""
        self.epoch = heading.epoch
        self.members = {row.name: self.member_type.read(row) for row in rows}
        self.answers: list[tuple[object, object]] = []
        self._deadlines: dict[str, int] = {}
        for member in self.members.values():
            self._heard(member, now_ms)

    def summary(self) -> Summary:
        raise NotImplementedError

    def row_of(self, member: M) -> HostedMember:
        """Return the member as the coordinator stores it."""
        raise NotImplementedError

    def tick(self, now_ms: int) -> None:
        """Handle what is due."""
        raise NotImplementedError

    def due_ms(self) -> int | None:
        """Return when `tick` has something to do next."""
        raise NotImplementedError

    def check_commit(
        self,
        sender: Sender,
        partitions: Iterable[TopicPartition],
        now_ms: int,
        *,
        in_transaction: bool,
    ) -> int:
        """Return the member's present epoch, if it may commit. Raises `Refusal`.

        partitions: by `consumer.topic_key`.
        in_transaction: the commit is a part of a transaction.
        """
        raise NotImplementedError

    def outdated(self, name: str, topics: Mapping[str, tuple[bytes, int]]) -> set[str]:
        """Return the names of topics that a member holds, and that have another id by now."""
        return set()

    def heading(self) -> GroupHeader:
        summary = self.summary()
        settled = summary.phase in (EMPTY, STABLE)
        return GroupHeader(self.epoch, settled, msgspec.msgpack.encode(summary))

    def _heard(self, member: M, now_ms: int) -> None:
        self._deadlines[member.name] = now_ms + member.session_timeout_ms

    def _static(self, instance: str | None) -> M | None:
        if instance is None:
            return None
        return next(
            (member for member in self.members.values() if member.instance == instance), None
        )

    def _member(self, name: str, instance: str | None) -> M:
        """Return the member that a request comes from. Raises `Refusal`."""
        member = self.members.get(name)
        if member is not None and instance in (None, member.instance):
            return member
        if self._static(instance) is not None:
            why = f"Another member has taken over the instance id {instance!s:.300}."
            raise Refusal(ErrorCode.FENCED_INSTANCE_ID, why)
        raise Refusal(ErrorCode.UNKNOWN_MEMBER_ID, "The group has no such member. Join again.")

    def _check_capacity(self) -> None:
        if len(self.members) >= GROUP_MEMBERS_MAX:
            why = f"The group has {GROUP_MEMBERS_MAX} members, the limit."
            raise Refusal(ErrorCode.GROUP_MAX_SIZE_REACHED, why)


def check_name(group: str, *, may_be_empty: bool = False) -> None:
    """Raise `Refusal` if no group can have this name."""
    if not (fits(group) and (group or may_be_empty)):
        why = f"A group id has 1 to {KAFKA_NAME_BYTES_MAX} bytes, not {len(group.encode())}."
        raise Refusal(ErrorCode.INVALID_GROUP_ID, why)
