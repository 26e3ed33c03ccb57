"""Aggregates: objects whose state is computed from the events of a stream."""

from __future__ import annotations

from collections.abc import Iterable
from types import MemberDescriptorType
from typing import TYPE_CHECKING, Any, ClassVar, Literal, Self

from aegis_cluster.client.user_functions import call_sync, discard_result
from aegis_cluster.event.model import OwnedEvents, copy_event
from aegis_cluster.event.names import check_synchronous
from aegis_cluster.wire.copies import copy_value
from aegis_cluster.wire.models.kinds import is_model

if TYPE_CHECKING:
    from aegis_cluster.event.model import Event


class AggregateRoot:
    """Base class of aggregates, whose `apply` computes the state from events. `__init__` has to
    work without arguments, and returns an empty aggregate.

    `version` is the version of the last stored event, or -1. `record` applies a new event and keeps
    it for `EventStore.save`, which stores it unless the stream has got other events since.
    """

    version: int = -1
    snapshot_revision: ClassVar[int] = 1
    """Increase it when `snapshot` or `apply` change, so that older snapshots are ignored. Changed
    attributes or upcasters are detected without it."""
    snapshot_on_edit: ClassVar[Literal["warn", "rebuild"]] = "warn"
    """The way in which a load treats a snapshot from before a method of the class was edited, under
    the same revision: use it with a warning, or ignore it."""
    subject: str | None = None
    """The person whose key encrypts the snapshots."""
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
        # A model is an application's record class, such as a dataclass.
        if is_model(type(event.data)):
            event._decode_data(*event._encoded_data())
        kept = copy_event(event)
        call_sync(discard_result, self.apply, copy_event(event))
        self.recorded.append(kept)

    @property
    def recorded(self) -> list[Event]:
        """The events that are applied and not stored yet."""
        if "_recorded" not in self.__dict__:
            self._recorded = []
        return self._recorded

    def saved(self, version: int) -> None:
        """Note that the recorded events are stored.

        version: that of the last one.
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
            call_sync(discard_result, self.apply, event)
            if event.version is not None:
                self.version = event.version
        return self

    def snapshot(self) -> Any:
        """The state to store in a snapshot; by default all attributes. They may be JSON-like
        values, tuples, sets, times and exact numbers."""
        hidden = ("version", "_recorded")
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
