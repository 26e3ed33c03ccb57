"""Events as records of a topic, so that every reader of topics can read them too.

The key is the name of the stream. The value is the data, encoded as a payload, and encrypted if the
event has a subject (a person whose key can be destroyed). The headers are `event-type`, `event-id`
(16 bytes), and optionally `event-metadata` (JSON) and `event-subject`. The leader assigns the
version, so it is not in the batch but in the annotation of the frame that holds the batch.
"""

from __future__ import annotations

import time
from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.errors import CorruptRecord, MessageTooLarge, Misuse, UnsupportedPayload
from aegis_cluster.event.model import Event, SealedEvent
from aegis_cluster.event.subjects import ERASED
from aegis_cluster.limits import BATCH_BYTES_MAX, RECORD_EXTRA_BYTES_MAX
from aegis_cluster.wire.event_frames import (
    CHECKSUM_HEADER,
    EVENT_ID_BYTES,
    ID_HEADER,
    METADATA_HEADER,
    SUBJECT_HEADER,
    TYPE_HEADER,
    decode_annotation,
)
from aegis_cluster.wire.payload import (
    PAYLOAD_HEADER,
    TYPES_HEADER,
    as_declared,
    declaration_in,
    decode_payload,
    encode_payload,
)

if TYPE_CHECKING:
    from aegis_cluster.event.subjects import SubjectKeys
    from aegis_cluster.wire.batch import Row
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.records import Headers, Record, RecordColumns

SEALED_HEADER: Final = "event-sealed"
"""Replaces the header with the type of a payload in encrypted events, so that readers without the
key get the data as bytes."""
SEALED_TYPES_HEADER: Final = "event-sealed-types"
"""The declaration of encrypted data. It is encrypted too, because it has the keys of dicts."""
METADATA_TYPES_HEADER: Final = "event-metadata-types"
FRAMING_BYTES: Final = 100
"""The bytes of one event in a batch besides its contents, including the names of its headers."""
_new_event: Final = Event.__new__
_metadata_of: Final = attrgetter("metadata")


def to_rows(stream: str, events: Sequence[Event], keys: SubjectKeys | None = None) -> list[Row]:
    """Encode events as the records of one append to a stream. Raises `UnsupportedPayload`,
    `MessageTooLarge`, `SubjectErased`, `Misuse`."""
    key = stream.encode()
    now_ms = int(time.time() * 1000)
    rows: list[Row] = []
    for event in events:
        value, headers = _encoded(event, keys)
        rows.append((now_ms, key, value, headers))
    return rows


def ids_of(stream: str, events: Sequence[Event]) -> bytes:
    """Join the ids of the events of one append. Raises `Misuse`."""
    ids = [event._id_bytes for event in events]  # noqa: SLF001
    if len(set(ids)) != len(ids):
        raise Misuse(f"An append to {stream!r} has two events with one id. Give each its own.")
    return b"".join(ids)


def subjects_in(records: Iterable[tuple[int, Record]]) -> set[str]:
    """Return the subjects of a stream's records, without decrypting them."""
    headers = (header for _, record in records for header in record.headers)
    return {value.decode() for name, value in headers if name == SUBJECT_HEADER and value}


def checked_size(records: Sequence[Row], info: TopicInfo) -> int:
    """Return the approximate size of a batch with these records. Raises `MessageTooLarge`."""
    limit = info.settings.max_message_bytes
    together = 0
    for _, key, value, headers in records:
        size = len(key or b"") + len(value or b"")
        for _, content in headers:
            size += len(content or b"")
        together += size + FRAMING_BYTES
        if size > limit + RECORD_EXTRA_BYTES_MAX:
            raise MessageTooLarge(
                f"An event of about {size} bytes is over the limit of {limit} of {info.name}.",
                have=size,
                at_most=limit,
            )
    if together + RECORD_EXTRA_BYTES_MAX > BATCH_BYTES_MAX:
        raise MessageTooLarge(
            f"The events of an append take about {together} bytes in a partition, over the limit of"
            f" {BATCH_BYTES_MAX}. Append fewer at a time.",
            have=together,
            at_most=BATCH_BYTES_MAX,
        )
    return together


def _encoded(
    event: Event, keys: SubjectKeys | None
) -> tuple[bytes | None, list[tuple[str, bytes | None]]]:
    # `_types` declares the class and field types of data that was a typed record.
    value, headers = encode_payload(event.data) if event._types is None else event._encoded_data()  # noqa: SLF001
    if event.subject is not None:
        if keys is None:
            raise Misuse(
                "Cannot encrypt an event with a subject, since the store has no keys. Use"
                " EventStore(…, subject_keys=SubjectKeys(…))."
            )
        value, headers = _encrypted(event, event.subject, value or b"", headers, keys)
    return value, _with_description(headers, event)


def to_plain_record(event: Event, stored: Record, *, reveals: bool) -> Record:
    """Return a record with an event in place of the stored one, and nothing encrypted.

    reveals: the data of a subject is in it, unless that is erased.
    """
    value: bytes | None = None
    headers: list[tuple[str, bytes | None]] = []
    if event.subject is not None and not reveals:
        headers.append((SUBJECT_HEADER, event.subject.encode()))
    elif event.data is not ERASED:
        value, headers = event._encoded_data()  # noqa: SLF001
    return stored._replace(value=value, headers=_with_description(headers, event))


