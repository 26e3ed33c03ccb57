"""Requests about tasks, and the rows that the cluster keeps of them; see `wire.task_records`.

The recent rows of a topic's tasks are in its *task table*, at the coordinator of the queue that
runs them. Until there is one, the table is with the name "", where every search begins. A table
that has moved refuses a request with `SubscriptionNotFound`, whose detail `holder` is the next name
to try.

A *task key* is `LOG.OFFSET` for a task in its topic, or `#NAME` for one that was given a name
because its position was not known yet. `$ID` is that of a value which a program has stored, and
`@KEY` that of a task's history."""

from enum import StrEnum
from typing import Annotated, Final, Literal, TypeVar

import msgspec
from msgspec import UNSET, Meta, UnsetType

from aegis_cluster.errors import PeerViolation
from aegis_cluster.ids import LogId
from aegis_cluster.limits import TASK_KEPT_MS_MAX, TASK_RESULT_MS_DEFAULT, TASKS_AT_ONCE_MAX
from aegis_cluster.wire.messages.base import (
    EmptyReply,
    Log,
    Message,
    Name,
    Number,
    Request,
    ShortText,
    Text,
    TopicName,
)
from aegis_cluster.wire.messages.delayed import DelayedRequest
from aegis_cluster.wire.messages.subscription_admin import TaskOptions
from aegis_cluster.wire.messages.subscriptions import (
    ConsumerRequest,
    KeyDigest,
    KeyHash,
    StartOffset,
    SubscriptionRequest,
)
from aegis_cluster.wire.protocol import REQUEST_CONTROL_BYTES_MAX, Api, WireBuffer

R = TypeVar("R", bound=Message)

TaskKey = Annotated[
    str,
    Meta(pattern=r"(?s)\A((0|[1-9][0-9]{0,17})\.(0|[1-9][0-9]{0,17})|[#$].{1,255}|@.{1,256})\Z"),
]
TaskKeys = Annotated[tuple[TaskKey, ...], Meta(max_length=TASKS_AT_ONCE_MAX)]
KeptMs = Annotated[int, Meta(ge=0, le=TASK_KEPT_MS_MAX)]
Position = tuple[LogId, int]


class State(StrEnum):
    """The state of a task at its coordinator."""

    WAITING = "waiting"
    RUNNING = "running"
    RETRYING = "retrying"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    CANCELLED = "cancelled"
    EXPIRED = "expired"
    UNKNOWN = "unknown"
    PLACED = "placed"
    """The task goes on under another key, such as its position in the topic."""


FINAL_STATES: Final = frozenset(
    {State.SUCCEEDED, State.FAILED, State.CANCELLED, State.EXPIRED, State.UNKNOWN}
)
SMALL_BYTES: Final = 1_024
"""Data of this size is never cut from a reply."""


def key_at(log: int, offset: int) -> str:
    return f"{log}.{offset}"


def key_named(name: str) -> str:
    return f"#{name}"


def name_in(key: str) -> str:
    """Return the name in the key of a named task."""
    return key[1:]


def key_of_value(value_id: str) -> str:
    return f"${value_id}"


def history_key(key: str) -> str:
    return f"@{key}"


def is_history(key: str) -> bool:
    return key[0] == "@"


def is_value(key: str) -> bool:
    """Whether the rows of a key are data, and not the records of a task."""
    return key[0] in "$@"


def is_position_key(key: str) -> bool:
    return key[0] not in "#$@"


def position_in(key: str) -> Position | None:
    """Return None for the key of a name or a value."""
    if not is_position_key(key):
        return None
    log, _, offset = key.partition(".")
    return LogId(int(log)), int(offset)


