"""Requests about tasks, and the rows that the cluster keeps of them.

The rows of a topic's tasks are in its *ledger*, at the coordinator of the queue that runs them.
Until there is one, it is with the name "", where every search begins. A ledger that has moved
refuses a request with `SubscriptionNotFound`, whose detail `holder` is the next name to try.

A *task key* is `LOG.OFFSET` for a task in its topic, or `#NAME` for one that was given a name
because its position was not known yet. `$ID` is that of a value which a program has stored.
"""

from typing import Annotated, Final, Literal, NamedTuple, TypeVar

import msgspec
from msgspec import Meta

from aegis_cluster.errors import PeerViolation
from aegis_cluster.ids import LogId
from aegis_cluster.limits import TASK_KEPT_MS_MAX, TASKS_AT_ONCE_MAX
from aegis_cluster.wire.messages.base import (
    Log,
    Message,
    Name,
    Nothing,
    Number,
    Request,
    Text,
    Token,
    TopicName,
)
from aegis_cluster.wire.messages.subscriptions import ConsumerRequest, SubscriptionRequest
from aegis_cluster.wire.protocol import REQUEST_CONTROL_BYTES_MAX, Api, Part

R = TypeVar("R", bound=Message)
T = TypeVar("T")

TaskKey = Annotated[
    str, Meta(pattern=r"(?s)\A((0|[1-9][0-9]{0,17})\.(0|[1-9][0-9]{0,17})|[#$].{1,255})\Z")
]
TaskKeys = Annotated[tuple[TaskKey, ...], Meta(max_length=TASKS_AT_ONCE_MAX)]
KeptMs = Annotated[int, Meta(ge=0, le=TASK_KEPT_MS_MAX)]
Position = tuple[LogId, int]

WAITING: Final = "waiting"
RUNNING: Final = "running"
RETRYING: Final = "retrying"
SUCCEEDED: Final = "succeeded"
FAILED: Final = "failed"
CANCELLED: Final = "cancelled"
EXPIRED: Final = "expired"
UNKNOWN: Final = "unknown"
PLACED: Final = "placed"
"""The state of a name whose task has arrived in its topic, and goes on under its position."""
FINAL_STATES: Final = frozenset({SUCCEEDED, FAILED, CANCELLED, EXPIRED, UNKNOWN})

OUTCOME, PROGRESS, ENQUEUED, PLACE, ATTEMPT = range(5)
"""The slots of a task's rows. Failed attempts take `ATTEMPTS_KEPT` slots in turn."""
ATTEMPTS_KEPT: Final = 100
COUNT: Final = ENQUEUED
MEMBER: Final = PLACE
"""The further slots of values."""
SMALL_BYTES: Final = 1_024
"""Data of this size is never cut from a reply."""


def key_at(log: int, offset: int) -> str:
    return f"{log}.{offset}"


def key_named(name: str) -> str:
    return f"#{name}"


def position_in(key: str) -> Position | None:
    """Return None for the key of a name or a value."""
    if key[0] in "#$":
        return None
    log, _, offset = key.partition(".")
    return LogId(int(log)), int(offset)


class TaskRow(Message, gc=False):
    """Something that is known of a task. It replaces an older one with the same key and slot.

    version: rises with each row of a topic.
    keep_ms: it is forgotten so long after `time_ms`.
    data: by its slot, a result or a `Failure`, the progress, the task's `Schedule`, or the key of
        its position. None if a reply had no room for it.
    """

    key: str
    slot: int
    version: int
    time_ms: int
    keep_ms: int
    data: bytes | None = b""
    state: str = ""
    attempt: int = 0
    worker: str = ""
    started_ms: int = 0

    def within(self, size: int) -> "TaskRow":
        """Return it without its data, if that is larger."""
        fits = len(self.data or b"") <= max(size, SMALL_BYTES)
        return self if fits else msgspec.structs.replace(self, data=None)


TASK_ROWS: Final = msgspec.msgpack.Decoder(list[TaskRow])


class Failure(NamedTuple):
    """The data of a failed attempt.

    error_class: the path of the exception's class.
    """

    error: str
    trace: str = ""
    error_class: str = ""


RESULTS: Final = msgspec.msgpack.Decoder(list[tuple[Log, Number, bytes]])
"""Reads the raw part of `SettleMessages`: what the handlers of acknowledged tasks have returned."""
BLOBS: Final = msgspec.msgpack.Decoder(list[bytes])


def in_pieces(data: bytes) -> list[bytes]:
    """Return the raw parts of a request with this data. A coordinator's port takes only small
    ones, and the coordinator joins them."""
    size = REQUEST_CONTROL_BYTES_MAX // 2
    return [data[start : start + size] for start in range(0, len(data), size)]


def read_part(decoder: "msgspec.msgpack.Decoder[T]", part: Part) -> T:
    """Raises `PeerViolation`."""
    try:
        return decoder.decode(part)
    except (ValueError, RecursionError) as error:
        raise PeerViolation(f"A request about tasks has a malformed part: {error}.") from error


class TaskView(Message, gc=False):
    """A task at one moment.

    worker, started_ms: of the attempt that runs.
    """

    key: str
    state: str
    rows: tuple[TaskRow, ...] = ()
    attempts: int = 0
    worker: str = ""
    started_ms: int = 0

    def row(self, slot: int) -> TaskRow | None:
        for row in self.rows:
            if row.slot == slot:
                return row
        return None


class TaskRequest(SubscriptionRequest[R]):
    """A request to the queue that keeps the states of tasks.

    name: the queue that has the ledger.
    log: the first one of the topic.
    """

    log: Log


