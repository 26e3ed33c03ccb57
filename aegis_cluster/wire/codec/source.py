# cython: language_level=3, annotation_typing=False, nonecheck=True, wraparound=False
# cython: auto_pickle=False, binding=False
"""The work on each record. This file runs as it is, and Cython compiles it with the C types of
`source.pxd`.

A record of a batch v2 (KIP-98) is:

    length varint · attributes · timestamp delta varint · offset delta varint
    · key length varint, key · value length varint, value · header count varint
    · per header: name length varint, name, value length varint, value

A varint is zigzag-encoded, 7 bits a byte, at most 10 bytes; the length -1 stands for null.

A row is a record before it is packed: (timestamp, key, value, headers).

Compiled, the variables named `data` and `target` are mostly pointers, and integers have a fixed
size. So only `_Parser` finds positions in a batch, and checks each against the end. Output goes
only into space that was reserved for it, and results that may overflow are masked.
"""

from __future__ import annotations

import time
import zlib
from array import array
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import UTC, date, datetime, timedelta
from datetime import time as time_of_day
from decimal import Decimal
from enum import Enum
from typing import TYPE_CHECKING, Any, Self, TypeAlias, TypeVar
from uuid import UUID

import msgspec

import aegis_cluster.wire.codec.machine as machine
from aegis_cluster import limits
from aegis_cluster.basics.arguments import is_unicode
from aegis_cluster.wire import layout, records, shapes
from aegis_cluster.wire.types import TYPES, types_at

if TYPE_CHECKING:
    from aegis_cluster.wire.layout import BatchHeader, Bytes
    from aegis_cluster.wire.records import (
        ArrowBuffers,
        Decoders,
        Header,
        Headers,
        KeyPlace,
        RecordColumns,
        Row,
        Summary,
    )
    from aegis_cluster.wire.types import Types

T = TypeVar("T")

NAME = "compiled" if machine.IS_COMPILED else "python"
BUILT_FROM = machine.SOURCE_CRC

# Compiled code reads these names without a look-up.
_BATCH_HEADER_BYTES = layout.BATCH_HEADER_BYTES
_ROW_EXTRA_BYTES = limits.BUFFERED_RECORD_EXTRA_BYTES
_HEADERS_MAX = limits.RECORD_HEADERS_MAX
_DEPTH_MAX = limits.PAYLOAD_DEPTH_MAX
_TIMESTAMP_MAX = records.TIMESTAMP_MAX
_RESERVED_HEADERS = records.RESERVED_HEADERS
_RESERVED_PREFIX = records.PAYLOAD_HEADER.encode()
_TYPES_HEADER = records.TYPES_HEADER.encode()
_KEY_HEADER = records.KEY_HEADER
_SHAPE_HEADERS = shapes.HEADERS
_ENCODED = records.Encoded
_DECIMAL, _UUID, _UTC = Decimal, UUID, UTC
_DATETIME, _DATE, _TIME, _TIMEDELTA = datetime, date, time_of_day, timedelta

_JSON_HEADERS = [records.IS_JSON]  # rows share such lists, and nobody changes a row
_TEXT_HEADERS = [records.IS_TEXT]
_FROM_TEXT = {name: row.from_text for name, row in TYPES.items()}
_write_json = msgspec.json.Encoder().encode

_MASK32 = 0xFFFFFFFF
_MASK64 = 0xFFFFFFFFFFFFFFFF
_INT64_MAX = 0x7FFFFFFFFFFFFFFF


def _as_bytes(buffer: Any) -> Any:
    """Return None or bytes as they are, and a copy of any other buffer."""
    if buffer is None or type(buffer) is bytes:
        return buffer
    return bytes(memoryview(buffer))


def new_buffer(size: int) -> memoryview:
    """Return a writable buffer. Its contents are undefined, so pass on only what was written."""
    buffer = bytearray()
    machine.resize(buffer, max(size, 0))
    return memoryview(buffer)


# ---- keys

_MURMUR_SEED = 0x9747B28C
_MURMUR_FACTOR = 0x5BD1E995
_FNV_SEED = 0x811C9DC5
_FNV_FACTOR = 0x01000193

