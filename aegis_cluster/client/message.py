"""Messages, receipts, and the offsets at which reading starts."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Iterator, Mapping
from copy import copy
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from enum import Enum
from types import MappingProxyType
from typing import (
    TYPE_CHECKING,
    Any,
    ClassVar,
    Final,
    Generic,
    Literal,
    NamedTuple,
    Protocol,
)

from aegis_cluster.basics import arguments
from aegis_cluster.basics.arguments import is_unicode
from aegis_cluster.basics.options import OptionKind
from aegis_cluster.basics.payload_types import PayloadT
from aegis_cluster.basics.text.attribute_hints import MistakenAttribute
from aegis_cluster.client import tracing
from aegis_cluster.errors import Misuse
from aegis_cluster.wire.codec import codec
from aegis_cluster.wire.payload import (
    TASK_HEADER,
    bytes_of,
    decode_key,
    decode_payload,
    decoders,
    encode_key,
    encode_payload,
    without_wrong_headers,
)
from aegis_cluster.wire.records import Decoders, Record

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Seconds, Timeout
    from aegis_cluster.wire.batch import Row
    from aegis_cluster.wire.messages.records import FoundOffsets
    from aegis_cluster.wire.records import RecordColumns
    from aegis_cluster.wire.types import Key


EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
RESERVED_HEADERS: Final = ("aegis", "aegis-key", "aegis-types", TASK_HEADER)
NO_HEADERS: Final[Mapping[str, str | bytes]] = MappingProxyType({})
"""Stands for the headers of a message without any, until the program asks for them."""

_LEFT_OUT: Final[Any] = object()

NOT_DELIVERED: Final = "This message was not read by a subscriber, so it cannot be given back."

now_ms: Final = codec.now_ms


def _requires_payload[M: "Message"](message: type[M]) -> type[M]:
    """Refuse `Message("hello")`, which has a key and no payload.

    The signature distinguishes `Message("hello")` from `Message(key="hello")` without `*args`,
    which would slow down every message.
    """
    # The slots' own setters pass the frozen `__setattr__`, in half the time of `object`'s.
    set_key, set_payload, set_headers, set_timestamp = (
        vars(message)[name].__set__ for name in ("key", "payload", "headers", "timestamp")
    )

    @functools.wraps(message.__init__)
    def __init__(
        self: Message,
        first: Any = None,
        /,
        payload: Any = _LEFT_OUT,
        headers: Any = _LEFT_OUT,
        timestamp: Any = None,
        *,
        key: Any = None,
    ) -> None:
        if first is not None:
            if key is not None:
                raise TypeError("Message() got multiple values for argument 'key'")
            key = first
            if payload is _LEFT_OUT:
                raise TypeError(
                    f"Message({key!r:.60}) would have that key and no payload. To publish a value,"
                    " write Message(payload=…); to delete a key, write Message(key=…)."
                )
        set_key(self, key)
        set_payload(self, None if payload is _LEFT_OUT else payload)
        set_headers(self, {} if headers is _LEFT_OUT else headers)
        set_timestamp(self, timestamp)

    message.__init__ = __init__  # type: ignore[method-assign, assignment]
    return message


class KafkaHeaders(Mapping[str, Any]):
    """The headers of a record from Kafka, for a copy that is the same byte for byte.

    Names may repeat, values may be None, and a key of `bytes` gets no header of ours. As a mapping
    it has the last value of each name.
    """

    def __init__(self, pairs: Iterable[tuple[str, bytes | None]]) -> None:
        self.pairs = [(name, content) for name, content in pairs]
        for name, content in self.pairs:
            if not (
                isinstance(name, str) and is_unicode(name) and isinstance(content, bytes | None)
            ):
                raise Misuse(f"Header {name!r} is {content!r:.60}; give a str with bytes or None.")
        self._last = dict(self.pairs)

    def __getitem__(self, name: str) -> bytes | None:
        return self._last[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._last)

    def __len__(self) -> int:
        return len(self._last)


class StoredHeaders(dict[str, str | bytes]):
    """Headers in which a Kafka client has repeated a name, or left out a value. As a dict it has
    the last value of each name. Published again, an unchanged name has all its `pairs`."""

    def __init__(self, shown: Mapping[str, Any], pairs: Iterable[tuple[str, bytes | None]]) -> None:
        super().__init__(shown)
        self.pairs = [pair for pair in pairs if pair[0] not in RESERVED_HEADERS]

    def restored(self, rows: list[tuple[str, bytes | None]]) -> list[tuple[str, bytes | None]]:
        """Return the headers as they were stored.

        rows: the encoded items of the dict.
        """
        last = {name: content or b"" for name, content in self.pairs}
        same = {name for name, content in rows if last.get(name) == content}
        kept = [pair for pair in self.pairs if pair[0] in same]
        return kept + [row for row in rows if row[0] not in same]


@_requires_payload
@dataclass(frozen=True, slots=True)
class Message:
    """A message to publish. Its first field is the key: write `Message(payload=…)`.

    key: `str`, `bytes` or None. Messages of one key always go to the same partition.
    payload: `bytes`, `str`, a JSON-like value, a model, or None, which deletes the key in a
        compacted topic. A reader gets an equal value; a model only with `type=`. JSON-like values
        may hold decimals, UUIDs, dates, times, durations and bytes.
    headers: names with `str` or `bytes`. A reader gets `str` for UTF-8, and `bytes` for the rest.
    timestamp: a `datetime` with a time zone; default: now. Stored to the millisecond.
    """

    key: str | bytes | None = None
    payload: Any = None
    headers: Mapping[str, str | bytes] = field(default_factory=dict)
    timestamp: datetime | None = None


class ReceivedMessage(Message, Generic[PayloadT]):
    """A message that was read, with its topic, partition and offset.

    It behaves as a frozen dataclass, and is created three times as fast: it has plain private
    fields with read-only properties, and creates the `datetime` and the headers only on request.

    time_ms: milliseconds since 1970, in place of `timestamp`.
    stored_value: the encoded payload, which `nack` decodes again.
    """

    __slots__ = (
        "_headers", "_key", "_offset", "_payload", "_place", "_stored_headers", "_stored_value",
        "_time_ms",
    )  # fmt: skip
    # The properties have no setters. Both lines are needed, since the two methods share one slot of
    # the type: otherwise `__init__` assigns through the `__setattr__` of `Message`, four times as
    # slow.
    __setattr__ = object.__setattr__
    __delattr__ = object.__delattr__

    if not TYPE_CHECKING:
        value = MistakenAttribute("payload")

    def __init__(
        self,
        key: str | bytes | None = None,
        payload: Any = None,
        headers: Mapping[str, str | bytes] = NO_HEADERS,
        timestamp: datetime | None = None,
        topic: str = "",
        partition: int = 0,
        offset: int = 0,
        source: Redelivery | None = None,
        time_ms: int | None = None,
        stored_value: bytes | None = None,
    ) -> None:
        self._key = key
        self._payload = payload
        self._headers: Any = headers
        """A mapping, or the record's list until they are asked for."""
        self._time_ms = time_ms if timestamp is None else to_ms(timestamp)
        self._stored_value = stored_value
        self._stored_headers: Any = headers if isinstance(headers, list) else None
        self._offset = offset
        self._place = topic, partition, source

    @property
    def key(self) -> str | bytes | None:
        """The key, as it was published."""
        return self._key

    @property
    def payload(self) -> PayloadT:
        """The payload as it was published, or as the reader's `type`."""
        return self._payload  # type: ignore[no-any-return]  # checked when it was decoded

    @property
    def headers(self) -> Mapping[str, str | bytes]:
        """The headers, as they were published."""
        if self._headers is NO_HEADERS:
            self._headers = {}
        elif type(self._headers) is list:
            self._headers = _shown(self._headers)
        return self._headers  # type: ignore[no-any-return]

    @property
    def timestamp(self) -> datetime | None:
        """The timestamp of the message, with a time zone, to the millisecond."""
        return None if self._time_ms is None else from_ms(self._time_ms)

    @property
    def topic(self) -> str:
        """The topic from which it was read."""
        return self._place[0]

    @property
    def partition(self) -> int:
        """The partition from which it was read."""
        return self._place[1]

    @property
    def offset(self) -> int:
        """The position of the message in its partition."""
        return self._offset

    @property
    def source(self) -> Redelivery | None:
        """The subscriber that has delivered it, and can deliver it again. It is for this
        package."""
        return self._place[2]

    def _init_arguments(self, source: Redelivery | None = None) -> tuple[Any, ...]:
        """The arguments of `__init__` for an equal message with this source."""
        topic, partition, _ = self._place
        return (
            self._key, self._payload, self._headers, None, topic, partition, self._offset, source,
            self._time_ms,
        )  # fmt: skip

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, ReceivedMessage):
            return NotImplemented
        return ReceivedMessage.__reduce__(self) == ReceivedMessage.__reduce__(other)

    __hash__ = Message.__hash__

    def __reduce__(self) -> tuple[Any, ...]:
        """Copies and pickles have no `source`, so they cannot be acknowledged."""
        key, payload, _, *where = self._init_arguments()
        headers = self.headers
        has_pairs = isinstance(headers, StoredHeaders | KafkaHeaders)
        return ReceivedMessage, (
            key,
            payload,
            copy(headers) if has_pairs else dict(headers),
            *where,
        )

    def __repr__(self) -> str:
        return (
            f"ReceivedMessage(key={self._key!r}, payload={self._payload!r},"
            f" headers={self.headers!r}, timestamp={self.timestamp!r}, topic={self.topic!r},"
            f" partition={self.partition}, offset={self._offset})"
        )

    async def ack(self) -> None:
        """Mark the message as handled. The group's position moves once all messages before it are
        handled, too. It is committed in the background, so this call returns at once. Without a
        group, it only keeps a message from coming again after an error."""
        if self.source is not None:
            self.source.consumer.handled(self)

    async def nack(self, delay: Seconds | None = None) -> None:
        """Have the message delivered again, before any later one of its partition.

        delay: wait at least this long. Other partitions continue meanwhile.

        The call has no effect once the subscriber is closed.

        Raises `Misuse` for a message that was not read by a subscriber.
        """
        if self.source is None:
            raise Misuse(NOT_DELIVERED)
        wait_s = None if delay is None else arguments.seconds(delay, "delay")
        self.source.consumer.hand_out_again(self, wait_s, self._record())

    def _record(self) -> Record | None:
        """The message as it is stored, whatever the application has done to its payload."""
        headers = self._stored_headers
        if headers is None:
            return None
        key, _ = encode_key(self._key)
        return Record(self._offset, self._time_ms or 0, key, self._stored_value, headers)


