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
    decode_annotation,
)

if TYPE_CHECKING:
    from aegis_cluster.wire.records import RecordColumns

COLUMNS: Final = ("stream", "version", "event_type", "event_id", "metadata")
ENCRYPTED: Final = "The data of an event is encrypted."


def events_in(batch: RecordColumns) -> list[dict[str, Any] | None]:
    """The values of `COLUMNS` for each record; None for the store's own. It takes encrypted data
    out of the batch."""
    versions = [
        (span.stream, span.first + number)
        for span in decode_annotation(batch.annotation)
        for number in range(span.count)
    ]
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
