"""A durable call of a workflow, from the moment that its code makes it until it has an outcome."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from aegis_cluster.wire.messages.workflows import Entry, EntryKind, EntryState, Stamp

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Sequence

    from aegis_cluster.basics.concurrency.tasks import Tasks
    from aegis_cluster.wire.messages.workflows import Address, Mail

Place = tuple[EntryKind, str, int]
"""The kind, name and occurrence under which a call is stored."""

WITH_WORK: Final = (EntryKind.STEP, EntryKind.SPAWN)


class Decoded(NamedTuple):
    """A stored value as the workflow gets it.

    ignored: the number of its fields that its type does not know.
    """

    value: Any
    ignored: int = 0


class Outcome(NamedTuple):
    """How one try of a step or a spawn has ended.

    error: that of the step's function.
    """

    value: bytes = b""
    ignored: int = 0
    mail: Sequence[Mail] = ()
    children: tuple[Address, ...] = ()
    error: Exception | None = None


class Work(Protocol):
    """What a step or a spawn has to do. An error that it raises halts the run."""

    def start(self, key: str, tasks: Tasks) -> asyncio.Task[Outcome] | None:
        """Begin a try with an idempotency key. Returns None if the workflow's thread does that."""

    def pause_s(self, failures: int) -> float | None:
        """Return the pause after so many failed tries; None if there is no further one."""


@dataclass(slots=True, eq=False)
class Call:
    """A step, sleep, wait, spawn or join, or a timer of the workflow's event loop.

    former: the names from which it was renamed, the oldest last.
    arguments: their digest.
    given: see `Stamp`.
    for_ms, until_ms: when its timer ends, after a duration or at a time.
    children: those that it joins.
    blockers: the tasks for which some of these have to wait; see `ancestors`.
    decode: converts what is stored of its outcome. Raises `CorruptRecord`.
    on_end: is called once it has its `value` or its `error`.
    """

    kind: EntryKind
    name: str
    former: tuple[str, ...] = ()
    arguments: bytes = b""
    given: bytes = b""
    for_ms: int | None = None
    until_ms: int | None = None
    children: tuple[Address, ...] = ()
    blockers: dict[Address, list[str]] | None = None
    work: Work | None = None
    decode: Callable[[Any], Decoded] = Decoded
    on_end: Callable[[], object] = int

    occurrence: int = 0
    stored_name: str = ""
    key_number: int = 0
    ends_ms: float = math.inf
    """When its timer ends, or the pause before its next try."""
    failures: int = 0
    has_begun: bool = False
    """Whether it has an entry, or its work has been started."""
    is_over: bool = False
    value: Any = None
    error: BaseException | None = None

    def __str__(self) -> str:
        return describe(self.kind, self.name)

    @property
    def place(self) -> Place:
        return self.kind, self.stored_name, self.occurrence

    def entry(self, state: EntryState, **fields: Any) -> Entry:
        return Entry(*self.place, state, former=self.former, arguments=self.arguments, **fields)

    def has_arguments_of(self, entry: Entry) -> bool:
        """Whether they are the same, apart from fields with defaults that a model has gained or
        lost."""
        stamp = Stamp.of(entry)
        stored = entry.arguments, (stamp and stamp.given) or entry.arguments
        return self.arguments in stored or (self.given or self.arguments) in stored

    def end(self, value: Any = None, error: BaseException | None = None) -> None:
        self.is_over = True
        self.value = value
        self.error = error
        self.on_end()


def place_of(entry: Entry) -> Place:
    return entry.kind, entry.name, entry.occurrence


def describe(kind: EntryKind, name: str) -> str:
    match kind:
        case EntryKind.JOIN:
            return "a join"
        case EntryKind.TIMER:
            return "a timeout or a sleep of asyncio"
        case EntryKind.WAIT:
            return f"the wait for {name!r}"
    return f"the {kind} {name!r}"