class TaskRow(Message, gc=False):
    """The stored form of a record. It replaces an older row with the same key and slot (type).

    version: rises with each row of a topic.
    keep_ms: the row is forgotten so long after `time_ms`.
    data: None if a reply was too small for it.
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

    def fitted_to(self, size: int) -> TaskRow:
        """Return it without its data, if that is larger."""
        fits = len(self.data or b"") <= max(size, SMALL_BYTES)
        return self if fits else msgspec.structs.replace(self, data=None)


TASK_ROWS: Final = msgspec.msgpack.Decoder(list[TaskRow])


RESULTS: Final = msgspec.msgpack.Decoder(list[tuple[Log, Number, bytes]])
"""Reads the raw part of `SettleMessages`: what the handlers of acknowledged tasks have returned."""
BLOBS: Final = msgspec.msgpack.Decoder(list[bytes])


def in_chunks(data: bytes) -> list[bytes]:
    """Return the raw parts of a request with this data. A coordinator's port takes only small
    ones, and the coordinator joins them."""
    size = REQUEST_CONTROL_BYTES_MAX // 2
    return [data[start : start + size] for start in range(0, len(data), size)]


def read_part[T](decoder: msgspec.msgpack.Decoder[T], part: WireBuffer) -> T:
    """Decode a raw part. Raises `PeerViolation`."""
    try:
        return decoder.decode(part)
    except (ValueError, RecursionError) as error:
        raise PeerViolation(f"A request about tasks has a malformed part: {error}.") from error


class TaskView(Message, gc=False):
    """A task at one moment.

    worker, started_ms: of the attempt that runs.
    has_begun: it is a workflow that a worker has taken up. Release 0.7 does not say.
    """

    key: str
    state: str
    rows: tuple[TaskRow, ...] = ()
    attempts: int = 0
    worker: str = ""
    started_ms: int = 0
    has_begun: bool = False

    def row(self, slot: int) -> TaskRow | None:
        for row in self.rows:
            if row.slot == slot:
                return row
        return None


class TaskRequest(SubscriptionRequest[R]):
    """A request to the queue that keeps the states of tasks.

    name: the queue that has the task table.
    log: the first one of the topic.
    """

    log: Log


class UseTasks(TaskRequest[EmptyReply]):
    """Create the task table, by which a queue with a long backlog learns to look for tasks."""

    api = Api.TASK_USE


class TaskTableOwner(Message):
    """The queue that has the task table; "" if none has."""

    name: Text


class BindTasks(TaskRequest[TaskTableOwner]):
    """Move the task table to this queue, unless another one has it.

    creates: also if there is none.
    handler: names that of the queue's worker.
    is_new: the queue is about to be created, and gets the table only if it continues a renamed
        queue.
    """

    api = Api.TASK_BIND
    queue: Annotated[Name, Meta(min_length=1)]
    creates: bool
    handler: Name = ""
    is_new: bool = False


class NamedTask(Message):
    """A task that the coordinator sends to its topic.

    unique: while a task with this name waits, that one stands for it.
    is_sole: a running one, too.
    lapses_ms: the time until it expires.
    keep_ms: for how long its name is known.
    keeps_alias: if another task stands for it, its name leads to that task from then on.
    """

    name: Annotated[Name, Meta(min_length=1)]
    unique: Name
    is_sole: bool
    lapses_ms: KeptMs
    keep_ms: KeptMs
    keeps_alias: bool = False

    @property
    def expires_in_ms(self) -> int:
        """Return `lapses_ms`, unless release 0.5 has stored the retention there."""
        is_retention = self.lapses_ms == self.keep_ms - TASK_RESULT_MS_DEFAULT
        return TASK_KEPT_MS_MAX if is_retention else self.lapses_ms


class Enqueued(Message):
    """For each task, the name of the one that stands for it, and whether it was stored now."""

    tasks: tuple[tuple[Text, bool], ...]


class EnqueueTasks(TaskRequest[Enqueued]):
    """Store tasks whose names are unknown. The raw part has their schedules as `BLOBS`."""

    api = Api.TASK_ENQUEUE
    tasks: Annotated[tuple[NamedTask, ...], Meta(max_length=TASKS_AT_ONCE_MAX)]


class QueueProgress(Message):
    """How far a queue is in a log: all below `first` is settled, and nothing from `end` on.

    open: the offsets of the last tasks that were delivered and are unsettled.
    """

    log: Log
    first: Number
    end: Number
    open: tuple[Number, ...] = ()


class TaskStates(Message):
    """The reply to `AskTasks`.

    unsent: the log indexes of the topic's batches of tasks that may not have reached `__later+`.
    """

    views: tuple[TaskView, ...]
    reach: tuple[QueueProgress, ...] = ()
    unsent: tuple[Number, ...] = ()


class AskTasks(TaskRequest[TaskStates]):
    """Describe tasks. Without any, the reply has the queue's progress, and what is unsent."""

    api = Api.TASK_DESCRIBE
    is_read = True
    keys: TaskKeys


