"""The work on each record, in Python. `compiled_codec` has the same interface and results.

A record of a batch v2 (KIP-98) is:

    length varint · attributes · timestamp delta varint · offset delta varint
    · key length varint, key · value length varint, value · header count varint
    · per header: name length varint, name, value length varint, value

A varint is zigzag-encoded, 7 bits a byte, at most 10 bytes; the length -1 stands for null.

A row is a record before it is packed: (timestamp, key, value, headers).
"""

from __future__ import annotations

import time
import zlib
from array import array
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate, islice, repeat
from math import floor, isfinite
from struct import Struct
from threading import get_ident
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar

import msgspec

from aegis_cluster.limits import BUFFERED_RECORD_EXTRA_BYTES, PAYLOAD_DEPTH_MAX, RECORD_HEADERS_MAX
from aegis_cluster.wire.layout import APPEND_TIME_BIT, BATCH_HEADER_BYTES
from aegis_cluster.wire.plain_parser import RecordParser
from aegis_cluster.wire.records import (
    IS_JSON,
    IS_TEXT,
    PAYLOAD_HEADER,
    RESERVED_HEADERS,
    TIMESTAMP_MAX,
    TYPES_HEADER,
    ArrowBuffers,
    Encoded,
    KeyPlace,
    RecordColumns,
    Summary,
)

if TYPE_CHECKING:
    from aegis_cluster.wire.layout import BatchHeader, Bytes
    from aegis_cluster.wire.records import Decoders, Header, Headers, Row

T = TypeVar("T")

NAME: Final = "python"

_SEED: Final = 0x9747B28C
_MULTIPLIER: Final = 0x5BD1E995
_MASK32: Final = 2**32 - 1
_MASK64: Final = 2**64 - 1
_SIGN64: Final = 2**63
_words: Final = Struct("<I").iter_unpack
_write_json: Final = msgspec.json.Encoder().encode


def new_buffer(size: int) -> memoryview:
    """Return a writable buffer. Its contents are undefined, so pass on only what was written."""
    return memoryview(bytearray(size))


# ---- keys


def murmur2(data: bytes) -> int:
    """Return the 32-bit murmur2 hash with Kafka's seed, as an unsigned number."""
    length = len(data)
    whole = length & ~3
    state = _SEED ^ length
    for (word,) in _words(data[:whole]):
        word = word * _MULTIPLIER & _MASK32
        state = (state * _MULTIPLIER ^ (word ^ word >> 24) * _MULTIPLIER) & _MASK32
    if length != whole:
        state = (state ^ int.from_bytes(data[whole:], "little")) * _MULTIPLIER & _MASK32
    state = (state ^ state >> 13) * _MULTIPLIER & _MASK32
    return state ^ state >> 15


class _KeyHashes(dict[bytes, int]):
    """Hashes a key by a look-up, and keeps some short ones."""

    def __missing__(self, key: bytes) -> int:
        positive = murmur2(key) & 0x7FFFFFFF
        if len(self) >= 8_192:
            self.clear()
        if len(key) <= 64:
            self[key] = positive
        return positive


def fnv1a(data: bytes) -> int:
    """Return the magnitude of the signed 32-bit FNV-1a hash, as Sarama does."""
    value = 0x811C9DC5
    for byte in data:
        value = (value ^ byte) * 0x01000193 & 0xFFFFFFFF
    return 2**32 - value if value >= 2**31 else value


_KEY_HASHES: Final = _KeyHashes()
_HASHES: Final[dict[str, Callable[[bytes], int]]] = {
    "murmur2": _KEY_HASHES.__getitem__,
    "crc32": zlib.crc32,
    "fnv1a": fnv1a,
}


def partitions_for(keys: Sequence[bytes | None], partitions: int, keyless: int) -> list[int]:
    """Return the partition of each key.

    keyless: the partition for None.
    """
    return [keyless if key is None else _KEY_HASHES[key] % partitions for key in keys]


def grouped(items: Iterable[T], partitions: list[int]) -> dict[int, list[T]]:
    """Return the items of each partition, in their order."""
    groups = defaultdict(list)
    for item, partition in zip(items, partitions, strict=True):
        groups[partition].append(item)
    return groups


# ---- rows


def now_ms() -> int:
    """Return the present time in milliseconds since 1970."""
    return time.time_ns() // 1_000_000


