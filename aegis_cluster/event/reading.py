"""Turns stored events into those that an application sees, by its upcasters and keys."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.client.user_functions import call_sync, keep_result
from aegis_cluster.errors import Misuse
from aegis_cluster.event.codec import events_of, from_record, to_plain_record
from aegis_cluster.event.model import Event, copy_event
from aegis_cluster.event.subjects import cached
from aegis_cluster.wire.event_frames import SUBJECT_HEADER, SYSTEM_PREFIX, TYPE_HEADER, versions_in
from aegis_cluster.wire.records import RecordColumns

if TYPE_CHECKING:
    from aegis_cluster.event.subjects import SubjectKeys

type Upcaster = Callable[[Event], Event]

UPCASTS_MAX: Final = 20
"""The number of upcasters that may run for one event."""


class Reading(NamedTuple):
    """How a store reads its events."""

    upcasters: Mapping[str, Upcaster] = {}
    keys: SubjectKeys | None = None

    def events(
        self, partition: int, batch: RecordColumns, wanted: Callable[[str], bool] | None
    ) -> list[Event]:
        """Return the events of the wanted streams."""
        with cached(self.keys):
            events = events_of(partition, batch, wanted, self.keys)
        return [upcast(event, self.upcasters) for event in events] if self.upcasters else events

    def rewritten(self, partition: int, batch: RecordColumns, *, decrypts: bool) -> RecordColumns:
        """Return a batch as if its events had been stored in their current form.

        decrypts: also as if they had no subjects. Otherwise those with one have no data.
        """
        decrypts &= self.keys is not None
        if not (self.upcasters or decrypts):
            return batch
        upcast_names = {name.encode() for name in self.upcasters}
        versions = versions_in(batch.annotation)
        records = batch.records()
        with cached(self.keys):
            for row, record in enumerate(records):
                headers = dict(record.headers)
                stream, version = versions[record.offset - batch.base_offset]
                is_due = headers[TYPE_HEADER] in upcast_names or (
                    decrypts and SUBJECT_HEADER in headers
                )
                if is_due and not stream.startswith(SYSTEM_PREFIX):
                    event = from_record(stream, version, partition, record, self.keys)
                    event = upcast(event, self.upcasters)
                    records[row] = to_plain_record(event, record, reveals=decrypts)
        rewritten = RecordColumns.of(records)
        rewritten.annotation = batch.annotation
        rewritten.base_offset = batch.base_offset
        return rewritten


def upcast(event: Event, upcasters: Mapping[str, Upcaster]) -> Event:
    """Return the current form of a stored event. Raises `Misuse`, and what an upcaster raises."""
    for _ in range(UPCASTS_MAX):
        upcaster = upcasters.get(event.event_type)
        if upcaster is None:
            return event
        before = event.event_type
        stored = event
        subject = stored.subject
        earlier = getattr(stored, "_upcast_from", ())
        try:
            event = call_sync(keep_result, upcaster, event)
        except Exception as error:
            place = f"version {stored.version} of stream {stored.aggregate_id!r}"
            error.add_note(f"The upcaster of {before!r} failed at {place}.")
            raise
        if not isinstance(event, Event):
            raise Misuse(f"The upcaster of {before!r} returned no event.")
        is_new = event is not stored
        event = copy_event(event)  # the upcaster may give one object to many events
        event._upcast_from = (*earlier, before)  # noqa: SLF001
        if is_new:
            event._take_place_of(stored)  # noqa: SLF001
        event.subject = subject or event.subject
        if event.event_type == before:
            return event
        # The declared field types were those of the old event type.
        event._types = None  # noqa: SLF001
    raise Misuse(f"The upcasters of {event.event_type!r} form a cycle. Remove one of them.")
