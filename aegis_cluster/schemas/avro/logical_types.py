"""The text of Avro's bytes and logical types. Nothing is rounded in either direction."""

from __future__ import annotations

import struct
from collections.abc import Callable
from decimal import Decimal
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from uuid import UUID

from aegis_cluster.schemas import times
from aegis_cluster.schemas.declared import digits_of, number_in
from aegis_cluster.wire.types import TYPES

if TYPE_CHECKING:
    from aegis_cluster.schemas.avro.schema import Type

_UNITS_NS: Final = {"millis": 10**6, "micros": 10**3, "nanos": 1}
_DURATION: Final = struct.Struct("<3I")


class Logical(NamedTuple):
    """A logical type.

    shown: makes JSON of the stored number or bytes.
    stored: the way back.
    """

    declared: str
    shown: Callable[[Any], Any]
    stored: Callable[[Any], Any]


def logical_of(kind: Type) -> Logical | None:
    """A logical type on a type that cannot have it is ignored, as the specification says."""
    name, _, unit = kind.logical.rpartition("-")
    match kind.kind, name or unit:
        case "int", "date":
            return Logical("date", times.date_text, times.days_of)
        case "int" | "long", "time":
            return _time(_UNITS_NS[unit])
        case "long", "timestamp" | "local-timestamp":
            return _timestamp(_UNITS_NS[unit], has_zone=name == "timestamp")
        case "string", "uuid":
            return Logical("uuid", str, lambda text: UUID(text) and text)
        case "fixed", "uuid" if kind.size == 16:
            return Logical("uuid", lambda data: str(UUID(bytes=data)), lambda t: UUID(t).bytes)
        case "fixed", "duration" if kind.size == _DURATION.size:
            return Logical("duration", _duration_text, _duration_bytes)
        case "bytes" | "fixed", _ if digits := digits_of(kind.logical):
            stored = partial(_decimal_bytes, *digits, kind.size)
            return Logical(kind.logical, partial(_decimal_text, digits[1]), stored)
        case "bytes" | "fixed", _:
            return Logical("bytes", TYPES["bytes"].to_text, TYPES["bytes"].from_text)
    return None


def _counted(nanos: int, unit_ns: int) -> int:
    """Convert nanoseconds to whole units. Raises `ValueError` if that would round."""
    if nanos % unit_ns:
        raise ValueError("the time has more digits than its type")
    return nanos // unit_ns


def _time(unit_ns: int) -> Logical:
    def shown(count: int) -> str | int:
        return times.clock_text(count * unit_ns) if 0 <= count * unit_ns <= times.DAY_NS else count

    return Logical("time", shown, lambda text: _counted(times.clock_of(text), unit_ns))


def _timestamp(unit_ns: int, *, has_zone: bool) -> Logical:
    def stored(text: str) -> int:
        nanos, has_offset = times.moment_of(text)
        if has_offset != has_zone:
            raise ValueError(f"the time needs {'an' if has_zone else 'no'} offset, such as Z")
        return _counted(nanos, unit_ns)

    name, zone = ("timestamptz", "Z") if has_zone else ("timestamp", "")
    return Logical(name, lambda count: times.moment_text(count * unit_ns) + zone, stored)


def _duration_text(data: bytes) -> str:
    months, days, millis = _DURATION.unpack(data)
    return f"P{f'{months}M' if months else ''}{days}DT{millis // 1000}.{millis % 1000:03}S"


def _duration_bytes(text: str) -> bytes:
    months, days, nanos = times.span_of(text)
    return _DURATION.pack(months, days, _counted(nanos, _UNITS_NS["millis"]))


def _decimal_text(scale: int, data: bytes) -> str:
    return str(Decimal(f"{int.from_bytes(data, signed=True)}E-{scale}"))


def _decimal_bytes(precision: int, scale: int, size: int, value: Any) -> bytes:
    number = number_in(value)
    if number.is_finite() and (not number or -scale <= number.adjusted() < precision - scale):
        numerator, denominator = number.as_integer_ratio()
        unscaled, rest = divmod(numerator * 10**scale, denominator)
        if not rest:
            return int(unscaled).to_bytes(size or unscaled.bit_length() // 8 + 1, signed=True)
    raise ValueError(f"{number!s:.60} is no decimal({precision},{scale})")