class EndTaskReply(Message):
    """The reply to `EndTask`.

    is_worker_notified: no worker holds the task without knowing of its end.
    may_start_for_ms: for so long, a worker that has lost its lock might still begin it.
    """

    view: TaskView
    is_worker_notified: bool = True
    may_start_for_ms: Number = 0


class EndTask(TaskRequest[EndTaskReply]):
    """Give a task this state, unless it has a final one. A running task does not expire.

    cleans_up: a workflow is only asked to end, if its worker knows that, and stays unfinished.
    """

    api = Api.TASK_END
    task: TaskKey
    state: Literal["cancelled", "expired"]
    cleans_up: bool = False


class CancelledTasks(Message):
    """The reply to `CancelTasks`.

    count: the tasks that were unfinished.
    placed: the keys under which some of the named tasks go on.
    unconfirmed: the cancelled tasks that a worker may still begin; see `EndTaskReply`.
    """

    count: Number
    placed: TaskKeys
    unconfirmed: TaskKeys


class CancelTasks(TaskRequest[CancelledTasks]):
    """Cancel those of these tasks that are unfinished.

    cleans_up: see `EndTask`.
    """

    api = Api.TASK_CANCEL
    keys: TaskKeys
    cleans_up: bool = False


class Resolved(Message):
    """The reply to `ResolveTask`.

    has_letter: nothing was done, because the task has to be resolved with its dead letter.
    is_done: false if another request has resolved the task. Nodes before release 0.7 do not say.
    """

    has_letter: bool
    is_done: bool = True


class Republished(Message):
    """The new message of a named task, made from its dead letter."""

    name: Annotated[Name, Meta(min_length=1)]
    position: StartOffset


class ResolveTask(TaskRequest[Resolved]):
    """Retry or dismiss a task, if it has failed after so many attempts.

    lacks_letter: resolve it without its dead letter. From release 0.7 on, that is obsolete then.
    session: identifies the request, so that a repeat is recognised.
    key_hash, digest, options: the hash and digest of its message's key, and its packed priority and
    `max_deliveries`.
    republished: only note where the task is now. Nodes of release 0.7 reply `has_letter`, and note
        it when a worker reports the message.
    """

    api = Api.TASK_RESOLVE
    position: StartOffset
    attempts: Annotated[int, Meta(ge=0, le=2**31)]
    dismisses: bool
    lacks_letter: bool
    key_hash: KeyHash | None
    digest: KeyDigest
    options: TaskOptions
    session: ShortText = ""
    republished: Republished | None = None


class Candidates(Message):
    """Offsets [first, end) at which tasks in a state can be. They may overlap.

    floor: none is missing from this offset on.
    """

    spans: tuple[tuple[Number, Number], ...]
    floor: Number


ListedState = Literal[
    "waiting", "running", "retrying", "succeeded", "failed", "cancelled", "expired"
]
UNFINISHED: Final = "unfinished"
"""Stands for waiting, running and retrying."""
ListedCount = Annotated[int, Meta(ge=1, le=TASKS_AT_ONCE_MAX)]


class ListTasks(TaskRequest[Candidates]):
    """Find the highest candidates below an offset of a log, except by flushed outcomes."""

    api = Api.TASK_LIST
    is_read = True
    state: Literal[ListedState, "unfinished"]
    of_log: Log
    below: Number
    count: ListedCount