def _with_description(
    headers: list[tuple[str, bytes | None]], event: Event
) -> list[tuple[str, bytes | None]]:
    headers.append((TYPE_HEADER, event.event_type.encode()))
    headers.append((ID_HEADER, event._id_bytes))  # noqa: SLF001
    # A program may have set it to anything, which compiled code would refuse with a `TypeError`.
    if given := _metadata_of(event):
        metadata, marker = encode_payload(given)
        if not marker:
            raise UnsupportedPayload(
                "Cannot encode the event's metadata. Give a JSON-like mapping."
            )
        headers.append((METADATA_HEADER, metadata))
        if marker[0][0] == TYPES_HEADER:
            headers.append((METADATA_TYPES_HEADER, marker[0][1]))
    return headers


def _encrypted(
    event: Event, subject: str, value: bytes, headers: Headers, keys: SubjectKeys
) -> tuple[bytes, list[tuple[str, bytes | None]]]:
    event_id = event.event_id
    with keys.cached():
        sealed: list[tuple[str, bytes | None]] = [
            (SEALED_TYPES_HEADER, keys.encrypt(subject, event_id, content or b""))
            if name == TYPES_HEADER
            else (SEALED_HEADER, content)
            for name, content in headers
        ]
        sealed.append((SUBJECT_HEADER, subject.encode()))
        sealed.append((CHECKSUM_HEADER, keys.checksum(subject, event_id, value)))
        return keys.encrypt(subject, event_id, value), sealed


def from_record(
    stream: str,
    version: int,
    partition: int,
    record: Record,
    keys: SubjectKeys | None = None,
) -> Event:
    """Decode an event from a record. Raises `CorruptRecord`."""
    offset, time_ms, _, value, headers = record
    return _made(stream, version, partition, offset, time_ms, value, headers, keys)


def _made(
    stream: str,
    version: int,
    partition: int,
    offset: int,
    time_ms: int,
    value: bytes | None,
    headers: Headers,
    keys: SubjectKeys | None,
) -> Event:
    event = _new_event(Event)
    event.version = version
    event.aggregate_id = stream
    event.partition = partition
    event.offset = offset
    event._time_ms = time_ms  # noqa: SLF001
    try:
        _take_headers(event, dict(headers))
    except (KeyError, AttributeError, ValueError, TypeError, CorruptRecord) as error:
        raise CorruptRecord(
            f"Version {version} of stream {stream!r} is not an event: {error!r}.",
            partition=partition,
            offset=offset,
        ) from error
    if event.subject is None:
        event._decode_data(value, headers)  # noqa: SLF001
    elif keys is None:
        return SealedEvent._sharing(event)  # noqa: SLF001
    else:
        _decrypt(event, event.subject, value or b"", headers, keys)
    return event


def _take_headers(event: Event, headers: dict[str, bytes | None]) -> None:
    event.event_type = headers[TYPE_HEADER].decode()  # type: ignore[union-attr]
    event._id = _checked_id(headers[ID_HEADER])  # noqa: SLF001
    metadata = headers.get(METADATA_HEADER)
    event.metadata = {} if metadata is None else _json(metadata)
    if metadata is not None and (types := headers.get(METADATA_TYPES_HEADER)):
        event.metadata = as_declared(event.metadata, declaration_in([(TYPES_HEADER, types)]))
    subject = headers.get(SUBJECT_HEADER)
    event.subject = None if subject is None else subject.decode()


def _checked_id(event_id: bytes | None) -> bytes:
    if event_id is None or len(event_id) != EVENT_ID_BYTES:
        raise ValueError(event_id)
    return event_id


def _decrypt(event: Event, subject: str, value: bytes, headers: Headers, keys: SubjectKeys) -> None:
    data = keys.decrypt(subject, event.event_id, value)
    if data is None:
        event.data = ERASED
        event._types = None  # noqa: SLF001
        return
    sealed = [(PAYLOAD_HEADER, mark) for name, mark in headers if name == SEALED_HEADER]
    if types := dict(headers).get(SEALED_TYPES_HEADER):
        sealed.insert(0, (TYPES_HEADER, keys.decrypt(subject, event.event_id, types)))
    event._decode_data(data, sealed)  # noqa: SLF001


def events_of(
    partition: int,
    batch: RecordColumns,
    wanted: Callable[[str], bool] | None = None,
    keys: SubjectKeys | None = None,
) -> list[Event]:
    """Decode the events of one batch, with the versions from its annotation.

    wanted: whether to return the events of a stream.

    Raises `CorruptRecord`.
    """
    events: list[Event] = []
    placed = decode_annotation(batch.annotation)
    offsets = batch.offsets
    times = batch.timestamps
    values = batch.values
    headers = batch.headers
    offset = batch.base_offset
    for span in placed:
        count = span.count
        if wanted is None or wanted(span.stream):
            # The batch may begin in the middle of an append, because reading started there.
            row = bisect_left(offsets, offset)
            stream = span.stream
            first = span.first - offset
            while row < len(offsets) and (at := offsets[row]) < offset + count:
                events.append(
                    _made(
                        stream, first + at, partition, at, times[row], values[row], headers[row],
                        keys,
                    )
                )  # fmt: skip
                row += 1
        offset += count
    return events


def _json(data: bytes) -> dict[str, Any]:
    value = decode_payload(data, [(PAYLOAD_HEADER, b"j")])
    if not isinstance(value, dict):
        raise TypeError("its metadata is not a mapping")
    return value
