"""The forms that records have outside of a batch, and the names of our headers.

The record codec takes and returns these; see `wire.codec`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import repeat
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

import msgspec

if TYPE_CHECKING:
    from aegis_cluster.wire.layout import Bytes

type Header = tuple[str, bytes | None]
type Headers = list[Header]
type Row = tuple[int, bytes | None, bytes | None, Sequence[tuple[str, bytes | None]]]
"""One record to pack: timestamp_ms, key, value, headers."""

NO_TIMESTAMP: Final = -1
"""Kafka's value for a record without a timestamp. We never write it."""
TIMESTAMP_MAX: Final = 2**62
"""Differences between two timestamps up to this one fit 64 bits."""

PAYLOAD_HEADER: Final = "aegis"
"""Names the kind of a payload. The names of all our headers begin with this."""
KEY_HEADER: Final = "aegis-key"
TYPES_HEADER: Final = "aegis-types"
"""Declares the types that JSON lacks.

It counts only before `PAYLOAD_HEADER`: behind it, a client of an earlier release has copied it from
another message.
"""
TASK_HEADER: Final = "aegis-task-terms"
"""Holds the options of a task, such as its priority."""
RESERVED_HEADERS: Final = frozenset({PAYLOAD_HEADER, KEY_HEADER, TYPES_HEADER, TASK_HEADER})
"""Header names that users may not use."""
IS_TEXT: Final = PAYLOAD_HEADER, b"s"
IS_JSON: Final = PAYLOAD_HEADER, b"j"


class Encoded(msgspec.Struct, frozen=True):
    """A payload that was encoded early, so that later changes of its object have no effect.

    error: why it cannot be encoded; `encode_payload` raises it.
    """

    value: bytes | None
    headers: Sequence[Header]
    error: Exception | None = None


class Summary(NamedTuple):
    """A summary of the records in a client's batch.

    largest: the bytes of the largest record, without its length.
    is_usual: their offsets are 0, 1, 2, …, and what is missing has the length -1.
    misplaced: the position of the first record whose key belongs elsewhere, or -1.
    """

    earliest_ms: int
    latest_ms: int
    largest: int
    lacks_keys: bool
    has_reserved_headers: bool
    is_usual: bool
    misplaced: int


class KeyPlace(NamedTuple):
    """The partition, of so many, into which a partitioner has to put each key that is not empty."""

    partitioner: str
    partitions: int
    partition: int


class ArrowBuffers(NamedTuple):
    """Records in Arrow's layout.

    offsets, timestamps: the data of arrays of `int64`.
    keys, values: the validity, offsets and data of arrays of `binary`.
    types: the different contents of their `TYPES_HEADER`.
    """

    offsets: Bytes
    timestamps: Bytes
    keys: list[Bytes]
    values: list[Bytes]
    types: list[bytes]


class Decoders(NamedTuple):
    """The functions that turn the fields of a record into those of a message.

    reader: gets our headers of a record, and returns a quicker function for such values, or None.
        Where that function raises, `payload` decides. `bytes` says that values stay as they are.
    """

    key: Callable[[bytes | None, Headers], Any]
    payload: Callable[[bytes | None, Headers], Any]
    reader: Callable[[Sequence[Header]], Callable[[bytes], Any] | None]


class Record(NamedTuple):
    """A record as it is stored."""

    offset: int
    timestamp_ms: int
    key: bytes | None
    value: bytes | None
    headers: Headers


_MAKE_RECORD: Final[Callable[[Any], Record]] = partial(tuple.__new__, Record)


class PackedFields(Protocol):
    """The keys and values of a batch, still in the batch's bytes."""

    def unpack(self) -> tuple[list[bytes | None], list[bytes | None]]: ...


@dataclass(slots=True, eq=False)
class RecordColumns:
    """The records of one batch, column by column.

    Columns hold only bytes and numbers, which Python's garbage collector ignores. It would scan
    record objects again and again while they wait for their reader, which took two thirds of the
    time of reading.
    """

    offsets: list[int]
    timestamps: list[int]
    """Milliseconds since 1970."""
    keys: list[bytes | None]
    values: list[bytes | None]
    _headers: list[Headers] | None
    """The headers; None if no record has any. Records may share a list, so none is changed."""
    annotation: bytes = b""
    """The metadata in the batch's frame, if the reader has set it."""
    base_offset: int = 0
    """The batch's first offset, even if that record was removed."""
    appended_ms: int | None = None
    """The leader's clock when it appended the frame, or None if the reader has not set it. It
    never decreases within a partition.
    """
    fingerprint: int = 0
    """Identifies the frame by time and hash, if the reader has set it."""
    uncompressed_bytes: int = 0
    """The size of the batch's records, if the reader has set it."""
    packed: PackedFields | None = None
    """The source of `keys` and `values` until their first use. Messages are made straight from it,
    which spares a reader a fifth of its time."""

    @classmethod
    def of_packed(
        cls,
        offsets: list[int],
        timestamps: list[int],
        packed: PackedFields,
        headers: list[Headers] | None,
    ) -> RecordColumns:
        """Make columns whose keys and values are unpacked at their first use."""
        columns = cls(offsets, timestamps, [], [], headers, packed=packed)
        del columns.keys, columns.values
        return columns

    def unpack(self) -> None:
        """Copy the keys and values out of the batch, whose bytes may then change or be freed."""
        if (packed := self.packed) is not None:
            self.keys, self.values = packed.unpack()
            self.packed = None

    if not TYPE_CHECKING:  # type checkers would accept any name

        def __getattr__(self, name: str) -> Any:
            if name in ("keys", "values"):
                self.unpack()
            return object.__getattribute__(self, name)

    @classmethod
    def of(cls, records: Sequence[Record]) -> RecordColumns:
        """Make columns from records."""
        headers = [record.headers for record in records]
        return cls(
            [record.offset for record in records],
            [record.timestamp_ms for record in records],
            [record.key for record in records],
            [record.value for record in records],
            headers if any(headers) else None,
        )

    def __len__(self) -> int:
        return len(self.offsets)

    def after(self, count: int) -> RecordColumns:
        """Return the records without the first `count`."""
        return self.part(count, len(self))

    def part(self, first: int, end: int) -> RecordColumns:
        """Return the records at positions `first` to `end`, `end` excluded."""
        some = slice(first, end)
        return RecordColumns(
            self.offsets[some],
            self.timestamps[some],
            self.keys[some],
            self.values[some],
            None if self._headers is None else self._headers[some],
            self.annotation,
            self.base_offset,
            self.appended_ms,
            self.fingerprint,
        )

    @property
    def first_offset(self) -> int:
        return self.offsets[0]

    @property
    def last_offset(self) -> int:
        return self.offsets[-1]

    @property
    def has_headers(self) -> bool:
        """Whether any record has headers."""
        return self._headers is not None

    @property
    def headers(self) -> list[Headers]:
        return [[]] * len(self.offsets) if self._headers is None else self._headers

    def records(self) -> list[Record]:
        """Return the records as objects."""
        return list(self.records_from(0))

    def records_from(self, first: int) -> Iterator[Record]:
        """Yield the records from a position on."""
        indexes = range(first, len(self))
        headers = repeat([]) if self._headers is None else map(self._headers.__getitem__, indexes)
        columns = (self.offsets, self.timestamps, self.keys, self.values)
        rests = (column if not first else map(column.__getitem__, indexes) for column in columns)
        return map(_MAKE_RECORD, zip(*rests, headers, strict=False))