def seconds_to_ms(numbers: list[Any], least: int, most: int) -> list[int] | None:
    """Convert seconds to the milliseconds in which they lie. Half a microsecond is added, because
    the float 1.001 is just below that number.

    Returns None unless all are integers or floats whose results lie strictly between two limits.
    The limits must be below 2**53, where floats are exact.
    """
    if not set(map(type, numbers)) <= {int, float}:
        return None
    try:
        times = [floor(number * 1000.0 + 0.0005) for number in numbers]
    except (ValueError, OverflowError):  # not finite
        return None
    return times if not times or least < min(times) <= max(times) < most else None


def is_plain_json(value: Any) -> bool:
    """Whether a value has only JSON's own types, numbers of 64 bits, and too few lists and dicts to
    be nested too deep."""
    containers = 0
    items = [value]
    for item in items:
        kind = type(item)
        if kind is int:
            if not -_SIGN64 < item < _SIGN64:
                return False
        elif kind is float:
            if not isfinite(item):
                return False
        elif kind is not str and kind is not bool and item is not None:
            containers += 1
            is_object = kind is dict and set(map(type, item)) <= {str}
            if containers > PAYLOAD_DEPTH_MAX or not (is_object or kind is list):
                return False
            items += item.values() if is_object else item
    return True


def usual_row(time_ms: int, value: Any, key: Any, headers: Any) -> Row | None:
    """Encode a message of built-in types as a row that passes `check_row`. Returns None for any
    other message, which the general encoder then accepts or refuses."""
    pairs: Sequence[Header] = ()
    if not 0 <= time_ms <= TIMESTAMP_MAX:
        return None
    try:
        if type(key) is str:
            key = key.encode()
        elif key is not None:
            return None
        if type(value) is not bytes and value is not None:
            if type(value) is str:
                value = value.encode()
                pairs = [IS_TEXT]
            elif is_plain_json(value):
                value = _write_json(value)
                pairs = [IS_JSON]
            elif isinstance(value, Encoded) and value.error is None:
                pairs = list(value.headers) or ()
                value = value.value
            else:
                return None
        if headers is not None:
            extended = list(pairs)
            if type(headers) is not dict or not _add_headers(extended, headers):
                return None
            pairs = extended or ()
    except UnicodeEncodeError:
        return None
    return time_ms, key, value, pairs


def _add_headers(pairs: Headers, headers: dict[Any, Any]) -> bool:
    for name, content in headers.items():
        if type(name) is not str or name in RESERVED_HEADERS or type(content) not in (str, bytes):
            return False
        name.encode()  # refuses surrogates
        pairs.append((name, content.encode() if type(content) is str else content))
    return len(pairs) <= RECORD_HEADERS_MAX


def row_bytes(row: Row) -> int:
    """Return the approximate size of a record in a producer's buffer."""
    size = BUFFERED_RECORD_EXTRA_BYTES + len(row[1] or b"") + len(row[2] or b"")
    if row[3]:
        for name, content in row[3]:
            size += len(name) + len(content or b"")
    return size


def doubtful_rows(rows: list[Row], size_max: int, needs_keys: bool) -> list[int]:
    """Return the indexes of the rows that may break a limit of records or of their topic."""
    return [
        index
        for index, row in enumerate(rows)
        if row_bytes(row) > size_max
        or (needs_keys and row[1] is None)
        or not 0 <= row[0] <= TIMESTAMP_MAX
        or len(row[3]) > RECORD_HEADERS_MAX
    ]