for _name in ("key", "payload", "offset"):
    codec.expose_slot(ReceivedMessage, _name)


class Redelivery(Protocol):
    """A subscriber, as its messages see it."""

    @property
    def consumer(self) -> Acknowledging: ...


class Acknowledging(Protocol):
    """The object that a message's `ack` and `nack` call."""

    def handled(self, message: ReceivedMessage, /) -> None:
        """Mark the message as handled."""

    def hand_out_again(
        self, message: ReceivedMessage, delay: float | None, record: Record | None, /
    ) -> None:
        """Deliver the message again, before the next one of its partition."""


class Receipt(NamedTuple):
    """The position of a published message. A delayed one has the partition and offset -1.

    timestamp: the time at which the leader stored it.
    """

    topic: str
    partition: int
    offset: int
    timestamp: datetime

    @property
    def id(self) -> str:
        """The name of a delayed message, for `engine.cancel` in any process; otherwise empty."""
        return ""

    @property
    def due(self) -> datetime:
        """The time before which readers do not get the message."""
        return self.timestamp

    async def cancel(self, *, timeout: Timeout = None) -> bool:
        """Cancel a delayed message, as `engine.cancel` does. For any other it is too late."""
        return False


@dataclass(frozen=True, slots=True)
class BatchReceipt:
    """The position of `count` messages that were published together, from `base_offset` on.

    base_offset: -1 with `acks="none"`, which does not wait for it.
    """

    partition: int
    base_offset: int
    count: int


