"""Requests about workflows, and what the cluster stores of them.

A *workflow* is a task with a *history*: entries that only grow in number. Its key is the one in its
ID, so a task with a name keeps it for life. The entries are rows under `history_key`.
"""

import struct
from enum import IntEnum, StrEnum
from typing import Annotated, Any, Final, NamedTuple

import msgspec
from msgspec import Meta

from aegis_cluster.limits import TASKS_AT_ONCE_MAX, WORKFLOW_BYTES_MAX, WORKFLOW_ENTRIES_MAX
from aegis_cluster.wire.messages.base import EmptyReply, Log, Message, Name, Number, TopicName
from aegis_cluster.wire.messages.subscriptions import ConsumerRequest
from aegis_cluster.wire.messages.tasks import KeptMs, NamedTask, RunningStep, TaskRequest
from aegis_cluster.wire.protocol import Api

WorkflowKey = Annotated[
    str, Meta(pattern=r"(?s)\A((0|[1-9][0-9]{0,17})\.(0|[1-9][0-9]{0,17})|#.{1,255})\Z")
]
CHILDREN: Final = "its children"
"""What a workflow waits for in a join."""
HELD: Final = "code that fits it. "
"""What a held workflow waits for. The reason follows."""
HELD_CHARS_MAX: Final = 600
SIGNALS_AWAITED_MAX: Final = 32
ANY_SIGNAL: Final = ""
"""Stands for the names of more signals than that."""
CANCEL_SIGNAL: Final = ""
"""The name of the signal by which the cluster asks a workflow to clean up, and end."""


class Address(NamedTuple):
    """A task of any topic.

    log: the first one of the topic.
    """

    topic: TopicName
    log: Log
    key: WorkflowKey


class EntryKind(StrEnum):
    STEP = "step"
    SLEEP = "sleep"
    WAIT = "wait"
    SPAWN = "spawn"
    JOIN = "join"
    TIMER = "timeout"
    """A timer of the workflow's event loop, or an entry with another `Role`. Release 0.7 passes
    over these."""
    KEEP = "keep"
    """The task has enqueued others by their IDs, which have to stay known."""
    SIGNAL = "signal"
    REPORT = "report"
    """The state of a child has changed."""


NEWS: Final = frozenset({EntryKind.SIGNAL, EntryKind.REPORT})
"""The entries that do not come from the task's worker."""


class EntryState(StrEnum):
    DONE = "done"
    WAITING = "waiting"
    FAILED = "failed"
    ABANDONED = "abandoned"
    """The workflow has cancelled the call, as a timeout does. For a signal: it was received before
    the workflow has continued, and only its ID is left."""


class Entry(Message, gc=False):
    """One event of a workflow. It replaces an earlier one with its kind, name and occurrence.

    name: for a report, the state of the child.
    occurrence: the number of earlier calls with this name.
    value: a result, an error, or the value of a signal.
    former: the names from which the step was renamed.
    arguments: their digest.
    stamp: an encoded `Stamp`. Release 0.7 has a shorter digest here, or nothing.
    signal: the ID of a signal, or of the one that a wait has received.
    timer_ms: for how long a sleep or a wait lasts.
    """

    kind: EntryKind
    name: Name
    occurrence: Number = 0
    state: EntryState = EntryState.DONE
    value: bytes = b""
    former: tuple[Name, ...] = ()
    arguments: bytes = b""
    stamp: bytes = b""
    took_ms: Number = 0
    signal: Name = ""
    timer_ms: KeptMs | None = None
    children: Annotated[tuple[Address, ...], Meta(max_length=TASKS_AT_ONCE_MAX)] = ()


class Role(IntEnum):
    CALL = 0
    """The entry says that a call waits, or how it has ended."""
    START = 1
    """Its occurrence counts the continuations of the run, and its value has their arguments."""
    PAUSE = 2
    """The step with its name and occurrence has failed, and is tried again after its timer. Without
    a value, its first try is under way."""
    CHANGE = 3
    """`job.changed` is true for its name after as many events as its occurrence says."""
    CANCEL = 4
    """The workflow's code is cancelled here."""