class RowQueue:
    """Rows that wait for their batches. A row may have more items behind its four.

    left: the `row_bytes` that it still accepts.
    size_max: those of the largest row that it accepts.
    """

    __slots__ = ("items", "left", "needs_keys", "size_max")

    def __init__(self, left: int, size_max: int, needs_keys: bool) -> None:
        self.items: list[Any] = []
        self.left = left
        self.size_max = size_max
        self.needs_keys = needs_keys

    def add_usual(self, value: Any, key: Any, headers: Any, extra: object) -> bool:
        """Add the `usual_row` of a message with the present time, if it has one within the limits.

        extra: a fifth item for the row, or None.
        """
        row = usual_row(time.time_ns() // 1_000_000, value, key, headers)
        if row is None:
            return False
        if row[3] or extra is not None or row[1] is None or row[2] is None:
            return self.add(row if extra is None else (*row, extra))
        size = BUFFERED_RECORD_EXTRA_BYTES + len(row[1]) + len(row[2])  # spares two calls
        if size > self.left or size > self.size_max:
            return False
        self.left -= size
        self.items.append(row)
        return True

    def add(self, row: Any) -> bool:
        """Add a row if it is within the limits."""
        size = row_bytes(row)
        if size > self.left or size > self.size_max or (self.needs_keys and row[1] is None):
            return False
        self.left -= size
        self.items.append(row)
        return True


# ---- writing


class _Varints(dict[int, bytes]):
    """Encodes a number by a look-up, and keeps the small ones."""

    def __missing__(self, number: int) -> bytes:
        rest = (number << 1 ^ number >> 63) & _MASK64
        output = bytearray()
        while rest > 0x7F:
            output.append(rest & 0x7F | 0x80)
            rest >>= 7
        output.append(rest)
        if -1 <= number < 8_192:
            self[number] = bytes(output)
        return bytes(output)


_VARINTS: Final = _Varints()
_NULL: Final = _VARINTS[-1]


class RecordWriter:
    """Packs records into one uncompressed batch. A record that fails leaves it unchanged."""

    def __init__(self) -> None:
        self._output = bytearray(BATCH_HEADER_BYTES)
        self.count = 0
        self.first_timestamp = 0
        self.max_timestamp = 0

    @property
    def size(self) -> int:
        """The bytes so far, with the batch's header."""
        return len(self._output)

    def append(
        self,
        offset: int,
        time_ms: int,
        key: bytes | None,
        value: bytes | None,
        headers: Sequence[Header],
    ) -> None:
        """Add a record.

        offset: counted from the batch's first one.
        """
        self._write([(time_ms, key, value, headers)], offset, _SIGN64, _SIGN64)

    def fill(
        self, rows: list[Any], start: int, size_max: int, count_max: int, buffered_max: int
    ) -> tuple[int, int]:
        """Add rows from an index on, while the batch stays within these limits. Its first record
        may exceed `size_max`.

        buffered_max: the limit for the `row_bytes` of the added rows.

        Returns the index of the first row that is left, and the `row_bytes` of the added ones.
        """
        before = self.count
        some = rows[start : start + max(0, count_max - before)]
        buffered = self._write(some, before, size_max, buffered_max)
        return start + self.count - before, buffered

    def _write(self, rows: list[Any], offset: int, size_max: int, buffered_max: int) -> int:
        """Add rows with consecutive offsets while they fit, and return their `row_bytes`."""
        output = self._output
        varints = _VARINTS
        buffered = 0
        last_ms: Any = object()
        for row in rows:
            key = row[1]
            value = row[2]
            if row[0] != last_ms:
                last_ms = row[0]
                first_ms = self.first_timestamp if self.count else last_ms
                prefix = b"\0" + varints[last_ms - first_ms]  # the attributes are unused
            key_size = 0 if key is None else len(key)
            value_size = 0 if value is None else len(value)
            parts = (
                prefix,
                varints[offset],
                _NULL if key is None else varints[key_size],
                key or b"",
                _NULL if value is None else varints[value_size],
                value or b"",
                _packed_headers(row[3]) if row[3] else b"\0",
            )
            body = b"".join(parts)
            record = varints[len(body)] + body
            size = row_bytes(row) if row[3] else BUFFERED_RECORD_EXTRA_BYTES + key_size + value_size
            is_too_large = len(output) + len(record) > size_max and self.count
            if is_too_large or buffered + size > buffered_max:
                break
            output += record
            if last_ms > self.max_timestamp or not self.count:
                self.max_timestamp = last_ms
                self.first_timestamp = first_ms
            self.count += 1
            offset += 1
            buffered += size
        return buffered

    def finish(self) -> bytearray:
        """Return the batch, with zeros for its header."""
        return self._output


def _packed_headers(headers: Sequence[Header]) -> bytes:
    packed = _VARINTS[len(headers)]
    for name, content in headers:
        encoded = str.encode(name)
        packed += _VARINTS[len(encoded)] + encoded
        packed += _NULL if content is None else _VARINTS[len(content)] + content
    return packed


# ---- reading


def read_columns(header: BatchHeader, body: Bytes) -> RecordColumns:
    """Decode the records of a stored batch. Raises `ValueError` with a sentence.

    body: the bytes behind the header, uncompressed.

    Release 0.2 has stored any offsets and any names of headers. So a batch without gaps gets its
    offsets from its header, and what is not UTF-8 is replaced, as by Java's consumer.
    """
    parser = RecordParser(header, body, is_strict=False)
    _, time_deltas, offset_deltas, keys, values, headers = parser.columns()
    base = header.base_offset
    if parser.has_gaps:
        offsets = [base + delta for delta in offset_deltas]
    else:
        offsets = list(range(base, base + len(offset_deltas)))
    if header.attributes & APPEND_TIME_BIT:
        times = [header.max_timestamp] * len(time_deltas)
    else:
        first = header.first_timestamp
        by_time_delta = {
            time_delta: _wrapped(first + time_delta) for time_delta in set(time_deltas)
        }
        times = list(map(by_time_delta.__getitem__, time_deltas))
    return RecordColumns(offsets, times, keys, values, headers if any(headers) else None)


def _wrapped(number: int) -> int:
    """Return the lowest 64 bits, with a sign."""
    return (number + _SIGN64 & _MASK64) - _SIGN64


def validate(header: BatchHeader, body: Bytes, place: KeyPlace | None = None) -> Summary:
    """Check the records of a client's batch by the rules of Kafka's brokers. Raises `ValueError`
    with a sentence.

    Records that pass can be read by every client. So a header's name has to be UTF-8 and a record's
    attributes below 128, which Kafka does not ask for.
    """
    parser = RecordParser(header, body, is_strict=True)
    lengths, time_deltas, offset_deltas, keys, _, headers = parser.columns()
    names = {name for pairs in filter(None, headers) for name, _ in pairs}
    return Summary(
        earliest_ms=header.first_timestamp + min(time_deltas, default=0),
        latest_ms=header.first_timestamp + max(time_deltas, default=0),
        largest=max(lengths, default=0),
        lacks_keys=None in keys,
        has_reserved_headers=any(name.startswith(PAYLOAD_HEADER) for name in names),
        is_usual=offset_deltas == list(range(len(offset_deltas))) and not parser.has_odd_nulls,
        misplaced=-1 if place is None else _first_misplaced(keys, place),
    )


def _first_misplaced(keys: Sequence[bytes | None], place: KeyPlace) -> int:
    hashed = _HASHES[place.partitioner]
    for index, key in enumerate(keys):
        if key and hashed(key) % place.partitions != place.partition:
            return index
    return -1


# ---- Arrow


def read_arrow(batches: list[tuple[BatchHeader, Bytes]]) -> ArrowBuffers:
    """Decode stored batches as `read_columns` does, into one set of buffers."""
    return arrow_buffers([read_columns(header, body) for header, body in batches])


def arrow_buffers(batches: Sequence[RecordColumns]) -> ArrowBuffers:
    """Convert decoded records."""
    pairs = (pair for batch in batches for pairs in filter(None, batch.headers) for pair in pairs)
    return ArrowBuffers(
        array("q", [offset for batch in batches for offset in batch.offsets]).tobytes(),
        array("q", [time_ms for batch in batches for time_ms in batch.timestamps]).tobytes(),
        _binary([key for batch in batches for key in batch.keys]),
        _binary([value for batch in batches for value in batch.values]),
        list(dict.fromkeys(data for name, data in pairs if name == TYPES_HEADER and data)),
    )


def _binary(items: list[bytes | None]) -> list[Bytes]:
    bits = "".join(["0" if item is None else "1" for item in reversed(items)])
    validity = int(bits or "0", 2).to_bytes((len(items) + 7) // 8, "little")
    present = [item or b"" for item in items]
    ends = array("i", accumulate(map(len, present), initial=0))
    return [validity, ends.tobytes(), b"".join(present)]


# ---- messages


def are_shallow(texts: Sequence[bytes]) -> bool:
    """Whether no JSON text has enough brackets to be nested too deep."""
    brackets = b"\0".join(texts).translate(_ONE_BRACKET, _NO_BRACKETS)
    return b"[" * (PAYLOAD_DEPTH_MAX + 1) not in brackets


_ONE_BRACKET: Final = bytes.maketrans(b"{", b"[")
_NO_BRACKETS: Final = bytes(set(range(256)) - set(b"[{\0"))


def expose_slot(kind: type, name: str) -> None:
    """Speed up a read-only property that returns the slot `_name`. Only `compiled_codec` can."""


def iter_messages(
    kind: type[T], place: object, columns: RecordColumns, start: int, decoders: Decoders
) -> Iterator[T]:
    """Yield the records from an index on as messages. Do not continue after an error.

    kind: `ReceivedMessage` or a subclass, whose slots are set without a call of `__init__`.
    place: the topic, partition and source that all these messages share.
    """
    all_headers = columns.headers if columns.has_headers else repeat([])
    rows = zip(
        columns.offsets, columns.timestamps, columns.keys, columns.values, all_headers, strict=False
    )
    decode_key = decoders.key
    decode_payload = decoders.payload
    json_headers = [IS_JSON]
    new_instance = object.__new__
    for offset, time_ms, key, value, headers in islice(rows, start, None) if start else rows:
        message: Any = new_instance(kind)
        is_json = headers and headers == json_headers
        if (headers and not is_json) or not key or not key.isascii():
            message._key = decode_key(key, headers)  # noqa: SLF001
        else:
            message._key = key.decode()  # noqa: SLF001
        if is_json and value and len(value.translate(None, _NO_BRACKETS)) <= PAYLOAD_DEPTH_MAX:
            try:
                payload = decoders.json(value)
            except (ValueError, RecursionError):  # the general decoder words the error
                payload = decode_payload(value, headers)
        else:
            payload = decode_payload(value, headers) if headers else value
        message._payload = payload  # noqa: SLF001
        message._headers = headers  # noqa: SLF001
        message._time_ms = time_ms  # noqa: SLF001
        message._offset = offset  # noqa: SLF001
        message._place = place  # noqa: SLF001
        message._stored_value = value  # noqa: SLF001
        message._stored_headers = headers  # noqa: SLF001
        yield message


class BlockingIterator:
    """Gives one thread the fetched messages in `run.messages`, without a call of the event loop.

    A subclass handles every other case in `read_next`.

    kind: the blocking message class, whose instances reach the event loop through `portal`.
    """

    read_next: Callable[..., Any]

    def __init__(self, run: Any, kind: Any) -> None:
        self.run = run
        self.portal: Any = None
        self.thread = 0
        """Identifies the thread that may take the fetched messages; 0: none."""
        self._kind = kind

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        if self.thread == get_ident():
            try:
                for message in self.run.messages:
                    if type(message) is not self._kind:
                        return self._kind(self.portal, message)
                    message.portal = self.portal
                    return message
            except BaseException as error:
                self.run.messages = ()
                if not isinstance(error, Exception):  # `read_next` raises the others again
                    raise
        return self.read_next(has_frame=True)  # this method adds a Python stack frame


SPEEDS_UP_STEPS: Final = False
"""Whether `AsyncSteps` is faster than a coroutine for each step of `async for`."""


class AsyncSteps:
    """An `__anext__` that takes the messages in `run.messages` without a coroutine. A subclass has
    the coroutine `next_slowly` for every other case, and `fail_run` for a record that fails."""

    run: Any


# The functions below take only usual, valid input, and return None for any other. Their callers
# then handle it in Python, and word the errors. So in this codec, they take nothing.


def split_usual_zmtp(data: bytes, part_bytes_max: int) -> list[list[Any]] | None:
    """Return the messages in ZMTP frames, if all are whole and there is no command."""
    return None


def join_usual_zmtp(message: Sequence[Bytes]) -> bytes | None:
    """Return the ZMTP frames of a message below 64 KiB."""
    return None


def decode_usual_message(kind: type[T], message: Sequence[Bytes]) -> T | None:
    """Decode a small `Request` or `Reply` without maps, floats or deep nesting."""
    return None


class UsualFrames:
    """Handles the frames of a log that hold a batch as it was appended; see `wire.frame`."""

    def __init__(self, header_kind: type, data_kind: int, version: int) -> None:
        pass

    def decode_header(self, buffer: Bytes, position: int) -> Any:
        return None

    def check(self, log_id: int, buffer: Bytes, position: int, previous_chain: bytes | None) -> Any:
        return None

    def encode(self, *arguments: Any) -> Any:
        """Return the header and the bytes, for the arguments of `encode_data_frame`."""
        return None