# What a byte adds to the state of a CRC-32, if 0 to 3 more bytes follow it.
_CRC_TABLE = bytearray(
    array(
        "q",
        [
            zlib.crc32(bytes([index % 256]) + bytes(index // 256), _MASK32) ^ _MASK32
            for index in range(1024)
        ],
    )
)
_CRC_STEPS = machine.int64s(_CRC_TABLE)


def _little_endian(data: bytes, start: int, size: int) -> int:
    word = 0
    for index in range(size):
        byte = data[start + index]
        word |= byte << 8 * index
    return word


def _murmur2(data: bytes, start: int, size: int) -> int:
    state = _MURMUR_SEED ^ size
    end = start + size
    while start + 4 <= end:
        word = _little_endian(data, start, 4) * _MURMUR_FACTOR & _MASK32
        state = (state * _MURMUR_FACTOR ^ (word ^ word >> 24) * _MURMUR_FACTOR) & _MASK32
        start += 4
    if start < end:
        state = (state ^ _little_endian(data, start, end - start)) * _MURMUR_FACTOR & _MASK32
    state = (state ^ state >> 13) * _MURMUR_FACTOR & _MASK32
    return state ^ state >> 15


def _positive_murmur2(data: bytes, start: int, size: int) -> int:
    return _murmur2(data, start, size) & 0x7FFFFFFF


def _fnv1a(data: bytes, start: int, size: int) -> int:
    state = _FNV_SEED
    for at in range(start, start + size):
        state = (state ^ data[at]) * _FNV_FACTOR & _MASK32
    return _MASK32 - state + 1 if state >> 31 else state


def _crc32(data: bytes, start: int, size: int) -> int:
    state = _MASK32
    end = start + size
    while start + 4 <= end:
        state ^= _little_endian(data, start, 4)
        state = (
            _CRC_STEPS[768 + (state & 0xFF)]
            ^ _CRC_STEPS[512 + (state >> 8 & 0xFF)]
            ^ _CRC_STEPS[256 + (state >> 16 & 0xFF)]
            ^ _CRC_STEPS[state >> 24]
        )
        start += 4
    for at in range(start, end):
        state = _CRC_STEPS[(state ^ data[at]) & 0xFF] ^ state >> 8
    return state ^ _MASK32


def _hash_of(partitioner: str) -> Callable[[bytes, int, int], int]:
    if partitioner == "murmur2":
        return _positive_murmur2
    if partitioner == "crc32":
        return _crc32
    if partitioner == "fnv1a":
        return _fnv1a
    raise KeyError(partitioner)


def murmur2(key: bytes) -> int:
    """Return the 32-bit murmur2 hash with Kafka's seed, as an unsigned number."""
    content = _as_bytes(key)
    size = len(content)
    return _murmur2(content, 0, size)


def fnv1a(key: bytes) -> int:
    """Return the magnitude of the signed 32-bit FNV-1a hash, as Sarama does."""
    content = _as_bytes(key)
    size = len(content)
    return _fnv1a(content, 0, size)


def partitions_for(keys: Sequence[bytes | None], partitions: int, keyless: int) -> list[int]:
    """Return the partition of each key.

    keyless: the partition for None.
    """
    found = []
    for key in keys:
        if key is None:
            found.append(keyless)
        else:
            content = _as_bytes(key)
            found.append(_positive_murmur2(content, 0, len(content)) % partitions)
    return found


def grouped(items: Iterable[T], partitions: list[int]) -> dict[int, list[T]]:
    """Return the items of each partition, in their order."""
    groups: dict[int, list[T]] = {}
    for index, item in enumerate(items):
        partition = partitions[index]
        group = groups.get(partition)
        if group is None:
            group = []
            groups[partition] = group
        group.append(item)
    return groups


# ---- values that certainly come back as they were

_PLANNED_DEPTH_MAX = _DEPTH_MAX // 2
_SHAPED_VALUES_MAX = 2**20
"""A value that contains one list many times over may have far more values than its memory shows."""
_ITEM_SHAPES_MAX = 16
_PLAIN = ""


def is_plain_json(value: Any) -> bool:
    """Whether a value has only JSON's own types, numbers of 64 bits, and too few lists and dicts to
    be nested too deep."""
    return _containers_left(value, _DEPTH_MAX) >= 0


def _containers_left(value: Any, left: int) -> int:
    """Subtract the lists and dicts of a value from a number. Returns -1 if it is no plain JSON."""
    kind = type(value)
    if kind is str or kind is bool or value is None:
        return left
    if kind is int:
        return left if _is_small(value) else -1
    if kind is float:
        return left if machine.is_finite(value) else -1
    return _left_after_container(value, left - 1)


def _left_after_container(value: Any, left: int) -> int:
    kind = type(value)
    if kind is dict and left >= 0:
        entries = value
        for name, item in entries.items():
            left = _containers_left(item, left) if type(name) is str else -1
            if left < 0:
                break
        return left
    if kind is list and left >= 0:
        items = value
        for item in items:
            left = _containers_left(item, left)
            if left < 0:
                break
        return left
    return -1


def _is_small(integer: Any) -> bool:
    number = machine.saturated(integer)
    return -_INT64_MAX < number < _INT64_MAX


def _scalar_shape(value: Any) -> str | None:
    """Return the name of a value's type in `TYPES`, or `_PLAIN` for a type of JSON.

    Returns None unless msgspec writes the text that `TYPES` has for it, and that text is exact.
    """
    kind = type(value)
    if kind is str:
        return _PLAIN if machine.is_ascii(value) or is_unicode(value) else None
    if kind is int:
        return _PLAIN if _is_small(value) else None
    if kind is float:
        return _PLAIN if machine.is_finite(value) else None
    if kind is bool:
        return _PLAIN
    if value is None:
        return "null"
    if kind is _DECIMAL:
        return "decimal" if value.is_finite() else None
    if kind is _UUID:
        return "uuid"
    if kind is _DATETIME:
        return "timestamp" if _has_exact_offset(value) else None
    if kind is _DATE:
        return "date"
    if kind is _TIME:
        return "time" if _has_exact_offset(value) else None
    if kind is _TIMEDELTA:
        return "duration"
    return "bytes" if kind is bytes else None


def _has_exact_offset(moment: Any) -> bool:
    """msgspec and Pydantic write an offset from UTC in whole minutes."""
    zone = moment.tzinfo
    if zone is None or zone is _UTC:
        return True
    offset = moment.utcoffset()
    return offset is not None and not (offset.seconds % 60 or offset.microseconds)


def _member_shape(value: Any) -> str | None:
    """Return `_PLAIN` for a member of an enumeration that is its own text or integer."""
    if not isinstance(value, Enum):
        return None
    content = value._value_
    kind: Any = type(content)
    if (kind is str or kind is int) and isinstance(value, kind) and value == content:
        return _scalar_shape(content) if kind.__eq__(content, value) else None
    return None


class _ShapeWalk:
    """Finds the shape of a JSON-like value; see `wire.shapes`."""

    def __init__(self) -> None:
        self._values = 0
        self._typed = 0

    def shape(self, value: Any, depth: int, is_in_list: bool) -> Any:
        """Return the shape, or None if the value needs the full check."""
        kind = type(value)
        if kind is not dict and kind is not list:
            name = _scalar_shape(value)
            if name is None:
                return _member_shape(value)
            self._typed += name is not _PLAIN and value is not None
            return name
        self._values += len(value)
        if depth >= _PLANNED_DEPTH_MAX or self._values > _SHAPED_VALUES_MAX:
            return None
        typed = self._typed
        if kind is dict:
            parts = self._of_dict(value, depth + 1, is_in_list)
        else:
            parts = self._of_list(value, depth + 1)
        if parts is None:
            return None
        return tuple(parts) if is_in_list or self._typed > typed else _PLAIN

    def _of_dict(self, entries: dict[Any, Any], depth: int, is_in_list: bool) -> list[Any] | None:
        parts = ["{"]
        for key, item in entries.items():
            typed = self._typed
            part = self.shape(item, depth, is_in_list)
            if part is None or type(key) is not str:
                return None
            if is_in_list or self._typed > typed:
                parts.append(key)
                parts.append(part)
        return parts

    def _of_list(self, items: list[Any], depth: int) -> list[Any] | None:
        parts = ["["]
        for item in items:
            part = self.shape(item, depth, True)
            if part is None:
                return None
            if len(parts) > _ITEM_SHAPES_MAX or part not in parts:
                parts.append(part)
        return parts


class Rule:
    """Admits the instances of exactly one class. `wire.models.planning` makes the rules.

    tests: functions that must return something true for the value.
    """

    def __init__(self, kind: type, tests: Iterable[Callable[[Any], Any]] = ()) -> None:
        self.kind = kind
        self.tests = tuple(tests)
        self.parts: list[Plan] = []
        """The plans of the values in it. They are added later, since a class may contain itself."""

    def _admits(self, value: Any, depth: int) -> bool:
        return True


Plan: TypeAlias = tuple[Rule, ...]
"""The rules for one place in a model, each for another class."""


class ScalarRule(Rule):
    """For a type of JSON or of `TYPES`."""

    def _admits(self, value: Any, depth: int) -> bool:
        return _scalar_shape(value) is not None


class ItemsRule(Rule):
    """For a collection whose items all have one plan."""

    def _admits(self, value: Any, depth: int) -> bool:
        plan = self.parts[0]
        for item in value:  # noqa: SIM110 - compiled, a loop is faster
            if not _fits(plan, item, depth):
                return False
        return True


class TupleRule(Rule):
    """For a tuple with a plan for each item."""

    def _admits(self, value: Any, depth: int) -> bool:
        if len(value) != len(self.parts):
            return False
        for index in range(len(self.parts)):
            if not _fits(self.parts[index], value[index], depth):
                return False
        return True


class DictRule(Rule):
    """For a dict, with a plan for its keys and one for its values."""

    def _admits(self, value: Any, depth: int) -> bool:
        entries = value
        for key, item in entries.items():
            if not (_fits(self.parts[0], key, depth) and _fits(self.parts[1], item, depth)):
                return False
        return True


class FieldsRule(Rule):
    """For a model, with a plan for each of its fields.

    in_dict: the fields are all that its `__dict__` has, and are written from there.
    allows_others: a model whose `__dict__` has other entries is read by its attributes instead.
    """

    def __init__(
        self,
        kind: type,
        tests: Iterable[Callable[[Any], Any]],
        names: Iterable[str],
        in_dict: bool,
        allows_others: bool = False,
    ) -> None:
        Rule.__init__(self, kind, tests)
        self._names = tuple(names)
        self._in_dict = in_dict
        self._allows_others = allows_others

    def _admits(self, value: Any, depth: int) -> bool:
        held = value.__dict__ if self._in_dict else None
        if held is not None and len(held) != len(self._names):
            if not self._allows_others:
                return False
            held = None
        for index in range(len(self._names)):
            name = self._names[index]
            item = getattr(value, name, ...) if held is None else held.get(name, ...)
            if not _fits(self.parts[index], item, depth):
                return False
        return True


def fits(plan: Plan, value: Any) -> bool:
    """Whether a rule of the plan admits the value."""
    return _fits(plan, value, 0)


def _fits(plan: Plan, value: Any, depth: int) -> bool:
    kind = type(value)
    for rule in plan:
        if rule.kind is kind:
            if depth > _PLANNED_DEPTH_MAX or not rule._admits(value, depth + 1):  # noqa: SLF001
                return False
            for test in rule.tests:  # noqa: SIM110 - compiled, a loop is faster
                if not test(value):
                    return False
            return True
    return False


PLANNED: dict[type, tuple[Plan, Callable[[Any], bytes], Headers]] = {}
"""The plan, encoder and headers of the classes of models that `wire.payload` has seen."""
_PLANNED = PLANNED


def planned_json(value: Any) -> tuple[bytes, Headers] | None:
    """Encode a model that fits the plan of its class, or a JSON-like value that has a shape.

    Returns the JSON and its headers, which must not be changed; None if it needs the full check.
    """
    planned = _PLANNED.get(type(value))
    try:
        if planned is not None:
            plan, write, headers = planned
            return (write(value), headers) if _fits(plan, value, 0) else None
        walk = _ShapeWalk()
        shape = walk.shape(value, 0, False)
        if shape is None:
            return None
        text = _write_json(value)
    except Exception:  # noqa: BLE001 - the full check words the error
        return None
    return text, _SHAPE_HEADERS.get(shape) or shapes.learn(shape, value)


def are_equal(value: Any, again: Any, attributes_of: Callable[[type], Any], depth: int) -> bool:
    """Whether two values have the same classes and equal contents at every level. It may say no
    for collections other than lists, tuples and dicts, and raises what `==` raises.

    attributes_of: gives the names to compare for the class of a model, and None for any other.
    """
    kind = type(value)
    if kind is not type(again) or depth > _DEPTH_MAX:
        return False
    if kind is str or kind is int or kind is float or kind is _DECIMAL or value is None:
        return bool(value == again)
    if kind is list or kind is tuple or kind is dict:
        if len(value) != len(again):
            return False
        for place in value if kind is dict else range(len(value)):
            if not are_equal(value[place], again[place], attributes_of, depth + 1):
                return False
        return True
    names = attributes_of(kind)
    if names is None:
        return not isinstance(value, (list, tuple, dict, deque)) and bool(value == again)
    for name in names:
        if not are_equal(getattr(value, name), getattr(again, name), attributes_of, depth + 1):
            return False
    return True


# ---- rows


def now_ms() -> int:
    """Return the present time in milliseconds since 1970."""
    return time.time_ns() // 1_000_000  # looked up each time, because simulations replace it


def seconds_to_ms(numbers: list[Any], least: int, most: int) -> list[int] | None:
    """Convert seconds to the milliseconds in which they lie. Half a microsecond is added, because
    the float 1.001 is just below that number.

    Returns None unless all are integers or floats whose results lie strictly between two limits.
    The limits must be below 2**53, where floats are exact.
    """
    times = []
    for number in numbers:
        if type(number) is not float and not (type(number) is int and _is_small(number)):
            return None
        seconds = number
        time_ms = seconds * 1000.0 + 0.0005
        if not least + 1.0 <= time_ms < most:
            return None
        times.append(machine.floor(time_ms))
    return times


def usual_row(time_ms: int, value: Any, key: Any, headers: Any) -> Row | None:
    """Encode a usual message as a row that passes `check_row`. Returns None for any other
    message, which the general encoder then accepts or refuses."""
    pairs: Sequence[Header] = ()
    if not _is_timestamp(time_ms):
        return None
    try:
        if type(key) is str:
            text = key
            key = text.encode()
        elif type(key) is _UUID:
            key = _write_json(key).strip(b'"')
        elif key is not None:
            return None
        if type(value) is bytes or value is None:
            pass
        elif type(value) is str:
            text = value
            value = text.encode()
            pairs = _TEXT_HEADERS
        elif _containers_left(value, _DEPTH_MAX) >= 0:
            value = _write_json(value)
            pairs = _JSON_HEADERS
        elif type(value).__base__ is _ENCODED and value.error is None:
            pairs = list(value.headers) or ()
            value = value.value
        else:
            planned = planned_json(value)
            if planned is None:
                return None
            value, pairs = planned
        if headers is not None:
            extended = list(pairs)
            if type(headers) is not dict or not _add_headers(extended, headers):
                return None
            pairs = extended or ()
    except UnicodeEncodeError:
        return None
    row = time_ms, key, value, pairs
    machine.untrack(row)  # with a list of headers, waiting rows would cause full collections
    return row


def _add_headers(pairs: Headers, headers: dict[Any, Any]) -> bool:
    for name, content in headers.items():
        if type(name) is not str or name in _RESERVED_HEADERS:
            return False
        if not (machine.is_ascii(name) or is_unicode(name)):
            return False
        if type(content) is str:
            text = content
            content = text.encode()
        elif type(content) is not bytes:
            return False
        pairs.append((name, content))
    return len(pairs) <= _HEADERS_MAX


def _is_timestamp(time_ms: int) -> bool:
    number = machine.saturated(time_ms)
    return 0 <= number <= _TIMESTAMP_MAX


def row_bytes(row: Row) -> int:
    """Return the approximate size of a record in a producer's buffer."""
    fields: tuple[Any, ...] = tuple(row)
    size = _ROW_EXTRA_BYTES + _length(fields[1]) + _length(fields[2])
    headers = fields[3]
    if len(headers):
        for name, content in headers:
            size += len(name) + _length(content)
    return size


def _length(field: Any) -> int:
    if type(field) is bytes:
        content = field
        return len(content)
    return 0 if field is None else len(field)


def doubtful_rows(rows: list[Row], size_max: int, needs_keys: bool) -> list[int]:
    """Return the indexes of the rows that may break a limit of records or of their topic."""
    found = []
    for index, row in enumerate(rows):
        if (
            row_bytes(row) > size_max
            or (needs_keys and row[1] is None)
            or not _is_timestamp(row[0])
            or len(row[3]) > _HEADERS_MAX
        ):
            found.append(index)
    return found


class RowQueue:
    """Rows that wait for their batches. A row may have more items behind its four.

    left: the `row_bytes` that it still accepts.
    size_max: those of the largest row that it accepts.
    """

    def __init__(self, left: int, size_max: int, needs_keys: bool) -> None:
        self.items: list[Any] = []
        self.left = left
        self.size_max = size_max
        self.needs_keys = needs_keys
        self._time_ms = 0  # one object for all rows of a millisecond
        self._since_ns = 0

    def add_usual(self, value: Any, key: Any, headers: Any, extra: object) -> bool:
        """Add the `usual_row` of a message with the present time, if it has one within the limits.

        extra: a fifth item for the row, or None.
        """
        row = usual_row(self._now_ms(), value, key, headers)
        if row is None:
            return False
        return self._add(row if extra is None else (row[0], row[1], row[2], row[3], extra))

    def add(self, row: Any) -> bool:
        """Add a row if it is within the limits."""
        return self._add(row)

    def _add(self, row: Any) -> bool:
        size = row_bytes(row)
        if size > self.left or size > self.size_max or (self.needs_keys and row[1] is None):
            return False
        self.left -= size
        self.items.append(row)
        return True

    def _now_ms(self) -> int:
        now = time.time_ns()
        now_ns = machine.saturated(now)
        if not 0 <= now_ns < _INT64_MAX:
            return now // 1_000_000
        if not 0 <= now_ns - self._since_ns < 1_000_000:
            self._time_ms = now_ns // 1_000_000
            self._since_ns = now_ns - now_ns % 1_000_000
        return self._time_ms


# ---- writing


class _Output:
    """A bytearray that grows by doubling. Only its first `size` bytes are in use."""

    def __init__(self, size: int) -> None:
        self.buffer = bytearray(size)
        self.size = size
        self.expected = 0
        """The size that it probably stays within; 0: not known."""

    def reserve(self, more: int) -> int:
        """Return the position of space for more bytes. Write them before Python code can run."""
        start = self.size
        if start + more > len(self.buffer):
            capacity = 2 * start
            if start + more <= self.expected <= 8 * start:  # spares the largest copies
                capacity = self.expected
            machine.resize(self.buffer, max(start + more, capacity))
        self.size = start + more
        return start

    def add_varint(self, number: int) -> None:
        at = self.reserve(_varint_bytes(number))
        _put_varint(machine.writable(self.buffer), at, number)

    def add_field(self, field: bytes | None) -> None:
        at = self.reserve(_field_bytes(field))
        _put_field(machine.writable(self.buffer), at, field)

    def finish(self) -> bytearray:
        machine.resize(self.buffer, self.size)
        return self.buffer


def _zigzag(number: int) -> int:
    magnitude = ~number if number < 0 else number
    return magnitude << 1 | (number < 0)


def _varint_bytes(number: int) -> int:
    if -64 <= number < 64:
        return 1
    rest = _zigzag(number)
    size = 1
    while rest > 0x7F:
        rest >>= 7
        size += 1
    return size


def _field_bytes(field: bytes | None) -> int:
    return 1 if field is None else _varint_bytes(len(field)) + len(field)


def _put_varint(target: bytearray, at: int, number: int) -> int:
    """Write `_varint_bytes` bytes, and return their end."""
    rest = _zigzag(number)
    while rest > 0x7F:
        target[at] = rest & 0x7F | 0x80
        at += 1
        rest >>= 7
    target[at] = rest
    return at + 1


def _put_field(target: bytearray, at: int, field: bytes | None) -> int:
    """Write `_field_bytes` bytes, and return their end."""
    if field is None:
        return _put_varint(target, at, -1)
    size = len(field)
    at = _put_varint(target, at, size)
    machine.put(target, at, field)
    return at + size


class RecordWriter:
    """Packs records into one uncompressed batch. A record that fails leaves it unchanged."""

    def __init__(self) -> None:
        self._output = _Output(_BATCH_HEADER_BYTES)
        self._headers = _Output(0)  # those of the record that is being added
        self.count = 0
        self.first_timestamp = 0
        self.max_timestamp = 0

    @property
    def size(self) -> int:
        """The bytes so far, with the batch's header."""
        return self._output.size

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
        key = _as_bytes(key)
        value = _as_bytes(value)
        self._pack_headers(headers)
        self._write(offset, time_ms, key, value, _INT64_MAX)

    def fill(
        self, rows: list[Any], start: int, size_max: int, count_max: int, buffered_max: int
    ) -> tuple[int, int]:
        """Add rows from an index on, while the batch stays within these limits. Its first record
        may exceed `size_max`.

        buffered_max: the limit for the `row_bytes` of the added rows.

        Returns the index of the first row that is left, and the `row_bytes` of the added ones.
        """
        buffered = 0
        packed: object = self  # no row's headers
        self._output.expected = size_max
        while start < len(rows) and self.count < count_max:
            row = tuple(rows[start])
            size = row_bytes(row)
            if buffered + size > buffered_max:
                break
            headers = row[3]
            if headers is not packed:
                self._pack_headers(headers)
                packed = headers
            if not self._write(self.count, row[0], _as_bytes(row[1]), _as_bytes(row[2]), size_max):
                break
            buffered += size
            start += 1
        return start, buffered

    def finish(self) -> bytearray:
        """Return the batch, with zeros for its header."""
        return self._output.finish()

    def _pack_headers(self, headers: Sequence[Header]) -> None:
        count = len(headers)
        self._headers.size = 0
        self._headers.add_varint(count)
        if count:
            for name, content in headers:
                self._headers.add_field(name.encode())
                self._headers.add_field(_as_bytes(content))

    def _write(
        self, offset: int, time_ms: int, key: bytes | None, value: bytes | None, size_max: int
    ) -> bool:
        """Add a record with the packed headers, unless others are there and the batch would exceed
        `size_max`."""
        output = self._output
        headers = self._headers
        first = self.first_timestamp if self.count else time_ms
        delay = machine.wrapping_difference(time_ms, first)
        length = 1 + _varint_bytes(delay) + _varint_bytes(offset)
        length += _field_bytes(key) + _field_bytes(value) + headers.size
        size = _varint_bytes(length) + length
        if self.count and output.size + size > size_max:
            return False
        # This is the only step that can fail, so no record is left half written.
        at = output.reserve(size)
        target = machine.writable(output.buffer)
        at = _put_varint(target, at, length)
        target[at] = 0  # the attributes are unused
        at = _put_varint(target, at + 1, delay)
        at = _put_varint(target, at, offset)
        at = _put_field(target, at, key)
        at = _put_field(target, at, value)
        machine.copy(target, at, machine.writable(headers.buffer), 0, headers.size)
        if not self.count or time_ms > self.max_timestamp:
            self.max_timestamp = time_ms
        self.first_timestamp = first
        self.count += 1
        return True


# ---- reading

_ANY_BITS = 70
"""The bits that the ten bytes of the longest varint hold."""
_RECORD_BYTES_MIN = 7


class _Parser:
    """Steps through the records of one batch. It is the only code that knows their layout.

    A field of the present record has a position in `data`, and a size, which is negative for null.

    is_strict: apply the rules for new batches. Stored ones may be from before these rules.
    """

    def __init__(self, header: BatchHeader, body: Bytes, is_strict: bool) -> None:
        view = memoryview(body).cast("B")
        self._view = view  # keeps the memory where it is
        self.data = machine.readable(view)
        self._at = 0
        self._end = len(view)
        self._is_strict = is_strict
        self._int_bits = 32 if is_strict else _ANY_BITS
        self._long_bits = 64 if is_strict else _ANY_BITS
        self._count = header.count
        self._first_timestamp = header.first_timestamp
        self._max_timestamp = header.max_timestamp
        self._has_append_time = bool(header.attributes & layout.APPEND_TIME_BIT)
        self._base_offset = header.base_offset
        self._last_offset_delta = header.last_offset_delta
        self._has_gaps = header.count != header.last_offset_delta + 1
        self.count_max = max(0, min(self._count, self._end // _RECORD_BYTES_MIN))
        """The most records that `advance` can find, whatever the header says."""
        self.index = -1
        self.length = 0
        self.offset_delta = -1

    def advance(self) -> bool:
        """Parse the next record. Returns False after the last one."""
        left = self._end - self._at
        self.index += 1
        if self.index >= self._count:
            if left:
                raise ValueError(f"A batch has {left} bytes behind its {self._count} records.")
            return False
        if not left:
            raise ValueError(
                f"A batch says that it has {self._count} records; it has {self.index}."
            )
        # Each position depends on the record before, so the processor would wait for memory.
        ahead = min(left, 2048 + min(self.length, 512))
        machine.prefetch(self.data, self._at + 2048, self._at + ahead)
        self._parse()
        return True

    def _parse(self) -> None:
        previous_delta = self.offset_delta
        length = self._varint(self._int_bits)
        start = self._at
        self._varint(_ANY_BITS)
        if self._is_strict and self._at != start + 1:
            raise self._fault("it has attributes that clients do not know")
        self.delay = self._varint(self._long_bits)
        self.offset_delta = self._varint(self._int_bits)
        self.key_size = self._field()
        self.key_at = self._field_at
        self.value_size = self._field()
        self.value_at = self._field_at
        self.header_count = self._varint(self._int_bits)
        if not 0 <= self.header_count <= self._end - self._at:
            raise self._fault(f"it says that it has {self.header_count} headers")
        self._headers_at = self._at
        for _ in range(self.header_count):
            self.next_header()
            if self._is_strict and not _is_utf8(self.data, self._name_at, self.name_size):
                raise self._fault("the name of a header is not UTF-8")
        self.length = self._at - start
        if self.length != length:
            raise self._fault("its length is not that of its parts")
        if self._has_gaps and not previous_delta < self.offset_delta <= self._last_offset_delta:
            raise self._fault("its offset is out of order")

    def _fault(self, reason: str) -> ValueError:
        return ValueError(f"Record {self.index} of a batch cannot be read: {reason}.")

    def _varint(self, bits: int) -> int:
        data = self.data
        at = self._at
        if at < self._end and data[at] < 0x80:
            zigzag = data[at]
            self._at = at + 1
        elif at + 1 < self._end and data[at + 1] < 0x80:
            zigzag = data[at] & 0x7F | data[at + 1] << 7
            self._at = at + 2
        else:
            zigzag = self._long_zigzag(bits)
        magnitude = zigzag >> 1
        return ~magnitude if zigzag & 1 else magnitude

    def _long_zigzag(self, bits: int) -> int:
        zigzag = 0
        shift = 0
        byte = 0x80
        while byte >= 0x80:
            if self._at >= self._end:
                raise self._fault("it goes beyond the batch")
            byte = self.data[self._at]
            self._at += 1
            if bits - shift <= 7 and byte >> bits - shift:
                raise self._fault(f"a number has more than {bits} bits")
            zigzag |= (byte & 0x7F) << shift & _MASK64
            shift += 7
        return zigzag

    def _field(self) -> int:
        """Pass over a field, and return its size."""
        size = self._varint(self._int_bits)
        self._field_at = self._at
        if size < 0:
            return -1 if size == -1 else -2  # an unusual null
        if size > self._end - self._at:
            raise self._fault("it goes beyond the batch")
        self._at += size
        return size

    def offset(self) -> int:
        delta = self.offset_delta if self._has_gaps else self.index
        return machine.wrapping_sum(self._base_offset, delta)

    def timestamp(self) -> int:
        if self._has_append_time:
            return self._max_timestamp
        return machine.wrapping_sum(self._first_timestamp, self.delay)

    def rewind_headers(self) -> int:
        """Go back to the record's first header. Returns how often `next_header` must be called."""
        self._at = self._headers_at
        return self.header_count

    def next_header(self) -> None:
        self.name_size = self._field()
        self._name_at = self._field_at
        if self.name_size < 0:
            raise self._fault("a header has no name")
        self.content_size = self._field()

    def name_begins_with(self, prefix: bytes) -> bool:
        return self.name_size >= len(prefix) and machine.has_at(self.data, self._name_at, prefix)

    def content(self) -> bytes | None:
        return _field_bytes_at(self.data, self._field_at, self.content_size)

    def packed_headers(self) -> bytes:
        return self.data[self._headers_at : self._at]

    def has_headers(self, packed: bytes) -> bool:
        """Whether `packed_headers` would return these bytes."""
        size = self._at - self._headers_at
        return size == len(packed) and machine.has_at(self.data, self._headers_at, packed)

    def headers(self) -> Headers:
        pairs = []
        for _ in range(self.rewind_headers()):
            self.next_header()
            name_end = self._name_at + self.name_size
            name = self.data[self._name_at : name_end].decode("utf-8", "replace")
            pairs.append((name, self.content()))
        return pairs


def _field_bytes_at(data: bytes, at: int, size: int) -> bytes | None:
    if size < 0:
        return None
    return data[at : at + size]


def _is_utf8(data: bytes, start: int, size: int) -> bool:
    bits = 0
    for at in range(start, start + size):
        bits |= data[at]
    return bits < 0x80 or type(_text_or_bytes(data, start, size)) is str


def _text_or_bytes(data: bytes, at: int, size: int) -> str | bytes:
    try:
        return data[at : at + size].decode("utf-8")
    except UnicodeDecodeError:
        return data[at : at + size]


class _PackedFields:
    """The keys and values of a batch, in the batch's own bytes."""

    def __init__(self, parser: _Parser) -> None:
        self._parser = parser  # holds the bytes
        self._buffer = bytearray(32 * self._parser.count_max)
        self._spans = machine.int64s(self._buffer)
        """For each record, the position and size of its key and of its value."""
        self.count = 0

    def add_present(self) -> None:
        parser = self._parser
        spans = self._spans
        at = 4 * self.count
        spans[at] = parser.key_at
        spans[at + 1] = parser.key_size
        spans[at + 2] = parser.value_at
        spans[at + 3] = parser.value_size
        self.count += 1

    def key(self, index: int) -> bytes | None:
        spans = self._spans
        return _field_bytes_at(self._parser.data, spans[4 * index], spans[4 * index + 1])

    def text_key(self, index: int) -> str | bytes | None:
        size = self._spans[4 * index + 1]
        if size < 0:
            return None
        return _text_or_bytes(self._parser.data, self._spans[4 * index], size)

    def value(self, index: int) -> bytes | None:
        spans = self._spans
        data = self._parser.data
        if index + 3 < self.count:  # a whole batch does not fit into the processor's cache
            ahead = spans[4 * index + 14]
            machine.prefetch(data, ahead, ahead + min(spans[4 * index + 15] + 64, 512))
        return _field_bytes_at(data, spans[4 * index + 2], spans[4 * index + 3])

    def unpack(self) -> tuple[list[bytes | None], list[bytes | None]]:
        keys = []
        values = []
        for index in range(self.count):
            keys.append(self.key(index))
            values.append(self.value(index))
        return keys, values


def read_columns(header: BatchHeader, body: Bytes) -> RecordColumns:
    """Decode the records of a stored batch. Raises `ValueError` with a sentence.

    body: the bytes behind the header, uncompressed.

    Release 0.2 has stored any offsets and any names of headers. So a batch without gaps gets its
    offsets from its header, and what is not UTF-8 is replaced, as by Java's consumer.
    """
    parser = _Parser(header, body, False)
    fields = _PackedFields(parser)
    offsets = []
    times = []
    headers = []
    no_headers: Headers = []
    known: dict[bytes, Headers] = {}
    shared = no_headers
    packed = b""
    last_ms = 0
    time_ms = last_ms  # one object for all records of a millisecond
    while parser.advance():
        if parser.timestamp() != last_ms:
            last_ms = parser.timestamp()
            time_ms = last_ms
        offsets.append(parser.offset())
        times.append(time_ms)
        fields.add_present()
        if not parser.header_count:
            headers.append(no_headers)
            continue
        if not parser.has_headers(packed):
            packed = parser.packed_headers()
            shared = known.get(packed, no_headers)
            if shared is no_headers:
                shared = parser.headers()
                known[packed] = shared
        headers.append(shared)
    return records.RecordColumns.of_packed(offsets, times, fields, headers if known else None)


def validate(header: BatchHeader, body: Bytes, place: KeyPlace | None = None) -> Summary:
    """Check the records of a client's batch by the rules of Kafka's brokers. Raises `ValueError`
    with a sentence.

    Records that pass can be read by every client. So a header's name has to be UTF-8 and a record's
    attributes below 128, which Kafka does not ask for.
    """
    parser = _Parser(header, body, True)
    least_delay = most_delay = 0
    largest = 0
    lacks_keys = has_reserved = False
    is_usual = True
    misplaced = -1
    hashed = _hash_of("murmur2" if place is None else place.partitioner)
    partitions = 0 if place is None else max(1, place.partitions)
    partition = 0 if place is None else place.partition
    while parser.advance():
        if partitions and misplaced < 0 and parser.key_size > 0:  # noqa: SIM102 - two steps
            if hashed(parser.data, parser.key_at, parser.key_size) % partitions != partition:
                misplaced = parser.index
        if not parser.index or parser.delay < least_delay:
            least_delay = parser.delay
        if not parser.index or parser.delay > most_delay:
            most_delay = parser.delay
        largest = max(largest, parser.length)
        lacks_keys |= parser.key_size < 0
        is_usual &= parser.offset_delta == parser.index
        is_usual &= parser.key_size >= -1 and parser.value_size >= -1
        for _ in range(parser.rewind_headers()):
            parser.next_header()
            has_reserved |= parser.name_begins_with(_RESERVED_PREFIX)
            is_usual &= parser.content_size >= -1
    first = header.first_timestamp
    return records.Summary(
        first + least_delay,
        first + most_delay,
        largest,
        lacks_keys,
        has_reserved,
        is_usual,
        misplaced,
    )


# ---- Arrow


class _BinaryColumn:
    """The three buffers of an Arrow array of the type `binary`, for at most so many items.

    expected: the bytes of all items, or 0. It spares the copies of growing.
    """

    def __init__(self, count_max: int, expected: int) -> None:
        self._validity = bytearray((count_max + 7) // 8)
        self._ends = bytearray(4 * (count_max + 1))
        self._output = _Output(0)
        machine.resize(self._output.buffer, expected)
        self._count = 0

    def add(self, data: bytes, start: int, size: int) -> None:
        output = self._output
        if size > 0x7FFFFFFF - output.size:
            raise ValueError("The records are too large for one array.")
        if size > 0:
            at = output.reserve(size)
            machine.copy(machine.writable(output.buffer), at, data, start, size)
        if size >= 0:
            machine.writable(self._validity)[self._count >> 3] |= 1 << (self._count & 7)
        self._count += 1
        machine.int32s(self._ends)[self._count] = output.size

    def finish(self) -> list[Bytes]:
        return [self._validity, self._ends, self._output.finish()]


def read_arrow(batches: list[tuple[BatchHeader, Bytes]]) -> ArrowBuffers:
    """Decode stored batches as `read_columns` does, into one set of buffers."""
    parsers = []
    count = size = 0
    for header, body in batches:
        parser = _Parser(header, body, False)
        parsers.append(parser)
        count += parser.count_max  # exact, or parsing fails
        size += len(body)
    offset_buffer = bytearray(8 * count)
    time_buffer = bytearray(8 * count)
    offsets = machine.int64s(offset_buffer)
    times = machine.int64s(time_buffer)
    keys = _BinaryColumn(count, 0)
    values = _BinaryColumn(count, size)
    types: dict[Any, None] = {}
    packed = b""
    index = 0
    for parser in parsers:
        while parser.advance():
            offsets[index] = parser.offset()
            times[index] = parser.timestamp()
            index += 1
            keys.add(parser.data, parser.key_at, parser.key_size)
            values.add(parser.data, parser.value_at, parser.value_size)
            if parser.header_count and not parser.has_headers(packed):
                packed = parser.packed_headers()
                _note_types(parser, types)
    return records.ArrowBuffers(
        offset_buffer, time_buffer, keys.finish(), values.finish(), list(types)
    )


def _note_types(parser: _Parser, types: dict[Any, None]) -> None:
    for _ in range(parser.rewind_headers()):
        parser.next_header()
        is_long_enough = parser.name_size == len(_TYPES_HEADER) and parser.content_size > 0
        if is_long_enough and parser.name_begins_with(_TYPES_HEADER):
            types[parser.content()] = None


# ---- messages


def are_shallow(texts: Sequence[bytes]) -> bool:
    """Whether no JSON text has enough brackets to be nested too deep."""
    for text in texts:  # noqa: SIM110 - compiled, a loop is faster
        if not _is_shallow(text):
            return False
    return True


def _is_shallow(text: bytes) -> bool:
    return len(text) <= _DEPTH_MAX or machine.count_brackets(text) <= _DEPTH_MAX


def restored(value: Any, types: Types) -> Any:
    """Decoded JSON with values of these types in the place of their text. It changes `value`.

    Other text stays as it is, because Kafka's frameworks keep headers while they change payloads.
    """
    kind = type(value)
    if kind is str:
        from_text = _FROM_TEXT.get(types) if isinstance(types, str) else None
        try:
            return value if from_text is None else from_text(value)
        except ValueError:
            return value
    if (kind is not dict and kind is not list) or not types:
        return value
    by_name = types if type(types) is dict else None
    inner = types_at(types, "") if by_name is None else None
    if kind is dict:
        entries = value
        for key, item in entries.items():
            if by_name is not None:
                inner = by_name.get(key)
            if inner is not None:
                entries[key] = restored(item, inner)
    else:
        items = value
        for index in range(len(items)):
            if by_name is not None:
                inner = by_name.get(str(index))
            if inner is not None:
                items[index] = restored(items[index], inner)
    return value


class JsonReader:
    """Reads JSON with a function, and restores its types. Raises `ValueError` also for text that
    might be nested too deep."""

    def __init__(self, read: Callable[[bytes], Any], types: Types) -> None:
        self._read = read
        self._types = types

    def __call__(self, text: bytes) -> Any:
        return self.decode(text)

    def decode(self, text: bytes) -> Any:
        if not _is_shallow(text):
            raise ValueError("it has many brackets")
        value = self._read(text)
        return value if self._types is None else restored(value, self._types)


class _Decoding:
    """Decodes keys and values by the headers that it has taken last."""

    def __init__(self, decoders: Decoders) -> None:
        self._decoders = decoders
        self._readers: dict[tuple[Header, ...], Any] = {}
        self._read: Any = None
        self._ours: Headers | None = None
        self.has_text_key = True
        self.headers: Headers | None = None

    def take_headers(self, headers: Headers) -> None:
        """Choose how to decode the records that have these headers."""
        ours = []
        for header in headers:
            if header[0] in _RESERVED_HEADERS:
                ours.append(header)  # noqa: PERF401 - compiled, a loop is faster
        if ours != self._ours:  # most records differ only in the program's headers
            known = tuple(ours)
            if known not in self._readers:
                self._readers[known] = self._decoders.reader(known)
            self._read = self._readers[known]
            self.has_text_key = _KEY_HEADER not in dict(known)
            self._ours = ours
        self.headers = headers

    def key(self, key: bytes | None) -> Any:
        if key is not None and self.has_text_key:
            return _text_or_bytes(key, 0, len(key))
        return self._decoders.key(key, self.headers or [])

    def payload(self, value: Any) -> Any:
        if self._read is bytes:
            return value
        if value is not None and self._read is not None:
            try:
                if type(self._read) is not JsonReader:
                    return self._read(value)
                reader = self._read  # compiled, a call of its method costs less
                return reader.decode(value)
            except Exception:  # noqa: BLE001 - the general decoder takes more, and words the error
                pass
        return self._decoders.payload(value, self.headers or [])


def decoded_payloads(
    values: Iterable[Any], headers: Sequence[Any], decoders: Decoders
) -> list[Any]:
    """Decode the values of records.

    headers: those of each record.
    """
    decoding = _Decoding(decoders)
    payloads = []
    for index, value in enumerate(values):
        if headers[index] is not decoding.headers:
            decoding.take_headers(headers[index])
        payloads.append(decoding.payload(value))
    return payloads


def expose_slot(kind: type, name: str) -> None:
    """Speed up a read-only property that returns the slot `_name`."""
    machine.expose_slot(kind, name, f"_{name}")


def iter_messages(
    kind: type[T], place: object, columns: RecordColumns, start: int, decoders: Decoders
) -> Iterator[T]:
    """Yield the records from an index on as messages. Do not continue after an error.

    kind: `ReceivedMessage` or a subclass, whose slots are set without a call of `__init__`.
    place: the topic, partition and source that all these messages share.
    """
    return _Messages(kind, place, columns, start, decoders)


class _Messages:
    def __init__(
        self, kind: Any, place: object, columns: Any, start: int, decoders: Decoders
    ) -> None:
        self._kind = kind
        self._key_slot = machine.slot_of(self._kind, "_key")
        self._payload_slot = machine.slot_of(self._kind, "_payload")
        self._headers_slot = machine.slot_of(self._kind, "_headers")
        self._time_slot = machine.slot_of(self._kind, "_time_ms")
        self._offset_slot = machine.slot_of(self._kind, "_offset")
        self._place_slot = machine.slot_of(self._kind, "_place")
        self._stored_value_slot = machine.slot_of(self._kind, "_stored_value")
        self._stored_headers_slot = machine.slot_of(self._kind, "_stored_headers")
        self._place = place
        self._decoding = _Decoding(decoders)
        self._offsets = columns.offsets
        self._times = columns.timestamps
        self._packed: _PackedFields | None = columns.packed
        if self._packed is None:
            self._keys = columns.keys
            self._values = columns.values
        self._all_headers = columns.headers if columns.has_headers else None
        self._index = start
        if self._all_headers is None:
            self._decoding.take_headers([])

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        return self._next()

    def _next(self) -> Any:
        index = self._index
        if index >= len(self._offsets):
            raise StopIteration
        decoding = self._decoding
        if self._all_headers is not None and self._all_headers[index] is not decoding.headers:
            decoding.take_headers(self._all_headers[index])
        headers = decoding.headers
        packed = self._packed
        if packed is None:
            key = decoding.key(self._keys[index])
            value = self._values[index]
        elif 0 <= index < packed.count:
            is_text = decoding.has_text_key
            key = packed.text_key(index) if is_text else decoding.key(packed.key(index))
            value = packed.value(index)
        else:
            raise IndexError("the batch has no such record")
        payload = decoding.payload(value)
        time_ms = self._times[index]
        offset = self._offsets[index]
        message = machine.new_instance(self._kind)
        machine.set_slot(message, self._key_slot, key)
        machine.set_slot(message, self._payload_slot, payload)
        machine.set_slot(message, self._headers_slot, headers)
        machine.set_slot(message, self._time_slot, time_ms)
        machine.set_slot(message, self._offset_slot, offset)
        machine.set_slot(message, self._place_slot, self._place)
        machine.set_slot(message, self._stored_value_slot, value)
        machine.set_slot(message, self._stored_headers_slot, headers)
        self._index = index + 1
        return message


class BlockingIterator:
    """Gives one thread the fetched messages in `run.messages`, without a call of the event loop.

    A subclass handles every other case in `read_next`. Its argument `has_frame` says whether
    `__next__` is a frame of Python's stack.

    kind: the blocking message class, whose instances reach the event loop through `portal`.
    """

    def __init__(self, run: Any, kind: Any) -> None:
        self.run = run
        self.portal: Any = None
        self.thread = 0
        """Identifies the thread that may take the fetched messages; 0: none."""
        self._kind = kind

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        if self.thread == machine.thread_id():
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
        return self.read_next(has_frame=not machine.IS_COMPILED)

    def read_next(self, *, has_frame: bool) -> Any:
        raise NotImplementedError
