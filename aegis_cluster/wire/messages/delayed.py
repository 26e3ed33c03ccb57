"""Delayed messages: the record that holds one, and the requests about them.

A message waits in the internal topic `__later+`. When it is due, the leader there puts it into an
outbox batch and ships that to the leader of the target partition.
"""

from typing import Annotated, Any, ClassVar, Final

from msgspec import UNSET, Meta, UnsetType
from msgspec.structs import astuple

from aegis_cluster import versions
from aegis_cluster.ids import DELAYED_TOPIC
from aegis_cluster.limits import DELAYED_LIST_MAX, MESSAGE_DELAY_MS_MAX
from aegis_cluster.wire.commands import Command, CommandCodec
from aegis_cluster.wire.messages.base import (
    CoordinatorRequest,
    ListRequest,
    Log,
    Message,
    Name,
    Number,
    R,
    Request,
    TopicName,
)
from aegis_cluster.wire.partitioner import MURMUR2, PARTITIONERS
from aegis_cluster.wire.protocol import Api

Time = Annotated[int, Meta(ge=0, le=2**62)]
"""Milliseconds since 1970."""


class Schedule(Command, frozen=True, tag="at"):
    """One delayed message. It is the value of a record in `__later+` whose key is the name of the
    message's topic. All records of a batch are for the same topic.

    log: the first log of that topic, as the client knows it; so that a node that does not know the
        topic yet can know.
    delay_ms: the least time that it waits.
    at_ms: the time of day that was asked for, from which the client has computed the delay.
    timestamp_ms: None: the time at which it arrives.
    owner: the user who may cancel it without the permission `delete`; "": every writer.
    staged_task: a `NamedTask`, if the message goes to the coordinator of its topic's tasks.
    partitioner: that of its topic.
    """

    log: Log
    delay_ms: Annotated[int, Meta(ge=0, le=MESSAGE_DELAY_MS_MAX)]
    at_ms: Time | None
    timestamp_ms: Time | None
    key: bytes | None
    value: bytes | None
    headers: list[tuple[str, bytes | None]]
    owner: Name = ""
    staged_task: bytes = b""
    partitioner: Annotated[str, Meta(pattern=f"^({'|'.join(PARTITIONERS)})\\Z")] = MURMUR2

    def stored_fields(self) -> tuple[Any, ...]:
        """Leave out the empty fields at the end, as the releases do that lack them."""
        fields = astuple(self)
        if self.partitioner != MURMUR2:
            return fields
        if self.staged_task:
            return fields[:-1]
        return fields[:-2] if self.owner else fields[:-3]


SCHEDULE: Final = CommandCodec(Schedule, versions.DELAYED_COMMANDS)


class DelayedRequest(CoordinatorRequest[R]):
    """A request about the messages that wait for one topic."""

    # The internal topic whose leaders answer the request.
    home: ClassVar = DELAYED_TOPIC
    topic: TopicName

    @property
    def key(self) -> str:
        return self.topic


class Cancelled(Message):
    """The result of a cancellation.

    in_time: the message never arrives.
    """

    in_time: bool


class CancelDelayed(DelayedRequest[Cancelled]):
    """Cancels a delayed message.

    offset, stored_ms: where and when the message was stored in `__later+`. The time distinguishes
        it from one that got the same offset after a restore.
    """

    api = Api.LATER_CANCEL
    offset: Number
    stored_ms: Number


class WaitingMessage(Message):
    """One message.

    due_ms: on the clock of its log.
    """

    offset: Number
    stored_ms: Number
    due_ms: Number
    schedule: bytes


class WaitingPage(Message):
    """A page of delayed messages.

    now_ms, wall_ms: the same moment on the clock of the log, and as the time of day.
    """

    messages: list[WaitingMessage]
    now_ms: Number
    wall_ms: Number


class ListDelayed(DelayedRequest[WaitingPage]):
    """The next messages to arrive, behind the one with this time and offset. A page may have fewer
    than `count`; the last one is empty."""

    api = Api.LATER_LIST
    is_read = True
    count: Annotated[int, Meta(ge=1, le=DELAYED_LIST_MAX)]
    after: tuple[Number, Number] | None = None


class TopicCount(Message):
    """A topic's delayed messages.

    next_ms: the time until the first one is due; negative if it is overdue.
    """

    topic: TopicName
    messages: Number
    size: Number
    next_ms: int


class Counts(Message):
    """The counts of a log.

    dropped: the messages whose topic was deleted while they waited, since the log began.
    """

    topics: list[TopicCount]
    dropped: Number


class CountDelayed(ListRequest[Counts]):
    api = Api.LATER_COUNT
    home = DELAYED_TOPIC


class BatchForwarded(Message):
    """Where an outbox batch is. Nodes before release 0.6 do not say.

    offset: that of its first message; for a repeat, only one that none of its messages exceeds.
    """

    offset: int = -1
    is_exact: bool = False


class ForwardBatch(Request[BatchForwarded]):
    """Between brokers: append the attached batch to `log`, unless it is there already.

    source, term, index: the Raft log entry that has decided it. Those of one source rise.
    target: the name and first log of the topic for which a batch for `__later+` has tasks.
    hashed_by: a number of partitions that puts all its messages into `log`; 1 if the newest that
        the sender knows does not. A batch of an outdated number is refused as a producer's is.
    """

    api = Api.LATER_SHIP
    log: Log
    source: Log
    term: Number
    index: Number
    target: tuple[TopicName, Log] | UnsetType | None = UNSET
    hashed_by: Number | UnsetType = UNSET
