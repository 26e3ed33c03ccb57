"""The part of a task table that knows the living workflows, and the notes that they have to send.

Both are kept encoded, as the log has them, which takes a third of the memory of objects.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from aegis_cluster.broker.subscriptions.ranges import Ranges
from aegis_cluster.wire.messages.tasks import Position, State, is_position_key, key_at
from aegis_cluster.wire.messages.workflows import ANY_SIGNAL, CHILDREN, HELD, Awaited, Parent

if TYPE_CHECKING:
    from aegis_cluster.ids import LogId


class Timer(NamedTuple):
    """Ends when `since_ms`, a time on the log's clock, has the age `for_ms`."""

    since_ms: int
    for_ms: int


class Suspension(msgspec.Struct, array_like=True, gc=False):
    """A workflow waits outside of its queue, with the counts and the label of its last delivery.

    queue: the name of that queue.
    """

    count: int
    not_counted: int
    label: int | None
    awaited: Awaited
    queue: str = ""

    def describe(self) -> str:
        awaited = self.awaited
        if awaited.held:
            return f"{HELD}{awaited.held.removesuffix('.')}"
        parts = [
            "a signal" if name == ANY_SIGNAL else f"the signal {name!r}" for name in awaited.signals
        ]
        parts += [CHILDREN] if awaited.children else []
        parts += [f"the end of the sleep {awaited.sleep!r}"] if awaited.sleep else []
        parts += [f"the next try of the step {awaited.step!r}"] if awaited.step else []
        return " or ".join(parts) or "a timer"


class Workflow(msgspec.Struct, array_like=True, gc=False):
    """A task that has a history or a parent, until it has ended and no parent keeps it.

    position: None until a task with a name is known to have one.
    has_history: the rows of its history are kept for as long as this is.
    entries, size, news: of that history.
    has_begun: it has made a durable call, so it no longer expires.
    writer, written: its last `HistoryWrite`.
    timer: wakes it if it is suspended. Otherwise it expires then, or its failure is forgotten.
    ending: the state in which it has ended or failed, and its attempts, as its parents know them.
    must_cancel: its parent was cancelled, or it has cleaned up, so its task has to be cancelled.
    uncounted: its deliveries that were no attempts. The queue forgets that number at a replay.
    left_behind: its suspensions in queues that were renamed, to which a rollback may return.
    cleans_up: its worker knows `CANCEL_SIGNAL`.
    is_cancelling: its history has that signal.
    holds: how often it was held in a row, since a new worker has come.
    """

    key: str
    position: Position | None = None
    has_history: bool = False
    entries: int = 0
    size: int = 0
    news: int = 0
    has_begun: bool = False
    writer: int = 0
    written: int = 0
    suspension: Suspension | None = None
    timer: Timer | None = None
    parents: tuple[Parent, ...] = ()
    ending: tuple[str, int] | None = None
    must_cancel: bool = False
    uncounted: int = 0
    left_behind: tuple[Suspension, ...] = ()
    cleans_up: bool = False
    is_cancelling: bool = False
    holds: int = 0

    def suspension_in(self, queue: str) -> Suspension | None:
        found = (each for each in (self.suspension, *self.left_behind) if each)
        return next((each for each in found if each.queue == queue), None)

    def end_suspension(self, queue: str | None = None) -> None:
        """End the suspension, and forget that in this queue."""
        known = (each for each in (self.suspension, *self.left_behind) if each)
        self.left_behind = tuple([each for each in known if each.queue != queue])
        self.suspension = None

    @property
    def task_key(self) -> str:
        """The key under which the state machine of tasks has its state."""
        return self.key if self.position is None else key_at(*self.position)

    @property
    def has_ended(self) -> bool:
        """Whether it is known to have ended, and not by a failure, which can be retried."""
        return self.ending is not None and self.ending[0] != State.FAILED

    @property
    def needs_message(self) -> bool:
        """Whether retention has to spare its message."""
        return not self.has_ended and (
            self.has_begun or any(parent.joins for parent in self.parents)
        )


_DECODE: Final = msgspec.msgpack.Decoder(Workflow).decode


class Workflows:
    """The workflows of one topic. It is true while there are any."""

    def __init__(self) -> None:
        self.encoded: dict[str, bytes] = {}
        self._names: dict[str, str] = {}
        """The keys of those with names, by the keys of their positions."""
        self.needed: dict[LogId, Ranges] = {}
        """The messages that retention has to spare."""
        self.mail: dict[int, bytes] = {}
        """By rising numbers."""
        self.mail_size = 0
        self.suspended = 0
        self.held: dict[str, None] = {}
        """The keys of those that wait for other code."""

    def __len__(self) -> int:
        return len(self.encoded)

    def copy(self) -> Workflows:
        copied = Workflows()
        copied.encoded = dict(self.encoded)
        copied._names = dict(self._names)
        copied.needed = {log: offsets.copy() for log, offsets in self.needed.items()}
        copied.mail = dict(self.mail)
        copied.mail_size = self.mail_size
        copied.suspended = self.suspended
        copied.held = dict(self.held)
        return copied

    def key_of(self, task_key: str) -> str | None:
        """Return the key of a task's workflow, by its name or position; None if it has none."""
        return task_key if task_key in self.encoded else self._names.get(task_key)

    def get(self, task_key: str) -> Workflow | None:
        """Return a copy of a task's workflow."""
        key = self.key_of(task_key)
        return None if key is None else _DECODE(self.encoded[key])

    def at(self, position: Position) -> Workflow | None:
        return self.get(key_at(*position)) if self.encoded else None

    def has_begun(self, task_key: str) -> bool:
        workflow = self.get(task_key)
        return workflow is not None and workflow.has_begun

    def begun_in(self, log: LogId) -> list[int]:
        """Return the offsets of the unfinished workflows that have begun."""
        offsets = (offset for span in self.needed.get(log, ()) for offset in range(*span))
        return [offset for offset in offsets if self.has_begun(key_at(log, offset))]

    def uncounted(self, position: Position) -> int:
        workflow = self.at(position)
        return 0 if workflow is None else workflow.uncounted

    def put(self, key: str, data: bytes) -> None:
        """Replace a workflow, or remove it if there is no data."""
        old = _DECODE(self.encoded[key]) if key in self.encoded else Workflow(key)
        new = _DECODE(data) if data else Workflow(key)
        if data:
            self.encoded[key] = data
        else:
            self.encoded.pop(key, None)
        self.suspended += (new.suspension is not None) - (old.suspension is not None)
        if new.suspension is not None and new.suspension.awaited.held:
            self.held[key] = None
        else:
            self.held.pop(key, None)
        if (old.position, old.needs_message) == (new.position, new.needs_message):
            return
        if old.position is not None:
            self._names.pop(old.task_key, None)
            if old.needs_message:
                log, offset = old.position
                self.needed[log].remove(offset, offset + 1)
        if new.position is not None:
            if not is_position_key(key):
                self._names[new.task_key] = key
            if new.needs_message:
                log, offset = new.position
                self.needed.setdefault(log, Ranges()).add(offset, offset + 1)

    def put_mail(self, number: int, data: bytes) -> None:
        """Add a note, or remove it if there is no data."""
        self.mail_size += len(data) - len(self.mail.get(number, b""))
        if data:
            self.mail[number] = data
        else:
            self.mail.pop(number, None)
