"""Reads and writes Kafka's messages, in the old encoding and in the compact one (KIP-482).

The idea: the functions for the fields of a message in one version are put together once, and then
used for all messages of that kind. Record batches are neither read nor copied.

The rule it protects: whatever a client sends, no more memory is taken than its bytes are worth. A
length in a message never exceeds the bytes that follow it.

A row is a struct that is nested in a message, usually as an item of an array.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache
from itertools import groupby
from operator import attrgetter
from types import NoneType
from typing import (
    TYPE_CHECKING,
    Annotated,
    Any,
    Final,
    NamedTuple,
    get_args,
    get_origin,
    get_type_hints,
)

from aegis_cluster.errors import PeerViolation
from aegis_cluster.kafka.messages.base import Fixed, MessagePart, Tag, versions
from aegis_cluster.limits import KAFKA_REQUEST_ITEMS_MAX

if TYPE_CHECKING:
    from aegis_cluster.kafka.messages.base import Buffer, Records


NULL: Final = -1
"""The length of what is null."""
NO_TAGS: Final = b"\0"
"""The end of a compact message without optional fields."""
_VARINT_BITS_MAX: Final = 32
_TAGS_MAX: Final = 32
_ALL: Final = versions("0+")


class Output(bytearray):
    """Bytes to send, and the positions at which record batches belong between them."""

    def __init__(self) -> None:
        self._records: list[tuple[int, Sequence[Buffer]]] = []
        self._records_bytes = 0

    @property
    def size(self) -> int:
        return len(self) + self._records_bytes

    def add_records(self, chunks: Sequence[Buffer], size: int) -> None:
        self._records.append((len(self), chunks))
        self._records_bytes += size

    def chunks(self) -> list[Buffer]:
        """Return everything in order. Nothing can be added after this."""
        view = memoryview(self)
        done = 0
        chunks: list[Buffer] = []
        for at, records in self._records:
            chunks += (view[done:at], *records)
            done = at
        return [*chunks, view[done:]]


class Encoded(bytes):
    """A row of an array that is encoded already; see `encode_row`."""

    __slots__ = ()


class Budget:
    """The items that the arrays of one message may still have."""

    def __init__(self) -> None:
        self._left = KAFKA_REQUEST_ITEMS_MAX

    def take(self, count: int) -> None:
        self._left -= count
        if self._left < 0:
            raise PeerViolation(f"A message has more than {KAFKA_REQUEST_ITEMS_MAX} items.")


Read = Callable[[memoryview, int, list[Any], Budget], int]
"""Reads what stands at this position, appends it to the list, and returns the next position."""
Write = Callable[[Output, Any], None]


class Coder(NamedTuple):
    """Reads and writes values of one type; smallest: the fewest bytes that one can take."""

    read: Read
    write: Write
    smallest: int


def decode[P: MessagePart](
    kind: type[P], version: int, data: Buffer, at: int = 0, *, tags: bool = False
) -> P:
    """Return the message that begins at this position. As in Kafka, bytes behind it are ignored.

    tags: whether the optional fields of a header come first.

    Raises `PeerViolation` if the bytes are no such message.
    """
    messages: list[P] = []
    try:
        view = memoryview(data)
        _message(kind, version).read(view, skip_tags(view, at) if tags else at, messages, Budget())
    except (IndexError, struct.error) as error:
        raise PeerViolation(f"A {kind.__name__} (version {version}) is cut off.") from error
    except UnicodeDecodeError as error:
        raise PeerViolation(
            f"A {kind.__name__} (version {version}) has a string that is not UTF-8."
        ) from error
    return messages[0]


def encode(message: MessagePart, version: int, out: Output | None = None) -> Output:
    """Append the message to the output; None: to a new one."""
    out = Output() if out is None else out
    _message(type(message), version).write(out, message)
    return out


def encode_row(row: MessagePart, message: type[MessagePart], version: int) -> Encoded:
    """Encode a row without record batches, to be used in many messages of this kind."""
    out = Output()
    _row(type(row), version, message.api.is_flexible(version)).write(out, row)
    return Encoded(out)


def skip_tags(data: memoryview, at: int) -> int:
    """Return the position behind the optional fields of a compact message."""
    return _read_tags(data, at)[1] if data[at] else at + 1


def _read_tags(data: memoryview, at: int) -> tuple[dict[int, memoryview], int]:
    """Return the bytes of the optional fields by their tags, and the position behind them."""
    count, at = read_varint(data, at)
    if count > _TAGS_MAX:
        raise PeerViolation(f"A message has {count} optional fields.")
    fields = {}
    for _ in range(count):
        tag, at = read_varint(data, at)
        size, start = read_varint(data, at)
        at = _end(data, start, size)
        fields[tag] = data[start:at]
    return fields, at


@cache
def _message(kind: type[MessagePart], version: int) -> Coder:
    return _part(kind, version, kind.api.is_flexible(version))


@cache
def _row(kind: type[MessagePart], version: int, flexible: bool) -> Coder:
    return _part(kind, version, flexible)


def _part(kind: type[MessagePart], version: int, flexible: bool) -> Coder:
    """A message, or a row in one."""
    hints = get_type_hints(kind, include_extras=True)
    names = [name for name in kind.__struct_fields__ if version in _versions(hints[name])]
    optional = {name: tag for name in names if (tag := _tag(hints[name])) is not None}
    names = [name for name in names if name not in optional]
    has_all = len(names) == len(kind.__struct_fields__)
    steps = list(_steps({name: hints[name] for name in names}, version, flexible))
    ends_with_no_tags = flexible and not optional
    reads = [coder.read for _, coder in steps]
    writes = [(attrgetter(*fields), coder.write) for fields, coder in steps]

    def read(data: memoryview, at: int, values: list[Any], budget: Budget) -> int:
        field_values: list[Any] = []
        for read_fields in reads:
            at = read_fields(data, at, field_values, budget)
        values.append(
            kind(*field_values) if has_all else kind(**dict(zip(names, field_values, strict=True)))
        )
        return skip_tags(data, at) if ends_with_no_tags else at

    def write(out: Output, part: MessagePart) -> None:
        for fields, write_fields in writes:
            write_fields(out, fields(part))
        if ends_with_no_tags:
            out += NO_TAGS

    tags = len(NO_TAGS) if flexible else 0
    coder = Coder(read, write, tags + sum(coder.smallest for _, coder in steps))
    coders = {name: _single(hints[name], version, flexible) for name in optional}
    return _with_tags(coder, kind(), optional, coders) if optional else coder


def _with_tags(
    rest: Coder, defaults: MessagePart, tags: Mapping[str, int], coders: Mapping[str, Coder]
) -> Coder:
    """A message whose other fields are followed by these optional ones."""

    def read(data: memoryview, at: int, values: list[Any], budget: Budget) -> int:
        sent, at = _read_tags(data, rest.read(data, at, values, budget))
        for name, tag in tags.items():
            if tag in sent:
                field_values: list[Any] = []
                coders[name].read(sent[tag], 0, field_values, budget)
                setattr(values[-1], name, field_values[0])
        return at

    def write(out: Output, part: MessagePart) -> None:
        rest.write(out, part)
        sent = [name for name in tags if getattr(part, name) != getattr(defaults, name)]
        _write_varint(out, len(sent))
        for name in sent:
            coders[name].write(field := Output(), getattr(part, name))
            _write_varint(out, tags[name])
            _write_varint(out, len(field))
            out += field

    return Coder(read, write, rest.smallest)


def _steps(
    hints: Mapping[str, Any], version: int, flexible: bool
) -> Iterator[tuple[list[str], Coder]]:
    """Yield the fields in order. Neighbouring ones of fixed size are read and written together."""
    for is_fixed, run in groupby(hints, lambda name: bool(_code(hints[name]))):
        if is_fixed:
            names = list(run)
            yield names, _numbers([_code(hints[name]) for name in names])
        else:
            for name in run:
                yield [name], _value(hints[name], version, flexible)


def _split(hint: Any) -> tuple[Any, tuple[Any, ...]]:
    """Return the type and what `Annotated` adds to it."""
    if get_origin(hint) is Annotated:
        kind, *notes = get_args(hint)
        return kind, tuple(notes)
    return hint, ()


def _versions(hint: Any) -> range:
    """The versions that have the field."""
    return next((versions(note) for note in _split(hint)[1] if isinstance(note, str)), _ALL)


def _tag(hint: Any) -> int | None:
    return next((note.number for note in _split(hint)[1] if isinstance(note, Tag)), None)


def _code(hint: Any) -> str:
    """The letter in `struct` for values of fixed size; "" for others."""
    kind, notes = _split(hint)
    if kind is bool:
        return "?"
    return next((note.code for note in notes if isinstance(note, Fixed)), "")


def _single(hint: Any, version: int, flexible: bool) -> Coder:
    """One value of any type."""
    code = _code(hint)
    return _numbers([code]) if code else _value(hint, version, flexible)


def _value(hint: Any, version: int, flexible: bool) -> Coder:
    kind, _ = _split(hint)
    choices = [choice for choice in get_args(kind) if choice is not NoneType]
    nullable = NoneType in get_args(kind)
    size = COMPACT if flexible else LONG
    if memoryview in (kind, *choices):
        return _sized(size, nullable, lambda view: view, _write_records)
    if nullable:
        kind, _ = _split(choices[0])
    if kind is str:
        return _sized(COMPACT if flexible else SHORT, nullable, _text, _write_text)
    if kind is bytes:
        return _sized(size, nullable, bytes, _write_bytes)
    if get_origin(kind) is Sequence:
        (item,) = get_args(kind)
        return _array(size, nullable, _single(item, version, flexible))
    row = _part(kind, version, flexible)
    return _nullable(row) if nullable else row


def _numbers(codes: Sequence[str]) -> Coder:
    """Values of fixed size that stand side by side. It writes a tuple, or a single value."""
    layout = struct.Struct(f">{''.join(codes)}")

    def read(data: memoryview, at: int, values: list[Any], budget: Budget) -> int:
        values += layout.unpack_from(data, at)
        return at + layout.size

    def write(out: Output, value: Any) -> None:
        out += layout.pack(value)

    def write_all(out: Output, numbers: tuple[Any, ...]) -> None:
        out += layout.pack(*numbers)

    return Coder(read, write if len(codes) == 1 else write_all, layout.size)


class Length(NamedTuple):
    """How the length of a text, an array or bytes is written, or `NULL`."""

    read: Callable[[memoryview, int], tuple[int, int]]
    write: Callable[[Output, int], None]
    bytes: int


def _plain_length(code: str) -> Length:
    layout = struct.Struct(f">{code}")

    def read(data: memoryview, at: int) -> tuple[int, int]:
        (length,) = layout.unpack_from(data, at)
        return length, at + layout.size

    def write(out: Output, length: int) -> None:
        out += layout.pack(length)

    return Length(read, write, layout.size)


def read_varint(data: memoryview, at: int) -> tuple[int, int]:
    """Read a number that has seven bits in each byte, the lowest ones first."""
    byte = data[at]
    at += 1
    if byte < 0x80:
        return byte, at
    number = byte & 0x7F
    shift = 7
    while byte >= 0x80:
        if shift >= _VARINT_BITS_MAX:
            raise PeerViolation("A number has too many bytes.")
        byte = data[at]
        at += 1
        number |= (byte & 0x7F) << shift
        shift += 7
    return number, at


def _write_varint(out: Output, number: int) -> None:
    while number >= 0x80:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    out.append(number)


def _read_compact(data: memoryview, at: int) -> tuple[int, int]:
    length_plus_one, at = read_varint(data, at)
    return length_plus_one - 1, at


SHORT: Final = _plain_length("h")
LONG: Final = _plain_length("i")
COMPACT: Final = Length(_read_compact, lambda out, length: _write_varint(out, length + 1), 1)


def _sized(
    length: Length,
    nullable: bool,
    take: Callable[[memoryview], Any],
    write_value: Callable[[Output, Any, Length], None],
) -> Coder:
    """A number of bytes, and then these bytes."""

    def read(data: memoryview, at: int, values: list[Any], budget: Budget) -> int:
        size, at = length.read(data, at)
        if size < 0:
            _check_null(size, nullable)
            values.append(None)
            return at
        end = _end(data, at, size)
        values.append(take(data[at:end]))
        return end

    def write(out: Output, value: Any) -> None:
        if value is None:
            length.write(out, NULL)
        else:
            write_value(out, value, length)

    return Coder(read, write, length.bytes)


def _text(view: memoryview) -> str:
    return str(view, "utf-8")


def _write_text(out: Output, text: str, length: Length) -> None:
    _write_bytes(out, text.encode(), length)


def _write_bytes(out: Output, data: bytes, length: Length) -> None:
    length.write(out, len(data))
    out += data


def _write_records(out: Output, records: Records, length: Length) -> None:
    chunks = (records,) if isinstance(records, bytes | bytearray | memoryview) else records
    size = sum(map(len, chunks))
    length.write(out, size)
    out.add_records(chunks, size)


def _array(length: Length, nullable: bool, item: Coder) -> Coder:
    """A number of items, and then these items."""
    # Without this, many items could be made of nothing.
    smallest = max(1, item.smallest)

    def read(data: memoryview, at: int, values: list[Any], budget: Budget) -> int:
        count, at = length.read(data, at)
        if count < 0:
            _check_null(count, nullable)
            values.append(None)
            return at
        _end(data, at, count * smallest)
        budget.take(count)
        items: list[Any] = []
        for _ in range(count):
            at = item.read(data, at, items, budget)
        values.append(items)
        return at

    def write(out: Output, items: Sequence[Any] | None) -> None:
        if items is None:
            length.write(out, NULL)
            return
        length.write(out, len(items))
        for value in items:
            if type(value) is Encoded:
                out += value
            else:
                item.write(out, value)

    return Coder(read, write, length.bytes)


def _nullable(row: Coder) -> Coder:
    """A row behind a byte that says whether there is one."""

    def read(data: memoryview, at: int, values: list[Any], budget: Budget) -> int:
        if data[at] < 0x80:
            return row.read(data, at + 1, values, budget)
        values.append(None)
        return at + 1

    def write(out: Output, part: MessagePart | None) -> None:
        if part is None:
            out += b"\xff"
        else:
            out += b"\x01"
            row.write(out, part)

    return Coder(read, write, 1)


def _end(data: memoryview, at: int, size: int) -> int:
    """Return the position behind so many bytes. Raises `PeerViolation` if fewer are left."""
    end = at + size
    if end > len(data):
        raise PeerViolation(f"A length says {size} bytes, and {len(data) - at} are left.")
    return end


def _check_null(length: int, nullable: bool) -> None:
    if length != NULL or not nullable:
        raise PeerViolation("A value that must not be null is null, or its length is negative.")
