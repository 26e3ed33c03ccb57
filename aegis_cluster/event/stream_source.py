"""Decodes the events of a store for processors and views, as the application reads them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics import arguments
from aegis_cluster.client.portal import Blocking, async_object_of
from aegis_cluster.errors import Forbidden, Misuse
from aegis_cluster.event.log import TOPIC, EventLog
from aegis_cluster.event.reading import Reading
from aegis_cluster.event.upcaster_notes import upcast_types
from aegis_cluster.event.withdrawn import withdrawn_events

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.event.model import Event
    from aegis_cluster.event.names import Filter
    from aegis_cluster.event.reading import Upcaster
    from aegis_cluster.wire.records import RecordColumns

AS_STORED: Final = "To read events as they are stored, give store=EventStore(engine)."


class EventDecoder:
    """Reads events as a store does.

    store: None stands for the store that the reader's engine has in `topic`.
    streams: those from which steps compute their state. None for a view, which keeps its rows.
    """

    def __init__(self, store: object, topic: str = TOPIC, streams: Filter | None = None) -> None:
        self._streams = streams
        given: Any = async_object_of(store) if isinstance(store, Blocking) else store
        if given is not None:
            arguments.instance(given, EventLog, "store", "give an EventStore")
        self._store: EventLog | None = given
        self.topic = topic if self._store is None else self._store.topic
        self.reading = Reading() if self._store is None else self._store.reading
        self.bypassed_types: frozenset[str] = frozenset()
        """The types that the application upcasts, and this decoder cannot."""

    @property
    def given_upcasters(self) -> Mapping[str, Upcaster]:
        """The upcasters that are known without an engine, for the processor's fingerprints."""
        return self._store.upcasters if self._store else {}

    async def prepare(self, engine: StreamingEngine) -> None:
        """Find the upcasters and keys, if no store was given."""
        if self._store is not None:
            return
        self.reading = engine.session.event_readings.get(self.topic, Reading())
        try:
            noted = await upcast_types(EventLog(engine, self.topic), engine.deadline(None))
        except Forbidden:  # the start names the rights that it needs
            return
        self.bypassed_types = frozenset() if self.reading.upcasters else noted

    async def withdrawn(self, engine: StreamingEngine) -> str:
        """Describe events that a second reading would lack; "" if there are none."""
        if self._streams is None:
            return ""
        log = self._store or EventLog(engine, self.topic, subject_keys=self.reading.keys)
        return await withdrawn_events(log, self._streams)

    def decode(
        self, partition: int, batch: RecordColumns, wanted: Callable[[str], bool]
    ) -> list[Event]:
        """Return the events of the wanted streams. Raises `Misuse` for one that needs the store."""
        events = self.reading.events(partition, batch, wanted)
        for event in events if self.bypassed_types else ():
            if event.event_type in self.bypassed_types:
                raise Misuse(
                    f"The application has an upcaster for events of the type {event.event_type!r},"
                    " which this processor would bypass. Give it the application's store:"
                    f" events(…, store=store). {AS_STORED}"
                )
        return events

    def for_views(self, partition: int, batch: RecordColumns) -> RecordColumns:
        """Return a batch with the current form of its events, and no data of any subject."""
        return self.reading.rewritten(partition, batch, decrypts=False)
