"""Events, and the results of appends and descriptions."""

from __future__ import annotations

import os
import uuid
from collections.abc import Mapping, Sequence
from contextlib import suppress
from copy import copy
from dataclasses import dataclass
from enum import IntEnum
from typing import TYPE_CHECKING, Any, Self

from aegis_cluster.basics.arguments import is_unicode
from aegis_cluster.basics.text.attribute_hints import MistakenAttribute
from aegis_cluster.client.message import from_ms
from aegis_cluster.errors import Misuse, SubjectKeyMissing
from aegis_cluster.wire.copies import copy_value
from aegis_cluster.wire.event_frames import ANY, EXISTS, NO_STREAM
from aegis_cluster.wire.payload import (
    IS_JSON,
    TYPES_HEADER,
    declaration_in,
    decode_payload,
    encode_payload,
)

if TYPE_CHECKING:
    from datetime import datetime

    from aegis_cluster.basics.payload_types import ModelT, TypeOf
    from aegis_cluster.wire.payload import Header

CORRELATION_ID = "correlation_id"
CAUSATION_ID = "causation_id"


class ExpectedVersion(IntEnum):
    """Conditions that an append can set for its stream instead of a version number."""

    ANY = ANY
    """The stream may have any version."""
    NO_STREAM = NO_STREAM
    """The stream has no events, or was deleted."""
    EXISTS = EXISTS
    """The stream has events."""


class Event:
    """An event of a stream, with its type and data.

    event_type: the name of what happened.
    data: a JSON-like value, text or bytes, which a reader gets equal; or a model, which it gets
        from `data_as`.
    metadata: a JSON-like mapping with further information.
    event_id: a UUID by which a repeated append is recognised; default: a new one.

    An event that was read also has `version`, `aggregate_id` (the name of its stream), `timestamp`,
    `partition` and `offset`. They are None in a new event.
    """

    __slots__ = (
        "_id",
        "_time_ms",
        "_types",
        "_upcast_from",
        "aggregate_id",
        "data",
        "event_type",
        "metadata",
        "offset",
        "partition",
        "subject",
        "version",
    )  # fmt: skip
    _upcast_from: tuple[str, ...]
    """The types whose upcasters have made it. It is set only if there are any."""

    if not TYPE_CHECKING:
        # Reading one of these raises an error that names the right attribute.
        type = MistakenAttribute("event_type")
        payload = MistakenAttribute("data")

    def __init__(
        self,
        event_type: str,
        data: Any = None,
        metadata: Mapping[str, Any] | None = None,
        event_id: uuid.UUID | str | None = None,
        *,
        correlation_id: str | None = None,
        causation_id: str | None = None,
        subject: str | None = None,
    ) -> None:
        """Create an event. Raises `Misuse` for an empty type, for metadata that is not a mapping,
        and for an invalid id.

        correlation_id, causation_id: stored in the metadata; see `caused_by`.
        subject: the person that the data is about. The data is encrypted with that person's key
            (`SubjectKeys`), so that it can be erased. Type, metadata and the name of the stream are
            not encrypted.
        """
        if not isinstance(event_type, str) or not event_type or not is_unicode(event_type):
            raise Misuse(
                f"Invalid event type {event_type!r}. Give a non-empty string that UTF-8 can encode."
            )
        if metadata is not None and not hasattr(metadata, "keys"):
            raise Misuse(f"Invalid event metadata {metadata!r}. Give a mapping of names to values.")
        if subject is not None and (not isinstance(subject, str) or not subject):
            raise Misuse(f"Invalid event subject {subject!r}. Give the name of a person.")
        self.event_type = event_type
        self.data: Any = {} if data is None else data
        self.metadata: dict[str, Any] = dict(metadata) if metadata else {}
        if correlation_id is not None:
            self.metadata[CORRELATION_ID] = correlation_id
        if causation_id is not None:
            self.metadata[CAUSATION_ID] = causation_id
        self._id: uuid.UUID | bytes = _new_id() if event_id is None else _id_from(event_id)
        self.subject = subject
        self.version: int | None = None
        self.aggregate_id: str | None = None
        self.partition: int | None = None
        self.offset: int | None = None
        self._time_ms: int | None = None
        self._types: bytes | None = None
        """The declaration of the model that its data was: its class, and the types of fields."""

    def data_as(self, type: TypeOf[ModelT]) -> ModelT:
        """The data as a checked value of a type, as with `type=` of `engine.subscribe`. Raises
        `CorruptRecord` if it does not fit."""
        from aegis_cluster.wire.models.reading import Branch, model_of  # few programs need it

        data: ModelT
        if self._types is None and isinstance(self.data, dict):
            data = model_of(type).convert(Branch(self.event_type, self.data))
        else:
            data = model_of(type).decode(*self._encoded_data())
        return data

    def _encoded_data(self) -> tuple[bytes | None, list[Header]]:
        value, headers = encode_payload(self.data)
        if self._types is not None and headers == [IS_JSON]:
            headers.insert(0, (TYPES_HEADER, self._types))
        return value, headers

    def _decode_data(self, value: bytes | None, headers: Sequence[Header]) -> None:
        self.data = decode_payload(value, headers)
        is_model = headers and headers[0][0] == TYPES_HEADER and not declaration_in(headers).values
        self._types = headers[0][1] if is_model else None

    @property
    def event_id(self) -> uuid.UUID:
        """The UUID of the event, by which a repeated append is recognised."""
        event_id = self._id
        if type(event_id) is bytes:  # created on request, because few programs use it
            event_id = self._id = uuid.UUID(bytes=event_id)
        return event_id  # type: ignore[return-value]  # narrowed by its type above

    @property
    def _id_bytes(self) -> bytes:
        """The sixteen bytes of `event_id`."""
        event_id = self._id
        return event_id if isinstance(event_id, bytes) else event_id.bytes

    @property
    def timestamp(self) -> datetime | None:
        """The time of the append, by the clock of the application that appended the event."""
        return None if self._time_ms is None else from_ms(self._time_ms)

    @property
    def correlation_id(self) -> str | None:
        """An id that all events with the same first cause share."""
        return self.metadata.get(CORRELATION_ID)

    @property
    def causation_id(self) -> str | None:
        """The id of the event that caused this one."""
        return self.metadata.get(CAUSATION_ID)

    def caused_by(self, cause: Event) -> Event:
        """Store in the metadata that another event has caused this one. Returns this event."""
        self.metadata[CAUSATION_ID] = str(cause.event_id)
        self.metadata[CORRELATION_ID] = cause.correlation_id or str(cause.event_id)
        return self

    def _take_place_of(self, stored: Event) -> None:
        """Take over the id, time, stream, version, offset and subject of a stored event, and the
        metadata that this one lacks. The result of an upcaster gets them in this way."""
        for name in ("_id", "_time_ms", "aggregate_id", "offset", "partition", "version"):
            setattr(self, name, getattr(stored, name))
        self.subject = stored.subject or self.subject
        self.metadata = stored.metadata | self.metadata

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Event):
            return NotImplemented
        return self._values() == other._values()

    __hash__ = None  # type: ignore[assignment]  # its data may change

    def _values(self) -> tuple[Any, ...]:
        return (
            self.event_id, self.event_type, _shown_data(self), self.metadata, self.version,
            self.aggregate_id,
        )  # fmt: skip

    def __repr__(self) -> str:
        where = "" if self.version is None else f", {self.aggregate_id!r} version {self.version}"
        return f"Event({self.event_type!r}, {_shown_data(self)!r}{where})"