_STAMP: Final = struct.Struct("<BqiII")


class Stamp(NamedTuple):
    """What a worker adds to an entry, so that a replay can equal the first run.

    time_ms: the workflow's clock after this event, or the end of this timer.
    events, calls: the code had seen so many events, and had then made so many calls. -1: unknown.
    number: see `failures` and `ignored`.
    given: a digest of the call's arguments without the fields that have their defaults, if any do.
    """

    role: Role
    time_ms: int
    events: int
    calls: int
    number: int
    given: bytes = b""

    @classmethod
    def of(cls, entry: Entry) -> Stamp | None:
        if len(entry.stamp) < _STAMP.size:
            return None
        role, time_ms, events, calls, number = _STAMP.unpack_from(entry.stamp)
        return cls(Role(role), time_ms, events, calls, number, entry.stamp[_STAMP.size :])

    def encode(self) -> bytes:
        return _STAMP.pack(*self[:-1]) + self.given

    @property
    def failures(self) -> int:
        """For a pause: the failed tries of its step."""
        return self.number

    @property
    def ignored(self) -> int:
        """For a value: the fields that its type did not know."""
        return self.number


class StoredError(Message):
    """The error of a step.

    classes: the paths of its class and of that one's bases.
    """

    line: str
    classes: list[str]
    arguments: list[Any]
    attributes: dict[str, Any]


def too_long(entries: int, size: int) -> str:
    """Explain the limits of a history to a workflow that has reached them."""
    return (
        f"A history may have {WORKFLOW_ENTRIES_MAX:,} entries and {WORKFLOW_BYTES_MAX:,} bytes, and"
        f" this one has {entries:,} with {size:,} bytes. Store large results elsewhere, and let a"
        " long workflow begin again by job.continue_with()."
    )


class Parent(NamedTuple):
    """A workflow that keeps a task.

    joins: it has spawned the task, gets reports of it, and cancels it.
    """

    address: Address
    joins: bool


# ---- notes, which one task table sends to another


class Publish(Message, tag="publish"):
    """A message for the topic, as a delayed message."""

    schedule: bytes


class Enqueue(Message, tag="enqueue"):
    task: NamedTask
    schedule: bytes
    parent: Parent | None = None


class Adopt(Message, tag="adopt"):
    keys: tuple[WorkflowKey, ...]
    parent: Parent


class Release(Message, tag="release"):
    """A parent has ended."""

    keys: tuple[WorkflowKey, ...]
    parent: Address
    cancels: bool


class Report(Message, tag="report"):
    key: WorkflowKey
    entry: Entry


Note = Publish | Enqueue | Adopt | Release | Report


class Mail(Message):
    """A note with the topic that it is for."""

    topic: TopicName
    log: Log
    note: Note


class DeliverNotes(TaskRequest[EmptyReply]):
    """Act on the notes in the raw part, which may have come before."""

    api = Api.TASK_NOTES


# ---- workers


class HeldTask(NamedTuple):
    """A delivery of a task, whose `count` fences the writes of earlier ones."""

    key: WorkflowKey
    log: Log
    offset: Number
    count: Number  # type: ignore[assignment] # hides tuple.count


class StoredEntry(Message, gc=False):
    """An encoded entry.

    left_ms: until its timer ends.
    skipped_ms: by so much the log's clock has jumped since, although no time is known to have
        passed.
    """

    data: bytes
    time_ms: Number
    left_ms: Number
    skipped_ms: Number = 0


class WorkflowReply(Message):
    """The state of one workflow after a request.

    refusal: the name of an error's class and its text, if nothing was done.
    news: the number of its signals and reports.
    is_cut: the reply had no space for the history; ask for it alone.
    now_ms: the time on the log's clock. Release 0.7 does not say.
    skipped_ms: the sum of that clock's jumps; see `StoredEntry`.
    """

    refusal: tuple[str, str] | None = None
    entries: Number = 0
    size: Number = 0
    news: Number = 0
    history: tuple[StoredEntry, ...] = ()
    is_cut: bool = False
    now_ms: Number = 0
    skipped_ms: Number = 0
    running: tuple[RunningStep, ...] = ()


