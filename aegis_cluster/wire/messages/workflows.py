"""Requests about workflows, and what the cluster stores of them.

A *workflow* is a task with a *history*: entries that only grow in number. Its key is the one in its
ID, so a task with a name keeps it for life. The entries are rows under `history_key`.
"""

from enum import StrEnum
from typing import Annotated, Any, Final, NamedTuple

import msgspec
from msgspec import Meta

from aegis_cluster.limits import TASKS_AT_ONCE_MAX, WORKFLOW_BYTES_MAX, WORKFLOW_ENTRIES_MAX
from aegis_cluster.wire.messages.base import EmptyReply, Log, Message, Name, Number, TopicName
from aegis_cluster.wire.messages.subscriptions import ConsumerRequest
from aegis_cluster.wire.messages.tasks import KeptMs, NamedTask, TaskRequest
from aegis_cluster.wire.protocol import Api

WorkflowKey = Annotated[
    str, Meta(pattern=r"(?s)\A((0|[1-9][0-9]{0,17})\.(0|[1-9][0-9]{0,17})|#.{1,255})\Z")
]
SIGNALS_AWAITED_MAX: Final = 32
ANY_SIGNAL: Final = ""
"""Stands for the names of more signals than that."""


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
    TIMEOUT = "timeout"
    """A timeout of asyncio around a wait, which is done once it has fired."""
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
    """The workflow has cancelled the call, as a timeout does."""


class Entry(Message, gc=False):
    """One event of a workflow. It replaces an earlier one with its kind, name and occurrence.

    name: for a report, the state of the child.
    occurrence: the number of earlier calls with this name.
    value: a result, an error, or the value of a signal.
    former: the names from which the step was renamed.
    arguments, call: digests of the arguments, and of the function with them.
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
    call: bytes = b""
    took_ms: Number = 0
    signal: Name = ""
    timer_ms: KeptMs | None = None
    children: Annotated[tuple[Address, ...], Meta(max_length=TASKS_AT_ONCE_MAX)] = ()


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
        " long workflow enqueue a new task that continues it."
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
    """

    data: bytes
    time_ms: Number
    left_ms: Number


class WorkflowReply(Message):
    """The state of one workflow after a request.

    refusal: the name of an error's class and its text, if nothing was done.
    news: the number of its signals and reports.
    is_cut: the reply had no space for the history; ask for it alone.
    """

    refusal: tuple[str, str] | None = None
    entries: Number = 0
    size: Number = 0
    news: Number = 0
    history: tuple[StoredEntry, ...] = ()
    is_cut: bool = False


class WorkflowReplies(Message):
    replies: tuple[WorkflowReply, ...]


class OpenWorkflows(ConsumerRequest[WorkflowReplies]):
    """Read the histories of running tasks, and keep them from now on.

    tasks: each with whether it takes durable steps, and does not just keep other tasks.
    """

    api = Api.TASK_OPEN
    tasks: Annotated[tuple[tuple[HeldTask, bool], ...], Meta(max_length=TASKS_AT_ONCE_MAX)]


class HistoryWrite(Message):
    """Entries to store together with their mail. Without any, it only confirms the lock.

    writer, number: identify it, so that a repeat is recognised. The numbers of a writer rise.
    """

    task: HeldTask
    writer: Number
    number: Number
    entries: tuple[Entry, ...] = ()
    mail: tuple[Mail, ...] = ()


class RecordSteps(ConsumerRequest[WorkflowReplies]):
    """Add to the histories of running tasks. The raw part has a list of `HistoryWrite`."""

    api = Api.TASK_RECORD


class Awaited(Message, gc=False):
    """The events that wake a suspended workflow, beside its timer.

    sleep: the name of its next sleep to end.
    children: so many have to succeed, or one has to end otherwise; 0: it waits for none.
    logs: the first ones of the other topics that have these children.
    """

    sleep: Name = ""
    signals: Annotated[tuple[Name, ...], Meta(max_length=SIGNALS_AWAITED_MAX)] = ()
    children: Number = 0
    logs: Annotated[tuple[Log, ...], Meta(max_length=TASKS_AT_ONCE_MAX)] = ()


class Suspend(Message):
    """Accompanies the release of a task in `SettleMessages`, in the place of a result.

    news: as the worker knows it. If there are more, the task is delivered again at once.
    """

    news: Number
    awaited: Awaited
    wake_in_ms: KeptMs | None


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
    api = Api.TASK_HISTORY
    is_read = True
    task: WorkflowKey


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