class UseTasks(TaskRequest[Nothing]):
    """Create the ledger, by which a queue with a long backlog learns to look for tasks."""

    api = Api.TASK_USE


class Holder(Message):
    """The queue that has the ledger; "" if none has."""

    name: Text


class BindTasks(TaskRequest[Holder]):
    """Move the ledger to this queue, unless another one has it.

    creates: also if there is none.
    """

    api = Api.TASK_BIND
    queue: Annotated[Name, Meta(min_length=1)]
    creates: bool


class NamedTask(Message):
    """A task that the coordinator sends to its topic.

    unique: while a task with this name waits, that one stands for it.
    is_sole: a running one, too.
    lapses_ms: the time after which it cannot begin any more.
    keeps_alias: if another task stands for it, its name leads to that task from then on.
    """

    name: Annotated[Name, Meta(min_length=1)]
    unique: Name
    is_sole: bool
    lapses_ms: KeptMs
    keep_ms: KeptMs
    keeps_alias: bool = False


class Enqueued(Message):
    """For each task, the name of the one that stands for it, and whether it was stored now."""

    tasks: tuple[tuple[Text, bool], ...]


class EnqueueTasks(TaskRequest[Enqueued]):
    """Store tasks whose names are unknown. The raw part has their schedules as `BLOBS`."""

    api = Api.TASK_ENQUEUE
    tasks: Annotated[tuple[NamedTask, ...], Meta(max_length=TASKS_AT_ONCE_MAX)]


class Reach(Message):
    """How far a queue is in a log: all below `first` is settled, and nothing from `end` on.

    open: the offsets of the last tasks that were delivered and are unsettled.
    """

    log: Log
    first: Number
    end: Number
    open: tuple[Number, ...] = ()


class TaskViews(Message):
    """The reply to `AskTasks`.

    unsent: the log indexes of the topic's batches of tasks that may not have reached `__later+`.
    """

    views: tuple[TaskView, ...]
    reach: tuple[Reach, ...] = ()
    unsent: tuple[Number, ...] = ()


class AskTasks(TaskRequest[TaskViews]):
    """Describe tasks. Without any, the reply has the queue's reach, and what is unsent."""

    api = Api.TASK_DESCRIBE
    is_read = True
    keys: TaskKeys


class Ended(Message):
    """The reply to `EndTask`.

    is_heard: no worker holds the task without knowing of its end.
    doubt_ms: for so long, a worker that has lost its lock might still begin it.
    """

    view: TaskView
    is_heard: bool = True
    doubt_ms: Number = 0


class EndTask(TaskRequest[Ended]):
    """Give a task this state, unless it has a final one. A running task does not expire."""

    api = Api.TASK_END
    task: TaskKey
    state: Literal["cancelled", "expired"]


class Watched(Message):
    """The tasks that have a final state, or a place.

    is_lost: begin again as another watcher.
    """

    views: tuple[TaskView, ...]
    is_lost: bool = False


class WatchTasks(TaskRequest[Watched]):
    """Change the tasks that a watcher waits for. The reply comes when one ends, or with the next
    request.

    number: counts from 0 without a gap.
    added: each with the version that a value has to exceed.
    """

    api = Api.TASK_WATCH
    is_read = True
    watcher: Token
    number: Number
    added: Annotated[tuple[tuple[TaskKey, Number], ...], Meta(max_length=TASKS_AT_ONCE_MAX)]
    removed: TaskKeys


class ValueChange(Message):
    """A change of a value.

    member: for a count, a digest of the ID and the member.
    """

    kind: Annotated[str, Meta(pattern=r"\A(open|final|sealed|delete|count)\Z")]
    key: Annotated[str, Meta(pattern=r"(?s)\A\$.{1,255}\Z")]
    keep_ms: KeptMs
    member: Token


class Counted(Message):
    """For each change, the number of its member, or 0."""

    numbers: tuple[Number, ...]


class ChangeValues(TaskRequest[Counted]):
    """Change values in this order. The raw part has their data as `BLOBS`."""

    api = Api.TASK_VALUES
    changes: Annotated[tuple[ValueChange, ...], Meta(max_length=TASKS_AT_ONCE_MAX)]


class Noted(Message):
    """The reply to `NoteProgress`.

    is_held: false if the consumer has lost its lock, and nothing was stored.
    """

    is_held: bool


class NoteProgress(ConsumerRequest[Noted]):
    """Store the raw part as the progress of a running task.

    count: see `Run`.
    """

    api = Api.TASK_PROGRESS
    log: Log
    offset: Number
    count: Number


# ---- between shards


class TransferTable(TaskRequest[Nothing]):
    """Take the next part of a ledger, a command in the raw part.

    generation: counts its moves.
    """

    api = Api.TASK_PASS
    generation: Number
    is_last: bool


class FlushRows(Request[Nothing]):
    """Keep the batch in the raw part in a log of `__later+`.

    target: the topic's first log.
    """

    api = Api.TASK_FILE
    log: Log
    target: Log
    topic: TopicName


class FoundRows(Message):
    """Stored rows about tasks.

    rows: as `TASK_ROWS` reads them.
    """

    rows: bytes


class FindRows(Request[FoundRows]):
    """Read the filed rows of tasks.

    size: the bytes of data that the reply may have beside small ones. With 0, it also lacks the
        progress and the attempts.
    """

    api = Api.TASK_FIND
    log: Log
    target: Log
    keys: tuple[TaskKey, ...]
    size: Number
