"""Compares values as SQL does: equal values get one key, and keys of an index sort by value."""

from __future__ import annotations

from datetime import UTC, date, datetime, time, timedelta
from decimal import MAX_PREC, Context, Decimal
from typing import Any, Final

from aegis_cluster.stream.common.declared import sorted_as
from aegis_cluster.wire.payload import base_value
from aegis_cluster.wire.types import TypedText
from aegis_cluster.wire.values import plain_key

_EXACT: Final = Context(prec=MAX_PREC)
_INTEGER_MAX: Final = 2**63
_COMPLEMENT: Final = bytes(reversed(range(256)))
_MICROSECOND: Final = timedelta(microseconds=1)


def canonical_key(key: Any) -> Any:
    """Return the one form of all keys that equal this one, such as 1, 1.0 and Decimal("1.00")."""
    if type(key) is int or type(key) is str:
        return key
    if isinstance(key, tuple | list):
        return tuple(map(canonical_key, key))
    if isinstance(key, float | Decimal):
        if key == key and -_INTEGER_MAX <= key < _INTEGER_MAX and key == int(key):
            return int(key)
        return key.normalize(_EXACT) if isinstance(key, Decimal) else key
    if isinstance(key, datetime) and key.tzinfo is not None:
        return key.astimezone(UTC)
    if isinstance(key, dict | set):
        raise TypeError(f"a {type(key).__name__} cannot be a key; take a value out of it")
    # A UUID becomes its text, and an enum member its value.
    return plain_key(key)


def has_null(key: Any) -> bool:
    return key is None or (type(key) is tuple and None in key)


def ascending(value: Any) -> bytes:
    """Encode a value in bytes that sort as the values do. None of them begins with another.

    As in SQLite, numbers come before text, and text before bytes. As in PostgreSQL, NaN is the
    largest number. Raises `TypeError` for values without an order.
    """
    if isinstance(value, int | float | Decimal):
        return _number(Decimal(value))
    if type(value) is TypedText:
        order = sorted_as(value)
        return (
            b"\x20" + _number(Decimal(order))
            if isinstance(order, int | Decimal)
            else ascending(order)
        )
    value = plain_key(base_value(value))
    if isinstance(value, str):
        return b"\x30" + _terminated(value.encode("utf-8", "surrogatepass"))
    if isinstance(value, bytes):
        return b"\x40" + _terminated(value)
    if isinstance(value, tuple | list):
        parts = (b"\x60" if part is None else ascending(part) for part in value)
        return b"\x50" + b"".join(parts) + b"\x01"
    return b"\x20" + _number(Decimal(_since_zero(value) // _MICROSECOND))


def descending(value: Any) -> bytes:
    return ascending(value).translate(_COMPLEMENT)


def _number(number: Decimal) -> bytes:
    if not number.is_finite():
        return b"\x16" if number.is_nan() else b"\x15" if number > 0 else b"\x11"
    if not number:
        return b"\x13"
    digits = f"{number.copy_abs():e}".partition("e")[0].replace(".", "").rstrip("0")
    size = (number.adjusted() + _INTEGER_MAX).to_bytes(8) + digits.encode() + b"\0"
    return b"\x14" + size if number > 0 else b"\x12" + size.translate(_COMPLEMENT)


def _terminated(data: bytes) -> bytes:
    return data.replace(b"\0", b"\0\xff") + b"\0\0"


def _since_zero(value: Any) -> timedelta:
    if isinstance(value, timedelta):
        return value
    if not isinstance(value, date | time):
        raise TypeError(f"values of the type {type(value).__name__} have no order")
    span = timedelta(days=value.toordinal() if isinstance(value, date) else 0)
    if isinstance(value, datetime | time):
        seconds = 3600 * value.hour + 60 * value.minute + value.second
        span += timedelta(0, seconds, value.microsecond) - (value.utcoffset() or timedelta(0))
    return span