class WorkflowReplies(Message):
    replies: tuple[WorkflowReply, ...]


class OpenWorkflows(ConsumerRequest[WorkflowReplies]):
    """Read the histories of running tasks, and keep them from now on.

    tasks: each with whether it takes durable steps, and does not just keep other tasks.
    cleans_up: their worker knows `CANCEL_SIGNAL`.
    """

    api = Api.TASK_OPEN
    tasks: Annotated[tuple[tuple[HeldTask, bool], ...], Meta(max_length=TASKS_AT_ONCE_MAX)]
    cleans_up: bool = False


class HistoryWrite(Message):
    """Entries to store together with their mail. Without any, it only confirms the lock.

    writer, number: identify it, so that a repeat is recognised. The numbers of a writer rise.
    continues: the entries replace the history, except for signals that no wait has received.
    """

    task: HeldTask
    writer: Number
    number: Number
    entries: tuple[Entry, ...] = ()
    mail: tuple[Mail, ...] = ()
    continues: bool = False


class RecordSteps(ConsumerRequest[WorkflowReplies]):
    """Add to the histories of running tasks. The raw part has a list of `HistoryWrite`."""

    api = Api.TASK_RECORD


class Awaited(Message, gc=False):
    """The events that wake a suspended workflow, beside its timer.

    sleep: the name of its next sleep to end.
    children: so many have to succeed, or one has to end otherwise; 0: it waits for none.
    logs: the first ones of the other topics that have these children.
    step: the name of its next step to be tried again.
    held: why the worker's code does not fit the run. A new worker wakes it.
    """

    sleep: Name = ""
    signals: Annotated[tuple[Name, ...], Meta(max_length=SIGNALS_AWAITED_MAX)] = ()
    children: Number = 0
    logs: Annotated[tuple[Log, ...], Meta(max_length=TASKS_AT_ONCE_MAX)] = ()
    step: Name = ""
    held: Annotated[str, Meta(max_length=HELD_CHARS_MAX)] = ""


class Suspend(Message):
    """Accompanies the release of a task in `SettleMessages`, in the place of a result.

    news: as the worker knows it. If there are more, the task is delivered again at once.
    is_cancelled: it has cleaned up after `CANCEL_SIGNAL`, and ends now.
    """

    news: Number
    awaited: Awaited
    wake_in_ms: KeptMs | None
    is_cancelled: bool = False


# ---- callers


class Signalled(Message):
    """The reply to `SignalTask`.

    is_stored: false if the task has finished.
    """

    is_stored: bool


class SignalTask(TaskRequest[Signalled]):
    """Add a signal, whose value is the raw part, to the history of a task.

    at: the key of its position, once it has one.
    """

    api = Api.TASK_SIGNAL
    task: WorkflowKey
    at: WorkflowKey
    signal: Name
    id: Annotated[Name, Meta(min_length=1)]


class AskHistory(TaskRequest[WorkflowReply]):
    """Read a history, and the steps that the task at the position `at` is running."""

    api = Api.TASK_HISTORY
    is_read = True
    task: WorkflowKey
    at: tuple[Log, Number] | None = None


class RestoreWorkflow(TaskRequest[EmptyReply]):
    """Store rows from a backup, which are the raw part: a task's outcome, or some of its history.

    at: see `SignalTask`.
    entries: if not 0, its history is complete with so many, and is kept from now on.
    """

    api = Api.TASK_RESTORE
    task: WorkflowKey
    at: WorkflowKey
    entries: Number


ENTRY: Final = msgspec.msgpack.Decoder(Entry)
MAIL: Final = msgspec.msgpack.Decoder(Mail)
NOTES: Final = msgspec.msgpack.Decoder(list[Note])
STORED_ERROR: Final = msgspec.msgpack.Decoder(StoredError)
SUSPEND: Final = msgspec.msgpack.Decoder(Suspend)
WRITES: Final = msgspec.msgpack.Decoder(
    Annotated[list[HistoryWrite], Meta(max_length=TASKS_AT_ONCE_MAX)]
)
