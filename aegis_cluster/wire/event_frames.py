"""The annotation of an event store's frame: the streams of its events, and their versions.

A frame's annotation is metadata beside its batch. The leader chooses the versions and writes them
there, so the broker never decodes a batch. Records follow the order of the streams: first all
events of the first stream, then those of the second, and so on.

The frame of a transaction may also list streams without events, whose version the transaction
depends on. Its versions are valid only if a commit marker follows, whose annotation names the
frame. Until then the streams are locked, so no other append gets these versions.

The *stamp* of a frame is its place in the order of all partitions. Frames of releases up to 0.3
have none, and are placed by their append times.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgpack

from aegis_cluster.errors import CorruptRecord

if TYPE_CHECKING:
    from aegis_cluster.wire.layout import Bytes

EVENT_ID_BYTES: Final = 16
EVENTS_KEY: Final = "e"
COMMITTED_KEY: Final = "c"
STAMP_KEY: Final = "o"
RANKS_KEY: Final = "r"
"""Keys of the annotation's map."""

STAMPS_PER_MS: Final = 2**20
STAMP_AHEAD_MAX: Final = 2**62
_PARTITIONS: Final = 2**14
"""A stamp has the time, a counter, and the partition that issued it, so no two are equal."""

TYPE_HEADER: Final = "event-type"
ID_HEADER: Final = "event-id"
METADATA_HEADER: Final = "event-metadata"
SUBJECT_HEADER: Final = "event-subject"
CHECKSUM_HEADER: Final = "event-checksum"
"""A keyed checksum of encrypted data, by which a leader recognises a true retry."""
"""Names of the headers of an event's record. The subject is the person that an event is about."""

ANY: Final = -2
NO_STREAM: Final = -1
EXISTS: Final = -4
"""Values that an append may expect instead of a version. They never change."""

UPCASTERS_STREAM: Final = "$upcasters"
"""The stream whose settings record the types that have upcasters."""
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

    ids: `EVENT_ID_BYTES` for each event.
    marks: settings, in a `$$` stream only.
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


class Annotation(NamedTuple):
    """The events of a frame.

    ranks: for each stream with events, its place among those of all frames with this stamp; empty
        unless an append has several streams.
    """

    streams: list[StreamEvents]
    stamp: int
    ranks: list[int]


def stamp_at(time_ms: int) -> int:
    return min(max(time_ms, 0) * STAMPS_PER_MS, STAMP_AHEAD_MAX - 2**50)


def next_stamp(after: int, partition: int) -> int:
    return (after // _PARTITIONS + 1) * _PARTITIONS + partition


def encode_annotation(
    placed: Sequence[StreamEvents], stamp: int = 0, ranks: Sequence[int] = ()
) -> bytes:
    """Encode the annotation of a frame with these events, in the order of its records."""
    fields: dict[str, Any] = {EVENTS_KEY: [list(s) if s.marks else list(s[:3]) for s in placed]}
    if stamp:
        fields[STAMP_KEY] = stamp
    if ranks:
        fields[RANKS_KEY] = ranks
    return bytes(msgpack.packb(fields))


def encode_seal(stamp: int) -> bytes:
    """Encode the payload of a frame without records, after which all stamps are higher."""
    return bytes(msgpack.packb({STAMP_KEY: stamp}))


def encode_committed(index: int) -> bytes:
    """Encode the annotation of a marker that commits the transaction's events in frame `index`."""
    return bytes(msgpack.packb({COMMITTED_KEY: index}))


def decode_committed(annotation: Bytes) -> int | None:
    """Return the index of the frame with events that a marker commits, if any."""
    if not len(annotation):
        return None
    committed = _map_of(annotation).get(COMMITTED_KEY)
    if committed is not None and type(committed) is not int:
        raise CorruptRecord("The annotation of a marker has an unknown format.")
    return committed


def decode_annotation(annotation: Bytes) -> list[StreamEvents]:
    """Return the streams and versions of a frame's events. Raises `CorruptRecord`."""
    return read_annotation(annotation, 0).streams


def find_events(annotation: Bytes, stream: str) -> tuple[int, int, int] | None:
    """Return a stream's first version, its count and the records before it, without decoding the
    other streams. Raises `CorruptRecord`."""
    before = 0
    try:
        if len(annotation):
            for row in _map_of(annotation).get(EVENTS_KEY, []):
                if row[0] == stream:
                    return row[1], len(row[2]) // EVENT_ID_BYTES, before // EVENT_ID_BYTES
                before += len(row[2])
    except (TypeError, LookupError) as error:
        raise CorruptRecord(f"An event store's frame has no annotation of ours: {error}") from error
    return None


def read_annotation(annotation: Bytes, time_ms: int) -> Annotation:
    """Decode the annotation of a frame with this append time. Raises `CorruptRecord`."""
    fields = _map_of(annotation) if len(annotation) else {}
    try:
        streams = [StreamEvents(*row) for row in fields.get(EVENTS_KEY, [])]
    except TypeError as error:
        raise CorruptRecord(f"An event store's frame has no annotation of ours: {error}") from error
    stamp = fields.get(STAMP_KEY, stamp_at(time_ms) if streams else 0)
    ranks = fields.get(RANKS_KEY, [])
    if type(stamp) is not int or type(ranks) is not list:
        raise CorruptRecord("An event store's frame has no stamp of ours.")
    return Annotation(streams, stamp, ranks)


def _map_of(annotation: Bytes) -> dict[str, Any]:
    try:
        unpacked = msgpack.unpackb(annotation)
    except (ValueError, TypeError, msgpack.exceptions.UnpackException) as error:
        raise CorruptRecord(f"An event store's frame has no annotation of ours: {error}") from error
    if not isinstance(unpacked, dict):
        raise CorruptRecord("An event store's frame has no annotation of ours.")
    return unpacked


def versions_in(annotation: bytes) -> list[tuple[str, int]]:
    """Return the stream and the version at each offset of a batch."""
    placed = decode_annotation(annotation)
    return [(events.stream, events.first + n) for events in placed for n in range(events.count)]