class SealedEvent(Event):
    """An event that may lack its `data`, because it was read without its subject's key."""

    __slots__ = ()

    @classmethod
    def _sharing(cls, event: Event) -> Self:
        """Return an event of this class that shares all that the given one has."""
        made = cls.__new__(cls)
        for name in Event.__slots__:
            with suppress(AttributeError):
                setattr(made, name, object.__getattribute__(event, name))
        return made

    def __copy__(self) -> Self:
        return self._sharing(self)

    if not TYPE_CHECKING:  # type checkers would accept any name

        def __getattr__(self, name: str) -> Any:
            if name not in ("data", "_types"):
                return object.__getattribute__(self, name)
            raise SubjectKeyMissing(
                f"Version {self.version} of {self.aggregate_id!r} is encrypted with the key of the"
                f" subject {self.subject!r}. Read it with the application's store:"
                " EventStore(…, subject_keys=SubjectKeys(…)), or --store in a command.",
                subject=self.subject,
            )


def is_sealed(event: Event) -> bool:
    """Whether an event's data is encrypted, and its reader has no keys."""
    try:
        object.__getattribute__(event, "data")
    except AttributeError:
        return True
    return False


def _shown_data(event: Event) -> Any:
    return ... if is_sealed(event) else event.data


class OwnedEvents(list[Event]):
    """Events that the application has no reference to, and that so need no copy."""

    __slots__ = ()


def copy_event(event: Event) -> Event:
    """Return an equal event with its own data and metadata."""
    if type(event) is Event:
        duplicate = Event.__new__(Event)
        for name in Event.__slots__:
            setattr(duplicate, name, getattr(event, name, ()))
    elif isinstance(event, Event):
        duplicate = copy(event)
    else:
        return event  # the caller refuses it
    if event.subject is None or not is_sealed(event):
        duplicate.data = copy_value(event.data)
    duplicate.metadata = copy_value(event.metadata)
    return duplicate


def _new_id() -> bytes:
    """The bytes of a random UUID, at a third of the cost of `uuid4`."""
    raw = bytearray(os.urandom(16))
    raw[6] = raw[6] & 0x0F | 0x40
    raw[8] = raw[8] & 0x3F | 0x80
    return bytes(raw)


def _id_from(value: uuid.UUID | str) -> uuid.UUID:
    if isinstance(value, uuid.UUID):
        return value
    try:
        return uuid.UUID(value)
    except ValueError, AttributeError, TypeError:
        raise Misuse(f"Invalid event id {value!r}. Give a UUID.") from None


@dataclass(frozen=True, slots=True)
class Appended:
    """The position of appended events: versions `first_version` to `version` of `stream`.

    It can be the `expected_version` of the next append.
    """

    stream: str
    first_version: int
    version: int
    partition: int
    offset: int

    def __index__(self) -> int:
        return self.version


@dataclass(frozen=True, slots=True)
class StreamInfo:
    """The versions of a stream, and whether it was deleted.

    version: the version of the newest event; -1: there is none.
    first_version: the oldest version that `load` returns, unless `max_age` hides it.
    deleted: whether the stream is deleted until the next append.
    tombstone: whether it is deleted permanently.
    """

    stream: str
    version: int
    first_version: int
    deleted: bool
    tombstone: bool

    @property
    def exists(self) -> bool:
        """Whether the stream has events and is not deleted."""
        return self.version >= 0 and not self.deleted and not self.tombstone
