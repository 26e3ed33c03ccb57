"""Reads values of MySQL and MariaDB. The binary log and queries give equal values.

Integers, exact numbers, bytes and times become Python's own types. Values outside of Python's range
stay the server's text: a TIME, which may have -838 to 838 hours; a date with a zero in it; the
members of a SET.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable
from datetime import UTC, date, datetime
from decimal import Decimal
from ipaddress import IPv4Address, IPv6Address
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from uuid import UUID

from aegis_cluster.cdc.mysql.json_documents import document
from aegis_cluster.cdc.mysql.numbers import decimal_reader
from aegis_cluster.cdc.values import JsonText, or_text
from aegis_cluster.errors import SourceError

if TYPE_CHECKING:
    Read = Callable[[bytes, int], tuple[Any, int]]
    """Reads a value at an offset, and also returns the next offset."""

NUMERIC: Final = frozenset({1, 2, 3, 4, 5, 8, 9, 13, 246})
"""Types for which the log records whether they are unsigned."""
TEXTUAL: Final = frozenset({15, 140, 141, 242, 249, 250, 251, 252, 253, 254, 255})
"""Types with a character set in the log. MySQL has none for the last one."""
GEOMETRY: Final = 255
_INTEGERS: Final = {1: 1, 2: 2, 9: 3, 3: 4, 8: 8}
"""The size of integers in bytes, by type."""
_OLD_TEMPORAL_TYPES: Final = (7, 11, 12)
_BLOBS: Final = (242, 249, 250, 251, 252)
"""The first one is MySQL's VECTOR, whose values stay bytes: four for each number."""


class BinlogType(NamedTuple):
    """A column's type in the log.

    meta: bytes that describe the type.
    decode: decodes the column's texts; None: it has no character set.
    members: the members of an ENUM or a SET.
    """

    type: int
    meta: bytes
    is_unsigned: bool = False
    decode: Callable[[bytes], Any] | None = None
    members: tuple[bytes, ...] = ()


def reader(kind: BinlogType, column: str) -> Read:
    """Return the reader for a column's values in the log.

    column: the column's name, for errors.

    Raises `SourceError` for an unknown type, since it shifts the descriptions of later columns.
    """
    if kind.type in _OLD_TEMPORAL_TYPES:
        return _old_temporal(column)
    if kind.type not in _MAKERS:
        raise SourceError(
            f"The column {column} is of a type ({kind.type}) that is not read here: exclude its"
            " table."
        )
    return _MAKERS[kind.type](kind)


def _old_temporal(column: str) -> Read:
    """Return a reader that raises `SourceError`. So such a column can be captured while all its
    values are NULL."""

    def read(_data: bytes, _at: int) -> tuple[Any, int]:
        raise SourceError(
            f"The column {column} is stored in the form of MariaDB 5.3, which the log does not tell"
            " whole: SET GLOBAL mysql56_temporal_format = ON, ALTER TABLE … FORCE, and have all"
            " rows read again by on_lost_slot='snapshot'."
        )

    return read


def _fixed(width: int, convert: Callable[[bytes], Any]) -> Read:
    """Return a reader of values that have this number of bytes."""
    return lambda data, at: (convert(data[at : at + width]), at + width)


def _integer(kind: BinlogType) -> Read:
    width = _INTEGERS[kind.type]
    signed = not kind.is_unsigned
    return _fixed(width, lambda data: int.from_bytes(data, "little", signed=signed))


def _year(_: BinlogType) -> Read:
    return _fixed(1, lambda data: data[0] + 1900 if data[0] else 0)


def _bits(kind: BinlogType) -> Read:
    width = (kind.meta[0] + 8 * kind.meta[1] + 7) // 8
    return _fixed(width, lambda data: int.from_bytes(data, "big"))


def _float(_: BinlogType) -> Read:
    return _fixed(4, lambda data: shortest_float32(struct.unpack("<f", data)[0]))


def _double(_: BinlogType) -> Read:
    return _fixed(8, lambda data: struct.unpack("<d", data)[0])


def shortest_float32(value: float) -> float:
    """Return the shortest decimal number for a four-byte float: 0.1, not 0.10000000149."""
    for digits in range(6, 9):
        short = float(f"{value:.{digits}g}")
        try:
            if struct.pack("<f", short) == struct.pack("<f", value):
                return short
        except OverflowError:  # rounding exceeded the largest float
            continue
    return float(f"{value:.9g}")


def _decimal(kind: BinlogType) -> Read:
    return decimal_reader(*kind.meta)