class _Kind(Enum):
    EARLIEST = "earliest"
    LATEST = "latest"
    AT = "at"
    AT_TIME = "at_time"


@dataclass(frozen=True, slots=True)
class Offset:
    """The position at which reading starts."""

    kind: _Kind
    number: int = 0
    """An offset, or milliseconds since 1970."""

    @classmethod
    def at(cls, number: int) -> Offset:
        """Start at this offset in every partition."""
        return cls(_Kind.AT, arguments.integer(number, "offset", least=0))

    @classmethod
    def at_time(cls, time: datetime) -> Offset:
        """Start at the first message with this timestamp or a later one, in every partition. A
        partition without one is read from its end. Raises `Misuse` for a time without a zone."""
        return cls(_Kind.AT_TIME, max(0, to_ms(time)))

    @classmethod
    def of(cls, place: Offset | str | datetime) -> Offset:
        """An `Offset` from `"earliest"`, `"latest"` or a time; an `Offset` is returned as it is.
        Raises `Misuse`."""
        if isinstance(place, datetime):
            return cls.at_time(place)
        by_name = {"earliest": cls.EARLIEST, "latest": cls.LATEST}
        if isinstance(place, str) and place in by_name:
            return by_name[place]
        given: Any = place
        offset: Offset = arguments.instance(given, cls, "the offset", f"give {OFFSET.allowed}")
        return offset

    @property
    def time_ms(self) -> int | None:
        """The time in milliseconds since 1970; None for the other kinds. It is for this package."""
        return self.number if self.kind is _Kind.AT_TIME else None

    EARLIEST: ClassVar[Offset]
    """Start at the first message that the partition has."""
    LATEST: ClassVar[Offset]
    """Start at the end, so that only new messages are read."""

    def resolve(self, *, log_start: int, high_watermark: int, at_time: int | None = None) -> int:
        """The offset at which reading starts in a partition that has these offsets now.

        at_time: the first offset of the batch with the first message from `time_ms` on.

        It is for this package.
        """
        match self.kind:
            case _Kind.EARLIEST:
                return log_start
            case _Kind.LATEST:
                return high_watermark
            case _Kind.AT:
                return self.number
            case _Kind.AT_TIME:
                return high_watermark if at_time is None else at_time


