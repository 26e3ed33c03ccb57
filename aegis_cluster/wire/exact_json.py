"""Reads and writes JSON whose numbers keep their digits, for values that are only forwarded.

The idea: a number that a float would round or spell differently, such as 19.90, is read as a
`Number`. That is a float to all other code, and is written as the text from which it was read.
Likewise a `DeclaredValue` value is plain JSON, and is written with the types that its record
declared.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from decimal import Decimal, InvalidOperation
from functools import cache
from typing import Any, Final

import msgspec

from aegis_cluster.wire.codec import codec

_FLOAT_DIGITS: Final = 15


class Number(float):
    """A float with the JSON text from which it was read."""

    __slots__ = ("text",)

    def __init__(self, text: str) -> None:
        self.text = text

    def __reduce__(self) -> tuple[Any, ...]:
        return Number, (self.text,)


def number(text: str) -> float:
    """Read a number of JSON that has a fraction or an exponent."""
    value = float(text)
    return value if write(value) == text.encode() else Number(text)


def is_rounded(text: str) -> bool:
    """Whether a float would change the digits of a number."""
    if len(text) <= _FLOAT_DIGITS:
        return False
    exact = Decimal(text)
    places = len(exact.as_tuple().digits) - 1
    return exact not in (Decimal(repr(float(text))), Decimal(f"{float(text):.{places}e}"))


def decimal_of(value: float | Decimal) -> Decimal:
    """The number as it is written in JSON."""
    try:
        return Decimal(value.text if isinstance(value, Number) else str(value))
    except InvalidOperation:  # an exponent of more than 18 digits
        return Decimal(value)


class DeclaredValue:
    """A dict, list or text with its record's header of types (decimals, times and so on)."""

    types: dict[str, Any]


class _Object(DeclaredValue, dict[str, Any]):
    pass


class _Array(DeclaredValue, list[Any]):
    pass


class _Text(DeclaredValue, str):
    pass


def with_types(value: Any, types: dict[str, Any] | None) -> Any:
    """The value as `DeclaredValue`, if it is one that can have such types."""
    if not types or not isinstance(value, dict | list | str):
        return value
    kind: Any = _Object if isinstance(value, dict) else _Array if isinstance(value, list) else _Text
    declared = kind(value)
    declared.types = types
    return declared


def types_in(value: Any) -> dict[str, Any] | None:
    return value.types if isinstance(value, DeclaredValue) else None


def typed(value: Any) -> Any:
    """A copy of a `DeclaredValue` value that has its types; any other value itself."""
    declaration = types_in(value) or {}
    types = declaration.get("model") or declaration.get("values")
    return codec.restored(read(write(value)), types) if types else value


def _as_read(value: object) -> msgspec.Raw | str:
    if isinstance(value, _Text):
        return str(value)
    if isinstance(value, Number):
        return msgspec.Raw(value.text)
    raise TypeError(f"JSON cannot hold a {type(value).__name__}.")


@cache
def decoder(shape: Any = Any) -> msgspec.json.Decoder[Any]:
    """Reads JSON of this type, and raises `ValueError` or `RecursionError` for other text."""
    return msgspec.json.Decoder(shape, float_hook=number)


read: Final = decoder().decode
write: Final = msgspec.json.Encoder(enc_hook=_as_read).encode


def text_of(value: Any, indent: int = 0) -> str:
    """JSON for people.

    indent: 0: one line, with spaces after commas and colons.
    """
    return msgspec.json.format(write(value), indent=indent).decode()


READ_STORED: Final[ContextVar[Callable[[bytes], Any]]] = ContextVar(
    "reader of stored JSON", default=msgspec.json.Decoder().decode
)


@contextmanager
def exact_numbers() -> Iterator[None]:
    """Payloads and events are read with `Number` and `DeclaredValue` in this block, and by its
    tasks."""
    token = READ_STORED.set(read)
    try:
        yield
    finally:
        with suppress(ValueError):  # the garbage collector ends an abandoned task from outside
            READ_STORED.reset(token)


def keeps_digits() -> bool:
    return READ_STORED.get() is read