def _text(kind: BinlogType, width: int, length: int = 0) -> Read:
    """Return a reader of texts.

    width: the bytes of the length before a text.
    length: the length to which binary values are padded.
    """
    decode = kind.decode or bytes

    def read(data: bytes, at: int) -> tuple[Any, int]:
        start = at + width
        end = start + int.from_bytes(data[at:start], "little")
        value = decode(data[start:end])
        if length and type(value) is bytes:
            value = value.ljust(length, b"\0")
        return value, end

    return read


def _varchar(kind: BinlogType) -> Read:
    return _text(kind, 2 if int.from_bytes(kind.meta, "little") > 255 else 1)


def _char(kind: BinlogType) -> Read:
    # The type stores two bits of a length over 255, inverted.
    length = ((kind.meta[0] << 4 & 0x300) ^ 0x300) + kind.meta[1]
    return _text(kind, 2 if length > 255 else 1, length)


def _blob(kind: BinlogType) -> Read:
    return _text(kind, kind.meta[0])


def _compressed(kind: BinlogType) -> Read:
    """Return a reader of MariaDB's compressed columns: a byte for the method, the length, and the
    data."""
    is_blob = len(kind.meta) == 1
    plain = (_blob if is_blob else _varchar)(kind._replace(decode=None))
    decode = kind.decode or bytes

    def read(data: bytes, at: int) -> tuple[Any, int]:
        value, end = plain(data, at)
        if value and value[0]:
            bits = -zlib.MAX_WBITS if value[0] & 8 else zlib.MAX_WBITS
            return decode(zlib.decompress(value[1 + (value[0] & 7) :], bits)), end
        return decode(value[1:]), end

    return read


def _geometry(kind: BinlogType) -> Read:
    return _text(kind._replace(decode=None), kind.meta[0])


def _json(kind: BinlogType) -> Read:
    return _text(kind._replace(decode=document), kind.meta[0])


def _enum(kind: BinlogType) -> Read:
    names = [*map(kind.decode or bytes, (b"", *kind.members))]
    return _fixed(kind.meta[1], lambda data: names[int.from_bytes(data, "little")])


def _set(kind: BinlogType) -> Read:
    decode = kind.decode or bytes
    names: list[Any] = [*map(decode, kind.members)]
    comma: Any = b"," if isinstance(decode(b""), bytes) else ","

    def convert(data: bytes) -> Any:
        bits = int.from_bytes(data, "little")
        members = comma.join(name for n, name in enumerate(names) if bits >> n & 1)
        return members.lstrip(comma)  # the server writes no comma after an empty first member

    return _fixed(kind.meta[1], convert)


def _date(_: BinlogType) -> Read:
    def convert(data: bytes) -> Any:
        bits = int.from_bytes(data, "little")
        return day(f"{bits >> 9:04}-{bits >> 5 & 15:02}-{bits & 31:02}")

    return _fixed(3, convert)


def _fraction(number: int, digits: int) -> str:
    """Return the fraction of a second as text.

    number: in hundredths, ten thousandths or millionths.
    """
    return f".{number:0{digits + digits % 2}d}"[: digits + 1] if digits else ""


