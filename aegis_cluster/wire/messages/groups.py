"""Requests about consumer groups. The group's name decides which coordinator answers.

Each partition has a Raft log, which a field `log` names by its id. Ids rise and are never reused.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Annotated, Any, ClassVar, Final, TypeVar

from msgspec import UNSET, Meta, UnsetType, field

from aegis_cluster.ids import GROUPS_TOPIC, TopicPartition
from aegis_cluster.limits import (
    GROUP_COMMIT_POSITIONS_MAX,
    GROUP_TOPICS_MAX,
    GROUPS_DESCRIBED_MAX,
    SESSION_TIMEOUT_MS_MAX,
    SESSION_TIMEOUT_MS_MIN,
    TOPIC_PATTERN_CHARS_MAX,
)
from aegis_cluster.wire.messages.base import (
    CoordinatorRequest,
    EmptyReply,
    GroupName,
    ListRequest,
    Log,
    Message,
    Name,
    Number,
    PartitionItem,
    ProducerEpoch,
    Text,
    read,
)
from aegis_cluster.wire.protocol import Api

R = TypeVar("R", bound=Message)

NumbersByTopic = dict[str, tuple[Number, ...]]
"""Partition numbers by topic."""

NO_POSITION: Final = -1
"""The group has not committed an offset in this partition: the member decides where to start."""
FROM_BEGINNING: Final = -2
"""As `NO_POSITION`, for a partition that was added after the group began to follow its topic."""


def partitions_from(partitions: Mapping[str, Iterable[int]]) -> frozenset[TopicPartition]:
    return frozenset(
        TopicPartition(topic, number) for topic, numbers in partitions.items() for number in numbers
    )


def numbers_by_topic(partitions: Iterable[TopicPartition]) -> NumbersByTopic:
    """Return partition numbers by topic, sorted by topic and number."""
    by_topic: defaultdict[str, list[int]] = defaultdict(list)
    for topic, partition in sorted(partitions):
        by_topic[topic].append(partition)
    return {topic: tuple(numbers) for topic, numbers in by_topic.items()}


class GroupRequest(CoordinatorRequest[R]):
    home: ClassVar = GROUPS_TOPIC  # the internal topic with the coordinators' state
    group: GroupName

    @property
    def key(self) -> str:
        return self.group


class Assignment(Message):
    """The partitions that a member should read.

    epoch: the member commits with it.
    version: changes with the assignment.
    logs: the log of the first partition of each assigned topic; a topic that was deleted and
        created again has another.
    """

    epoch: Number
    version: Number
    assigned: NumbersByTopic
    logs: dict[str, Log] = field(default_factory=dict)


class GroupHeartbeat(GroupRequest[Assignment]):
    """A member's heartbeat, which also joins the group. The reply waits for changes for a while.

    session: chosen by the process when it joins.
    static: the name outlives the process.
    version, owned: the version of the assignment that the member follows, and the partitions that
        it reads.
    unacknowledged: messages received by a member that has never acknowledged one.
    next_log: the topics that the member names have logs below this number.
    """

    api = Api.GROUP_BEAT
    member: Name
    session: Name
    static: bool
    topics: Annotated[
        tuple[Annotated[str, Meta(max_length=TOPIC_PATTERN_CHARS_MAX)], ...],
        Meta(max_length=GROUP_TOPICS_MAX),
    ]
    session_timeout_ms: Annotated[int, Meta(ge=SESSION_TIMEOUT_MS_MIN, le=SESSION_TIMEOUT_MS_MAX)]
    client: Name
    version: Number
    owned: NumbersByTopic
    unacknowledged: Number = 0
    next_log: Number = 0


class LeaveGroup(GroupRequest[EmptyReply]):
    api = Api.GROUP_LEAVE
    member: Text
    session: Text
    unacknowledged: Number = 0


class PartitionOffset(PartitionItem):
    """A committed offset.

    log: the log that was read. A topic that was deleted and created again has other logs.
    """

    log: Log
    offset: Number


class CommitOffsets(GroupRequest[EmptyReply]):
    """Commit offsets as a member or, with an empty `member`, while the group has no members.

    number: rises with each commit of a session.
    producer_id, producer_epoch: the offsets are committed together with this producer's
        transaction. They are None only to make room for a note.
    note: is stored with each position, and replaces its earlier note; see `versions.COMMIT_NOTES`.
    """

    api = Api.GROUP_COMMIT
    knows_repeats = False  # the coordinator does not recognise a retry
    member: Text
    session: Text
    epoch: Number
    number: Number
    positions: Annotated[tuple[PartitionOffset, ...], Meta(max_length=GROUP_COMMIT_POSITIONS_MAX)]
    producer_id: Number | UnsetType | None = UNSET
    producer_epoch: ProducerEpoch | UnsetType | None = UNSET
    note: Text | UnsetType = UNSET


class BriefPosition(PartitionItem):
    """A group's position in one partition.

    offset: the next one to read, `NO_POSITION` or `FROM_BEGINNING`.
    time_ms: time of the commit.
    """

    offset: Annotated[int, Meta(ge=FROM_BEGINNING)]
    time_ms: Number


class GroupPosition(BriefPosition):
    """A position with the details that a coordinator sends only if they are asked for.

    leader_epoch: that of a Kafka client's commit.
    note: the text that was committed with it, which Kafka calls metadata.
    is_pending: a transaction may still change it.
    is_reset: it was committed by no member.
    """

    leader_epoch: int = -1
    note: Text = ""
    is_pending: bool = False
    is_reset: bool = False


class CommittedPositions(Message):
    """The `GroupPositions` that a coordinator sends before ACLs hide any of them."""

    positions: list[BriefPosition]


class GroupPositions(Message):
    positions: tuple[GroupPosition, ...]
    has_hidden: bool = False
    """Whether topics were left out that the user may not see."""


class AskOffsets(GroupRequest[GroupPositions]):
    """Read the committed offsets of these partitions, or of all that have one (read index).

    stable: refuse with `NotReady` while a transaction may still change one of them (KIP-447).
    noted: fill in all fields of a `GroupPosition`.
    """

    api = Api.GROUP_OFFSETS
    is_read = True
    partitions: tuple[PartitionItem, ...] | None
    stable: bool = False
    noted: bool | UnsetType = UNSET


class MemberState(Message):
    """A member of a group.

    ms_left: time until the member is removed if it sends nothing.
    connected: its connection is open.
    unacknowledged: see `GroupHeartbeat`.
    """

    name: Text
    client: Text
    static: bool
    epoch: Number
    topics: tuple[Text, ...]
    assigned_by_topic: NumbersByTopic
    revoking_by_topic: NumbersByTopic
    target_by_topic: NumbersByTopic
    ms_left: Number
    connected: bool
    timeout_ms: Number = 0
    unacknowledged: Number = 0

    @property
    def assigned(self) -> frozenset[TopicPartition]:
        return partitions_from(self.assigned_by_topic)

    @property
    def revoking(self) -> frozenset[TopicPartition]:
        return partitions_from(self.revoking_by_topic)

    @property
    def target(self) -> frozenset[TopicPartition]:
        return partitions_from(self.target_by_topic)


class LeftMember(Message):
    """A member that left the group.

    unacknowledged: see `GroupHeartbeat`.
    """

    name: Text
    client: Text
    unacknowledged: Number


class GroupState(Message):
    """The state of a group.

    settled: no rebalance is under way.
    coordinator: number of its node.
    """

    epoch: Number
    settled: bool
    coordinator: Number
    members: tuple[MemberState, ...]
    last_fields: tuple[Any, ...] = ()
    """The fields of a `LeftMember`, or empty."""
    share_topics: tuple[Text, ...] | None = None
    """The topics of a share group; None for a consumer group."""
    has_hidden: bool = False
    """Whether topics were left out that the user may not see."""

    @property
    def last(self) -> LeftMember | None:
        """The member that left last, if it had not acknowledged any message."""
        return read(LeftMember, self.last_fields) if self.last_fields else None


class DescribeGroup(GroupRequest[GroupState]):
    api = Api.GROUP_DESCRIBE
    is_read = True


class DescribedGroup(Message):
    """The replies of `DescribeGroup` and `AskOffsets` about one group, together."""

    name: Text
    state: GroupState
    offsets: GroupPositions


class DescribedGroups(Message):
    """The groups among the first `answered` of a request that exist, and that the user may see."""

    groups: tuple[DescribedGroup, ...]
    answered: Annotated[int, Meta(ge=1)]


class DescribeGroups(ListRequest[DescribedGroups]):
    """Describe groups of one partition of `__groups`, with their offsets."""

    api = Api.GROUP_DESCRIBE_MANY
    home = GROUPS_TOPIC
    groups: Annotated[tuple[Text, ...], Meta(min_length=1, max_length=GROUPS_DESCRIBED_MAX)]


class DeleteGroup(GroupRequest[EmptyReply]):
    api = Api.GROUP_DELETE
    knows_repeats = False


class ListedGroup(Message):
    """A group.

    hosted: the group's state as the Kafka gateway has stored it, unless its members are native.
    """

    name: Text
    members: Number
    settled: bool
    hosted: bytes = b""


class ListedGroups(Message):
    """The groups of one coordinator.

    coordinator: number of its node.
    """

    groups: tuple[ListedGroup, ...]
    coordinator: Number = 0


class ListGroups(ListRequest[ListedGroups]):
    """List the groups in one partition of `__groups`."""

    api = Api.GROUP_LIST
    home = GROUPS_TOPIC
