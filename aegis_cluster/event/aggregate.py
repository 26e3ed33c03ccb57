"""Aggregates: objects whose state is computed from the events of a stream."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from types import MemberDescriptorType
from typing import TYPE_CHECKING, Any, ClassVar, Self

from aegis_cluster.basics import arguments
from aegis_cluster.client.user_functions import call_sync, discard_result
from aegis_cluster.errors import WrongExpectedVersion
from aegis_cluster.event.model import OwnedEvents, copy_event
from aegis_cluster.event.names import check_synchronous
from aegis_cluster.event.subjects import ERASED
from aegis_cluster.wire.copies import copy_value
from aegis_cluster.wire.models.kinds import is_model

if TYPE_CHECKING:
    from aegis_cluster.event.model import Appended, Event


class AggregateRoot:
    """Base class of aggregates, whose `apply` computes the state from events. `__init__` has to
    work without arguments, and returns an empty aggregate.

    `version` is the version of the last stored event, or -1. `record` applies a new event and keeps
    it for `EventStore.save`, which stores it unless the stream has got other events since.
    """

    version: int = -1
    snapshot_revision: ClassVar[int] = 1
    """A higher one has older snapshots ignored. So does an edit of the attributes, of the
    upcasters, or of the code that `apply`, `snapshot` and `restore` run."""
    keep_snapshots: ClassVar[Collection[str]] = ()
    """The edits after which older snapshots are still right, as an error has named them. They
    matter where a snapshot is all that is left of a stream's first events."""
    subject: str | None = None
    """A person whose key encrypts the snapshots, in addition to the subjects of the events."""
    _subjects: Collection[str] = ()
    """Those whose data it has applied."""
    _recorded: list[Event]

    def __init_subclass__(cls, **options: Any) -> None:
        """Check a subclass. Raises `Misuse` for async methods, because nothing awaits them."""
        super().__init_subclass__(**options)
        check_synchronous(cls, "apply", "snapshot", "restore")

    def apply(self, event: Event) -> None:
        """Apply one event. The event has happened, so do not reject it."""
        raise NotImplementedError(f"{type(self).__name__} does not say how to apply an event.")

    def record(self, event: Event) -> None:
        """Apply a new event, and keep it as it is now until it is saved.

        `apply` gets a copy, which it may keep and change. A model as the data becomes JSON-like
        first, so that `apply` gets the same now and after loading.
        """
        if is_model(type(event.data)):
            event._decode_data(*event._encoded_data())  # noqa: SLF001
        kept = copy_event(event)
        version = self.version
        try:
            call_sync(discard_result, self.apply, copy_event(event))
        finally:
            self.version = version  # `save` expects it, also if `apply` counts versions itself
        self.recorded.append(kept)
        if event.subject is not None:
            note_subjects(self, [event.subject])

    @property
    def recorded(self) -> list[Event]:
        """The events that are applied and not stored yet."""
        if "_recorded" not in self.__dict__:
            self._recorded = []
        return self._recorded

    def saved(self, version: int) -> None:
        """Note that the recorded events are stored.

        version: that of the last one.

        It is for this package.
        """
        self.recorded.clear()
        self.version = version

    @classmethod
    def from_events(cls, events: Iterable[Event]) -> Self:
        """A new aggregate with these events applied in their order."""
        return cls().replay(events)

    def replay(self, events: Iterable[Event]) -> Self:
        """Apply copies of stored events. Returns the aggregate."""
        # The application has no reference to `OwnedEvents`, so they need no copy.
        for event in events if type(events) is OwnedEvents else map(copy_event, events):
            if event.subject is not None and event.data is not ERASED:
                note_subjects(self, [event.subject])
            call_sync(discard_result, self.apply, event)
            if event.version is not None:
                self.version = event.version
        return self

    def snapshot(self) -> Any:
        """The state to store in a snapshot; by default all attributes. They may be JSON-like
        values, tuples, sets, times and exact numbers."""
        hidden = ("version", "_recorded", "_subjects")
        slots = {name: slot.__get__(self) for name, slot in self._slots() if hasattr(self, name)}
        return slots | {name: value for name, value in vars(self).items() if name not in hidden}

    def restore(self, state: Any) -> None:
        """Restore a state that `snapshot` has returned."""
        state = copy_value(state)
        slots = dict(self._slots())
        for name in slots.keys() & state:
            slots[name].__set__(self, state[name])
        vars(self).update({name: state[name] for name in state if name not in slots})

    @classmethod
    def _slots(cls) -> list[tuple[str, Any]]:
        """Attributes in `__slots__`, which `vars` does not have."""
        return [
            (name, slot)
            for base in reversed(cls.__mro__)
            for name, slot in vars(base).items()
            if isinstance(slot, MemberDescriptorType)
        ]


def note_subjects(aggregate: AggregateRoot, subjects: Iterable[str]) -> None:
    for subject in subjects:
        vars(aggregate).setdefault("_subjects", set()).add(subject)


def subjects_of(aggregate: AggregateRoot) -> frozenset[str]:
    """Return the subjects whose data an aggregate may hold, also those erased since its load."""
    return frozenset(filter(None, (aggregate.subject, *aggregate._subjects)))  # noqa: SLF001


def recorded_by(aggregate: AggregateRoot) -> list[Event]:
    arguments.instance(aggregate, AggregateRoot, "aggregate", "give what `load_aggregate` gave")
    return list(aggregate.recorded)


def mark_saved(aggregate: AggregateRoot, events: list[Event], done: Appended) -> None:
    """Events that were recorded during the append stay, for the next save."""
    saved = set(map(id, events))
    later = [event for event in aggregate.recorded if id(event) not in saved]
    aggregate.saved(done.version)
    aggregate.recorded.extend(later)


@contextmanager
def explaining_version(*aggregates: AggregateRoot) -> Iterator[None]:
    """Add a note to a conflict whose cause is an `__init__` that sets `version`."""
    try:
        yield
    except WrongExpectedVersion as error:
        for kind in dict.fromkeys(map(type, aggregates)):
            with suppress(Exception):  # `load_aggregate` reports an `__init__` that fails
                if error.details.get("actual") == -1 and kind().version != -1:
                    error.add_note(f"{kind.__name__}.__init__ sets `version`; leave that out.")
        raise
