"""The columns that the events of a store have besides those of all records."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final
from uuid import UUID

from aegis_cluster.wire.event_frames import (
    ID_HEADER,
    METADATA_HEADER,
    SUBJECT_HEADER,
    SYSTEM_PREFIX,
    TYPE_HEADER,
    versions_in,
)

if TYPE_CHECKING:
    from aegis_cluster.wire.records import RecordColumns

COLUMNS: Final = ("stream", "version", "event_type", "event_id", "metadata")
UPCAST_COLUMNS: Final = frozenset({"event_type", "metadata", "headers"})
"""Those that an upcaster may change, beside the data."""
ENCRYPTED: Final = "The data of an event is encrypted."
OTHER_TYPES: Final = "If it needs no such event, name the others: WHERE event_type IN ('…')."


def events_in(batch: RecordColumns) -> list[dict[str, Any] | None]:
    """The values of `COLUMNS` for each record; None for the store's own. It takes encrypted data
    out of the batch."""
    versions = versions_in(batch.annotation)
    events: list[dict[str, Any] | None] = []
    for row, (offset, pairs) in enumerate(zip(batch.offsets, batch.headers, strict=True)):
        (stream, version) = versions[offset - batch.base_offset]
        headers = dict(pairs)
        if SUBJECT_HEADER in headers:
            batch.values[row] = None
        if stream.startswith(SYSTEM_PREFIX):
            events.append(None)
            continue
        event_type = (headers[TYPE_HEADER] or b"").decode()
        metadata = (headers.get(METADATA_HEADER) or b"{}").decode()
        values = stream, version, event_type, str(UUID(bytes=headers[ID_HEADER])), metadata
        events.append(
            dict(zip(COLUMNS, values, strict=True), is_encrypted=SUBJECT_HEADER in headers)
        )
    return events