type StartAt = Offset | Literal["earliest", "latest"] | datetime
"""The forms in which calls take an `Offset`."""


def offset_in(offsets: FoundOffsets, start: Offset, end: int) -> int:
    """The offset of `start` in a partition.

    offsets: its present offsets.
    end: the offset of `LATEST`.
    """
    return start.resolve(log_start=offsets.log_start, high_watermark=end, at_time=offsets.at_time)


@dataclass(frozen=True, slots=True)
class PartitionOffsets:
    """The offsets at the beginning and the end of a partition.

    log_start: the first offset that the partition has.
    high_watermark: the first offset that is not committed.
    last_stable_offset: the first offset of the oldest open transaction, or the high watermark.
    """

    log_start: int
    high_watermark: int
    last_stable_offset: int


def to_row(
    message: Any,
    now_ms: int,
    key: Key = None,
    headers: Mapping[str, str | bytes] | None = None,
    timestamp: datetime | None = None,
) -> Row:
    """Encode a `Message` or a plain payload as a record. The other arguments replace the fields of
    the `Message`. Raises `UnsupportedPayload` for values that readers would not get back equal."""
    if isinstance(message, Message):
        key = message.key if key is None else key
        headers = message.headers if headers is None else headers
        timestamp = message.timestamp if timestamp is None else timestamp
        message = message.payload
    tracer = tracing.tracer
    if timestamp is None and tracer is None:
        # The fast path for usual values, which returns None for any other message.
        row = codec.usual_row(now_ms, message, key, headers)
        if row is not None:
            return row
    value, rows = encode_payload(message)
    encoded = None
    if key is not None:
        encoded, key_rows = encode_key(key)
        if key_rows and type(headers) is not KafkaHeaders:
            rows += key_rows
    if headers:
        rows += (
            without_wrong_headers(value, headers.pairs)
            if type(headers) is KafkaHeaders
            else _headers(headers)
        )
    if tracer is not None:
        rows = rows + tracer.headers(rows)
    return now_ms if timestamp is None else to_ms(timestamp), encoded, value, rows or ()