def _datetime(kind: BinlogType) -> Read:
    digits = kind.meta[0]

    def convert(data: bytes) -> Any:
        bits = int.from_bytes(data[:5], "big") - (1 << 39)
        year, month = divmod(bits >> 22, 13)
        text = (
            f"{year:04}-{month:02}-{bits >> 17 & 31:02}"
            f" {bits >> 12 & 31:02}:{bits >> 6 & 63:02}:{bits & 63:02}"
        )
        return moment(text + _fraction(int.from_bytes(data[5:], "big"), digits))

    return _fixed(5 + (digits + 1) // 2, convert)


def _timestamp(kind: BinlogType) -> Read:
    digits = kind.meta[0]

    def convert(data: bytes) -> Any:
        seconds = int.from_bytes(data[:4], "big")
        fraction = _fraction(int.from_bytes(data[4:], "big"), digits)
        if not seconds and not fraction.strip(".0"):
            return "0000-00-00 00:00:00" + fraction
        text = datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%d %H:%M:%S")
        return instant(text + fraction)

    return _fixed(4 + (digits + 1) // 2, convert)


def _time(kind: BinlogType) -> Read:
    digits = kind.meta[0]
    more = (digits + 1) // 2

    def convert(data: bytes) -> str:
        number = int.from_bytes(data, "big") - (0x800000 << 8 * more)
        sign, number = ("-", -number) if number < 0 else ("", number)
        bits = number >> 8 * more
        fraction = number & (1 << 8 * more) - 1
        text = f"{sign}{bits >> 12 & 1023:02}:{bits >> 6 & 63:02}:{bits & 63:02}"
        return text + _fraction(fraction, digits)

    return _fixed(3 + more, convert)


_MAKERS: Final[dict[int, Callable[[BinlogType], Read]]] = {
    **dict.fromkeys(_INTEGERS, _integer), **dict.fromkeys(_BLOBS, _blob),
    4: _float, 5: _double, 10: _date, 13: _year, 15: _varchar, 16: _bits, 17: _timestamp,
    18: _datetime, 19: _time, 140: _compressed, 141: _compressed, 245: _json, 246: _decimal,
    247: _enum, 248: _set, 253: _char, 254: _char, GEOMETRY: _geometry,
}  # fmt: skip


_DECLARED: Final = {
    1: "tinyint", 2: "smallint", 9: "mediumint", 3: "int", 8: "bigint", 4: "float", 5: "double",
    10: "date", 13: "year", 17: "timestamp({0})", 18: "datetime({0})", 19: "time({0})",
    242: "vector", 245: "json", 246: "decimal({0},{1})", 247: "enum", 248: "set",
    GEOMETRY: "geometry",
}  # fmt: skip


def declared(kind: BinlogType) -> str | None:
    """Return a column's type as the server writes it, as far as the log has it; None: texts and
    bytes, whose values show their type."""
    if kind.type == 16:
        return f"bit({kind.meta[0] + 8 * kind.meta[1]})"
    if kind.type not in _DECLARED:
        return None
    sign = " unsigned" if kind.is_unsigned and kind.type in _INTEGERS else ""
    return _DECLARED[kind.type].format(*kind.meta) + sign


def declared_as(column_type: str) -> str | None:
    """Like `declared`, for a `COLUMN_TYPE` of `information_schema`."""
    name = column_type.partition("(")[0]
    if name in ("enum", "set"):
        return name  # the members would fill each record
    return None if name.endswith(("char", "text", "binary", "blob")) else column_type


# ---- texts in a query's result


day = or_text(date.fromisoformat)
moment = or_text(datetime.fromisoformat)


def instant(text: str) -> datetime | str:
    """Parse a TIMESTAMP, which is in UTC; return the text if it is outside of Python's range."""
    parsed = moment(text)
    return parsed if isinstance(parsed, str) else parsed.replace(tzinfo=UTC)


_TEXT_PARSERS: Final[dict[str, Callable[[Any], Any]]] = {
    **dict.fromkeys(("tinyint", "smallint", "mediumint", "int", "bigint", "year", "bit"), int),
    "float": lambda text: shortest_float32(float(text)), "double": float, "decimal": Decimal,
    "date": day, "datetime": moment, "timestamp": instant, "uuid": UUID, "json": JsonText,
    "inet4": lambda text: str(IPv4Address(text)), "inet6": lambda text: str(IPv6Address(text)),
}  # fmt: skip
_NAMED: Final[dict[str, tuple[int, Callable[[bytes], Any]]]] = {
    "uuid": (16, lambda data: UUID(bytes=data)),
    "inet4": (4, lambda data: str(IPv4Address(data))),
    "inet6": (16, lambda data: str(IPv6Address(data))),
}
"""Types that the log has as plain bytes, with their sizes."""


def text_parser(data_type: str) -> Callable[[Any], Any] | None:
    """Return the function that parses a query's text for a type of `information_schema`; None: it
    stays text."""
    return _TEXT_PARSERS.get(data_type)


def named(read: Read, data_type: str) -> Read:
    """Return a reader that also converts types of `information_schema` which the log does not
    distinguish."""
    if data_type not in _NAMED:
        return read
    size, convert = _NAMED[data_type]

    def converted(data: bytes, at: int) -> tuple[Any, int]:
        value, end = read(data, at)
        # The catalog is today's: when the row was logged, its column may have had another type.
        return convert(value) if type(value) is bytes and len(value) == size else value, end

    return converted


def selected(quoted: str, data_type: str) -> str:
    """Return the expression that selects a column without loss."""
    if data_type == "float":  # the server writes it with six digits
        return f"CAST({quoted} AS DOUBLE)"
    if data_type == "vector":  # the driver would take it for text
        return f"CAST({quoted} AS BINARY)"
    return f"{quoted} + 0" if data_type == "bit" else quoted
