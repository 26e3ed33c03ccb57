"""The annotation of an event store's frame: the streams of its events, and their versions.

The leader chooses the versions and writes them next to the batch, so the broker never decodes a
batch. Records follow the order of the streams: first all events of the first stream, then those of
the second, and so on.

The frame of a transaction may also list streams without events, whose version the transaction
depends on. Its versions are valid only if a marker commits them; that marker's annotation names the
frame. Until then the streams are locked, so no other append gets these versions.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgpack

from aegis_cluster.errors import CorruptRecord

if TYPE_CHECKING:
    from collections.abc import Sequence

    from aegis_cluster.wire.layout import Bytes

EVENT_ID_BYTES: Final = 16
EVENTS_KEY: Final = "e"
COMMITTED_KEY: Final = "c"
"""Keys of the annotation's map."""

TYPE_HEADER: Final = "event-type"
ID_HEADER: Final = "event-id"
METADATA_HEADER: Final = "event-metadata"
SUBJECT_HEADER: Final = "event-subject"
"""Names of the headers of an event's record."""

ANY: Final = -2
NO_STREAM: Final = -1
EXISTS: Final = -4
"""Values that an append may expect instead of a version. They never change."""

SYSTEM_PREFIX: Final = "$"
"""Names with this prefix are reserved for the store's own streams."""
SETTINGS_PREFIX: Final = "$$"
"""`$$account-1` holds the settings of the stream `account-1`."""

BEFORE: Final = "before"
DELETED: Final = "deleted"
TOMBSTONE: Final = "tombstone"
MAX_COUNT: Final = "max_count"
MAX_AGE_MS: Final = "max_age_ms"
"""Names of settings in an append to a `$$` stream."""


class StreamEvents(NamedTuple):
    """The events of one stream in one frame, with versions `first`, `first` + 1, …

    ids: `EVENT_ID_BYTES` for each event. marks: settings, in a `$$` stream only.
    """

    stream: str
    first: int
    ids: bytes
    marks: dict[str, Any] | None = None

    @property
    def count(self) -> int:  # type: ignore[override]  # hides tuple.count, which nobody needs here
        return len(self.ids) // EVENT_ID_BYTES

    @property
    def last(self) -> int:
        return self.first + self.count - 1


def encode_annotation(placed: Sequence[StreamEvents]) -> bytes:
    """Encode the annotation of a frame with these events, in the order of its records."""
    rows = [list(span) if span.marks else list(span[:3]) for span in placed]
    return bytes(msgpack.packb({EVENTS_KEY: rows}))


def encode_committed(index: int) -> bytes:
    """Encode the annotation of a marker that commits the transaction's events in frame `index`."""
    return bytes(msgpack.packb({COMMITTED_KEY: index}))


def decode_committed(annotation: Bytes) -> int | None:
    """Return the index of the frame with events that a marker commits, if any."""
    if not len(annotation):
        return None
    committed = _map_of(annotation).get(COMMITTED_KEY)
    if committed is not None and type(committed) is not int:
        raise CorruptRecord("A marker's annotation is none of ours.")
    return committed


def decode_annotation(annotation: Bytes) -> list[StreamEvents]:
    """Return the streams and versions of a frame's events. Raises `CorruptRecord`."""
    if not len(annotation):
        return []
    try:
        return [StreamEvents(*row) for row in _map_of(annotation).get(EVENTS_KEY, [])]
    except TypeError as error:
        raise CorruptRecord(f"An event store's frame has no annotation of ours: {error}") from error


def _map_of(annotation: Bytes) -> dict[str, Any]:
    try:
        unpacked = msgpack.unpackb(annotation)
    except (ValueError, TypeError, msgpack.exceptions.UnpackException) as error:
        raise CorruptRecord(f"An event store's frame has no annotation of ours: {error}") from error
    if not isinstance(unpacked, dict):
        raise CorruptRecord("An event store's frame has no annotation of ours.")
    return unpacked
