"""Decodes the events of a store for a stream processor, with the application's upcasters."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from aegis_cluster.basics import arguments
from aegis_cluster.client.portal import Blocking, async_object_of
from aegis_cluster.errors import Forbidden, Misuse
from aegis_cluster.event.codec import events_of
from aegis_cluster.event.log import TOPIC, EventLog, upcast
from aegis_cluster.event.upcaster_notes import upcast_types

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.event.log import Upcaster
    from aegis_cluster.event.model import Event
    from aegis_cluster.wire.records import RecordColumns

log = logging.getLogger(__name__)


class EventDecoder:
    """Reads events as a store does.

    store: None stands for the store of the processor's engine, in the default topic.
    """

    def __init__(self, store: object) -> None:
        given: Any = async_object_of(store) if isinstance(store, Blocking) else store
        if given is not None:
            arguments.instance(given, EventLog, "store", "give an EventStore")
        self._store: EventLog | None = given
        self.topic = TOPIC if self._store is None else self._store.topic
        self.upcasters: Mapping[str, Upcaster] = self._store.upcasters if self._store else {}
        self._bypassed_types: frozenset[str] = frozenset()
        """The types that the application upcasts, and this decoder cannot."""
        self._has_warned = False

    @property
    def given_upcasters(self) -> Mapping[str, Upcaster]:
        """The upcasters that are known without an engine, for the processor's fingerprints."""
        return self._store.upcasters if self._store else {}

    async def prepare(self, engine: StreamingEngine) -> None:
        """Find the upcasters, if no store was given."""
        if self._store is None:
            self.upcasters = engine.session.upcasters.get(self.topic, {})
            try:
                upcast_by_application = await upcast_types(
                    EventLog(engine, self.topic), engine.deadline(None)
                )
            except Forbidden:  # the start names the rights that it needs
                return
            self._bypassed_types = frozenset() if self.upcasters else upcast_by_application

    def decode(
        self, partition: int, batch: RecordColumns, wanted: Callable[[str], bool]
    ) -> list[Event]:
        """Return the events of the wanted streams. Raises `Misuse` for one that needs the store."""
        if self._store is not None:
            events = self._store.decode_all(partition, batch, wanted)
        else:
            events = [self._upcast(event) for event in events_of(partition, batch, wanted)]
        has_keys = self._store is not None and self._store.subject_keys is not None
        if not (has_keys or self._has_warned) and any(event.subject for event in events):
            self._has_warned = True
            log.warning(
                "A processor reads encrypted events of %s without their keys, so their data is"
                " ERASED. To read it, give events() the application's store with its subject_keys.",
                self.topic,
            )
        return events

    def _upcast(self, event: Event) -> Event:
        if event.event_type in self._bypassed_types:
            raise Misuse(
                f"The application has an upcaster for events of the type {event.event_type!r},"
                " which this processor would bypass. Give it the application's store: events(…,"
                " store=store). To read events as they are stored, give store=EventStore(engine)."
            )
        return upcast(event, self.upcasters) if self.upcasters else event
