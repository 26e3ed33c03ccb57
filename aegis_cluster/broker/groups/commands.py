"""The commands in the log of `__groups`, which hold the results of decisions.

One frame holds all commands of one decision, one record each, so that they are applied together.
"""

from __future__ import annotations

from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec
from msgspec.structs import astuple

from aegis_cluster import versions
from aegis_cluster.ids import LogId, ProducerId, RecordOffset, TopicPartition
from aegis_cluster.wire.commands import Command, CommandCodec
from aegis_cluster.wire.messages.groups import numbers_by_topic, partitions_from
from aegis_cluster.wire.messages.hosted import MembersChange
from aegis_cluster.wire.messages.reports import ConsumerIdentity, Report, ReportedError

PARTITIONS_SHARED: Final = 65_536

if TYPE_CHECKING:
    Partitions = frozenset[TopicPartition]
else:

    class Partitions(frozenset):
        """Partitions, which a log holds as their numbers by topic. Decoders know them by this
        type."""


class GroupMember(msgspec.Struct, frozen=True, array_like=True):
    """The coordinator's view of one member.

    session: a random id of the process, which distinguishes it from an older one of the same name.
    epoch: the group's epoch whose assignment the member has reached.
    version: increases with every change of this value, so that the coordinator knows what the
        member has seen.
    topics: the names and patterns that the member subscribes to.
    assigned: the partitions that it may read.
    revoking: the partitions that it has to give up but still holds. No other member gets them
        before.
    """

    name: str
    session: str
    static: bool
    epoch: int
    version: int
    topics: tuple[str, ...]
    session_timeout_ms: int
    client: str
    assigned: Partitions = frozenset()
    revoking: Partitions = frozenset()

    @property
    def held(self) -> Partitions:
        return self.assigned | self.revoking


class OffsetToCommit(NamedTuple):
    """An offset to commit in one partition, whose Raft log is `log`."""

    topic: str
    partition: int
    log: LogId
    offset: RecordOffset

    @property
    def topic_partition(self) -> TopicPartition:
        return shared_partition(self.topic, self.partition)


class OffsetMetadata(NamedTuple):
    """The metadata that a client stores with an offset."""

    leader_epoch: int
    text: str


NO_OFFSET_METADATA: Final = OffsetMetadata(-1, "")


class PutMember(Command, frozen=True, tag="put_member"):
    group: str
    member: GroupMember


class DropMember(Command, frozen=True, tag="drop_member"):
    group: str
    name: str
    frees_space = True  # only an empty group can be deleted


class SetTarget(Command, frozen=True, tag="set_target"):
    """The assignment from this epoch on. All dictionaries are sorted.

    partitions: the number of partitions of each followed topic at the time of the decision.
    first_seen: for topics that are followed for the first time, how many of these partitions
        already existed.
    logs: the first partition's Raft log of each followed topic, which differs if the topic is
        deleted and created again.
    """

    group: str
    epoch: int
    target: dict[str, Partitions]
    partitions: dict[str, int]
    first_seen: dict[str, int]
    logs: dict[str, LogId] = msgspec.field(default_factory=dict)


class CommitOffsets(Command, frozen=True, tag="commit_offsets"):
    """Committed offsets of a group, each the next one to be read.

    session, number: identify the member's process and its commit, so that a late repeat is
        recognised. The session is "" for an administrator.
    notes: one for each position, or none at all.
    """

    group: str
    session: str
    number: int
    positions: tuple[OffsetToCommit, ...]
    notes: tuple[OffsetMetadata, ...] = ()
    # An empty last field is not stored, so that older releases can read the command.
    omits_empty_end = True


class AddPendingOffsets(Command, frozen=True, tag="pend_offsets"):
    """Offsets that are committed with a transaction, if it is; see `CommitOffsets`."""

    group: str
    session: str
    number: int
    producer: ProducerId
    epoch: int
    positions: tuple[OffsetToCommit, ...]
    notes: tuple[OffsetMetadata, ...] = ()
    omits_empty_end = True


class DropGroup(Command, frozen=True, tag="drop_group"):
    group: str
    frees_space = True


class ChangeMembers(Command, frozen=True, tag="change_roster"):
    """The next revision of a group's hosted members: Kafka clients, which a gateway coordinates.

    host: that gateway; "" if they have expired.
    """

    group: str
    host: str
    change: MembersChange

    @property
    def frees_space(self) -> bool:
        return not self.change.put  # members only leave


class ForgetTopics(Command, frozen=True, tag="forget_topics"):
    """A group forgets its offsets in these deleted logs, and that it has followed these topics."""

    group: str
    logs: tuple[LogId, ...]
    topics: tuple[str, ...]


class MarkGroupEmpty(Command, frozen=True, tag="note_unused"):
    """The group has no members now; see `expiry`."""

    group: str


class Configure(Command, frozen=True, tag="configure"):
    """Set the configs of a group's name, or remove them with None."""

    group: str
    changes: dict[str, str | None]


class StoreReport(Command, frozen=True, tag="keep_report"):
    """The last status report and error (fault) of a consumer, which `subject` identifies.

    times: of the report, of the last change of its offsets, and of the fault.
    """

    subject: ConsumerIdentity
    report: Report | None
    fault: ReportedError | None
    times: tuple[int, int, int]
    outputs: tuple[str, ...]


class DropReport(Command, frozen=True, tag="drop_report"):
    subject: ConsumerIdentity
    frees_space = True


GroupChange = PutMember | DropMember | SetTarget | ChangeMembers | ForgetTopics
GroupCommand = (
    GroupChange | CommitOffsets | AddPendingOffsets | DropGroup | MarkGroupEmpty | Configure
)


def _typed(_: type[Partitions], by_topic: Any) -> Partitions:
    if not isinstance(by_topic, dict):
        raise TypeError("partitions are listed by topic")
    return Partitions(partitions_from(by_topic))


def _plain(value: Partitions | msgspec.Struct) -> Any:
    return astuple(value) if isinstance(value, msgspec.Struct) else numbers_by_topic(value)


CODEC: Final = CommandCodec(
    GroupCommand | StoreReport | DropReport, versions.GROUP_COMMANDS, _typed, _plain
)
member_from_fields: Final = partial(msgspec.convert, type=GroupMember, dec_hook=_typed)


def member_to_fields(member: GroupMember) -> list[Any]:
    """Return a member as snapshots hold it."""
    *fields, assigned, revoking = astuple(member)
    return [*fields, numbers_by_topic(assigned), numbers_by_topic(revoking)]


@lru_cache(maxsize=PARTITIONS_SHARED)
def shared_partition(topic: str, partition: int) -> TopicPartition:
    """Return the one object that stands for this partition in all groups."""
    return TopicPartition(topic, partition)