class ListOutcomes(DelayedRequest[Candidates]):
    """Do as `ListTasks`, by flushed outcomes. A task without an outcome may have expired."""

    api = Api.TASK_OUTCOMES
    is_read = True
    state: ListedState
    of_log: Log
    below: Number
    count: ListedCount


class RemovedTasks(Message):
    """Named tasks whose delayed messages were cancelled, each with the due time and offset.

    now_ms: the time on the clock of their log.
    """

    tasks: tuple[tuple[Number, Number, Text], ...]
    now_ms: Number


class ListRemoved(DelayedRequest[RemovedTasks]):
    """List the next of these tasks behind a due time and offset."""

    api = Api.TASK_REMOVED
    is_read = True
    after: tuple[Number, Annotated[int, Meta(ge=-1, le=2**62)]]
    count: ListedCount


class WatchReply(Message):
    """The tasks that have a final state, or `State.PLACED`.

    is_lost: begin again as another watcher.
    """

    views: tuple[TaskView, ...]
    is_lost: bool = False


class WatchTasks(TaskRequest[WatchReply]):
    """Change the tasks that a watcher waits for. The reply comes when one ends, or with the next
    request.

    number: counts from 0 without a gap.
    added: each with the version that a value has to exceed.
    """

    api = Api.TASK_WATCH
    is_read = True
    watcher: ShortText
    number: Number
    added: Annotated[tuple[tuple[TaskKey, Number], ...], Meta(max_length=TASKS_AT_ONCE_MAX)]
    removed: TaskKeys


class ValueChange(Message):
    """A change of a stored value or counter.

    kind: "open" stores an interim value, "final" one that ends a client's wait, and "sealed" a
        final one that cannot be overwritten. "count" adds an item to a counter of distinct items.
    member: for "count", a digest of the counter's ID and the item.
    keeps_final: the value is not stored if the present one is final.
    """

    kind: Annotated[str, Meta(pattern=r"\A(open|final|sealed|delete|count)\Z")]
    key: Annotated[str, Meta(pattern=r"(?s)\A\$.{1,255}\Z")]
    keep_ms: KeptMs
    member: ShortText
    keeps_final: bool = False


class Counted(Message):
    """For each change, the count at which its item was first added to the counter, or 0."""

    numbers: tuple[Number, ...]


class ChangeValues(TaskRequest[Counted]):
    """Change values in this order. The raw part has their data as `BLOBS`."""

    api = Api.TASK_VALUES
    changes: Annotated[tuple[ValueChange, ...], Meta(max_length=TASKS_AT_ONCE_MAX)]


class Noted(Message):
    """The reply to `ReportProgress`.

    is_held: false if the consumer has lost its lock, and nothing was stored.
    """

    is_held: bool


RUNNING_STEPS_MAX: Final = 100


class RunningStep(Message):
    """A step of a workflow that has been running for so long."""

    name: Name
    occurrence: Number
    for_ms: Number


class ReportProgress(ConsumerRequest[Noted]):
    """Store the raw part as the progress of a running task.

    count: the number of the delivery.
    steps: instead of a progress, the steps that its workflow is running.
    """

    api = Api.TASK_PROGRESS
    log: Log
    offset: Number
    count: Number
    steps: Annotated[tuple[RunningStep, ...], Meta(max_length=RUNNING_STEPS_MAX)] | UnsetType = (
        UNSET
    )


# ---- between brokers


class LogStart(Message):
    offset: Number


class AskLogStart(Request[LogStart]):
    """Ask a log's leader below which offset retention has removed all messages."""

    api = Api.TASK_LOG_START
    log: Log


class TransferTable(TaskRequest[EmptyReply]):
    """Take the next part of a task table, a command in the raw part.

    generation: counts its moves.
    """

    api = Api.TASK_PASS
    generation: Number
    is_last: bool


class FlushRows(Request[EmptyReply]):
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
    """Read the flushed rows of tasks.

    size: the bytes of data that the reply may have beside small ones. With 0, it also lacks the
        progress and the attempts.
    """

    api = Api.TASK_FIND
    log: Log
    target: Log
    keys: tuple[TaskKey, ...]
    size: Number