def _headers(headers: Mapping[str, str | bytes]) -> list[tuple[str, bytes | None]]:
    rows: list[tuple[str, bytes | None]] = []
    if type(headers) is not dict:
        arguments.instance(headers, Mapping, "headers", "give a mapping of names to str or bytes")
    for name, content in headers.items():
        if not isinstance(name, str) or name in RESERVED_HEADERS or not is_unicode(name):
            raise Misuse(f"{name!r} cannot be the name of a header.")
        if isinstance(content, str) and is_unicode(content):
            rows.append((str.__str__(name), content.encode()))
        elif isinstance(content, bytes | bytearray | memoryview):
            rows.append((str.__str__(name), bytes_of(content)))
        else:
            raise Misuse(
                f"Header {name!r} is {content!r:.60}; use bytes, or str without surrogates."
            )
    return headers.restored(rows) if isinstance(headers, StoredHeaders) else rows


def from_record(
    topic: str,
    partition: int,
    record: Record,
    source: Redelivery | None = None,
    decode: Callable[[bytes | None, Any], Any] = decode_payload,
) -> ReceivedMessage:
    """Decode a record to a message. Raises `CorruptRecord`."""
    offset, time_ms, key, value, headers = record
    payload = decode(value, headers) if headers else value
    name = None if key is None else decode_key(key, headers)
    stored: Any = headers if type(headers) is list else list(headers)
    kept = None if source is None else value
    return ReceivedMessage(
        name, payload, stored, None, topic, partition, offset, source, time_ms, kept
    )


def _shown(stored: list[tuple[str, bytes | None]]) -> Mapping[str, str | bytes]:
    """Decode the headers of a record, without those of this package."""
    shown = {name: header_from(text) for name, text in stored if name not in RESERVED_HEADERS}
    if shown:
        last = dict(stored)
        if len(last) < len(stored) or None in last.values():
            return StoredHeaders(shown, stored)
    return shown


def from_columns(
    topic: str,
    partition: int,
    columns: RecordColumns,
    source: Redelivery | None,
    start: int = 0,
    kind: type[ReceivedMessage] = ReceivedMessage,
    typed: Decoders | None = None,
) -> Iterator[ReceivedMessage]:
    """Decode records to messages, from an index on. The iterator raises `CorruptRecord` at a
    record that does not decode.

    typed: the decoders of a reader with a type.
    """
    place = topic, partition, source
    return codec.iter_messages(kind, place, columns, start, typed or decoders())


def header_from(content: bytes | None) -> str | bytes:
    """Decode a header: `str` for valid UTF-8, else `bytes`. The record does not store the type."""
    try:
        return (content or b"").decode()
    except UnicodeDecodeError:
        return content or b""


def to_ms(time: datetime) -> int:
    """Convert a time to milliseconds since 1970. Raises `Misuse` for a time without a zone."""
    arguments.instance(time, datetime, "timestamp", "give an aware datetime, as datetime.now(UTC)")
    if time.tzinfo is None:
        raise Misuse("A timestamp needs a time zone; use datetime.now(UTC).")
    return (time - EPOCH) // timedelta(milliseconds=1)


def from_ms(time_ms: int) -> datetime:
    """Convert milliseconds since 1970. Kafka clients can write times outside the years 1 to 9999,
    which become the nearest time that Python has."""
    try:
        return EPOCH + timedelta(milliseconds=time_ms)
    except OverflowError:
        return datetime.max.replace(tzinfo=UTC) if time_ms > 0 else datetime.min.replace(tzinfo=UTC)


Offset.EARLIEST = Offset(_Kind.EARLIEST)
Offset.LATEST = Offset(_Kind.LATEST)


OFFSET: Final = OptionKind(
    '"earliest", "latest", Offset.at(n), or a datetime with a time zone', Offset.of, is_kept=True
)
