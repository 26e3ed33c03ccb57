"""The table of the types that JSON lacks, and their text.

Payloads, keys, feeds, state, sinks and SQL all take these types. In JSON such a value is text, and
its type is declared beside the JSON: by a header, a schema or a feed's envelope.

The rule it protects: text becomes another type only where that is declared, never by its looks.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from itertools import chain
from typing import Any, Final, NamedTuple, Self
from uuid import UUID

import msgspec

DICTS: Final = (dict, frozendict)
"""A `frozendict` equals a dict, but is no subclass."""
_NESTED: Final[tuple[type[Any], ...]] = (list, *DICTS)

type Types = str | list[Types] | dict[str, Types] | None
"""Where a JSON value has types of `TYPES`: the name of a type; a list with the types of all
items, or of all values of an object; a dict with the types of some fields, or of some items by
their index; None: nowhere."""

type Key = str | bytes | bytearray | memoryview | UUID | Decimal | date | time | timedelta | None
"""The types that can be published as a key. Readers get text for all but bytes."""

UNCHANGED_PLACEHOLDER: Final = "__debezium_unavailable_value"


class Unchanged:
    """Represents an unchanged value that the database did not send: a large value of PostgreSQL,
    stored out of line, without `REPLICA IDENTITY FULL`. It counts as false."""

    def __bool__(self) -> bool:
        return False

    def __repr__(self) -> str:
        return "UNCHANGED"

    def __reduce__(self) -> str:
        return "UNCHANGED"  # a copy is the same object


UNCHANGED: Final = Unchanged()


class TypedText(str):
    """The text of a column's value that sorts in another way than a text, such as an interval. It
    is a plain text everywhere but in a stream processor.

    place: the sort position of an enum's member.
    """

    __slots__ = ("place", "type")
    type: str
    place: int

    def __new__(cls, text: str, kind: str = "", place: int = 0) -> Self:
        instance = super().__new__(cls, text)
        instance.type = kind
        instance.place = place
        return instance


class Declaration(msgspec.Struct, frozen=True, omit_defaults=True):
    """A writer's declaration of the types in its JSON.

    values: the `Types` that every reader gets back.
    model: these and those of models' fields, which stay text for readers without a type.
    name: of the class, if the whole is a model.
    """

    values: Any = None
    model: Any = None
    name: str | None = None


class ValueType(NamedTuple):
    """A type that JSON lacks.

    from_text: raises `ValueError`.
    format: its name in JSON Schema.
    """

    name: str
    kind: type[Any]
    to_text: Callable[[Any], str]
    from_text: Callable[[str], Any]
    format: str | None = None


def _decimal(text: str) -> Decimal:
    try:
        return Decimal(text)
    except ArithmeticError:
        raise ValueError(f"{text!r:.60} is no decimal") from None


def _uuid(text: str) -> UUID:
    try:
        return _read_uuid(f'"{text}"') if "\\" not in text else UUID(text)
    except ValueError:  # msgspec is three times as fast, but reads only the usual spellings
        return UUID(text)


_read_uuid: Final = msgspec.json.Decoder(UUID).decode


def _iso(value: datetime | time) -> str:
    text = value.isoformat()
    return text[:-6] + "Z" if text.endswith("+00:00") else text


def time_of_day(text: str) -> time:
    """Parse a time of day. Raises `ValueError` for 24:00 too, which newer versions of Python read
    as 0:00."""
    if text.startswith("24"):
        raise ValueError(text)
    return time.fromisoformat(text)


def _duration_text(value: timedelta) -> str:
    return str(msgspec.to_builtins(timedelta(value.days, value.seconds, value.microseconds)))


def _duration(text: str) -> timedelta:
    """Also reads Pydantic's years of 365 days, and the clock time that SQL's results have."""
    if clock := re.fullmatch(r"(?:(-?\d{1,8}) days?, )?(\d\d?):(\d\d):(\d\d(?:\.\d+)?)", text):
        days, hours, minutes, seconds = map(float, clock.groups("0"))
        return timedelta(days, seconds, hours=hours, minutes=minutes)
    if years := re.match(r"(-?P)(\d+)Y(?:(\d+)D)?", text):
        text = f"{years[1]}{int(years[2]) * 365 + int(years[3] or 0)}D{text[years.end() :]}"
    return msgspec.convert(text, timedelta)


def _base64(value: bytes) -> str:
    return base64.b64encode(value).decode()


def _bytes(text: str) -> bytes:
    """Also reads the alphabet for URLs, which Pydantic writes."""
    return base64.b64decode(text.replace("-", "+").replace("_", "/"), validate=True)


def _unchanged(text: str) -> Unchanged:
    if text != UNCHANGED_PLACEHOLDER:
        raise ValueError(f"{text!r:.60} is a value")
    return UNCHANGED


_TABLE: Final = (
    ValueType("decimal", Decimal, str, _decimal, "decimal"),
    ValueType("uuid", UUID, str, _uuid, "uuid"),
    ValueType("timestamp", datetime, _iso, datetime.fromisoformat, "date-time"),
    ValueType("date", date, date.isoformat, date.fromisoformat, "date"),
    ValueType("time", time, _iso, time_of_day, "time"),
    ValueType("duration", timedelta, _duration_text, _duration, "duration"),
    ValueType("bytes", bytes, _base64, _bytes, "base64url"),
    ValueType("unchanged", Unchanged, lambda _: UNCHANGED_PLACEHOLDER, _unchanged),
    # Only declared: a feed's column that always has an offset, and bytes as Pydantic writes them.
    ValueType("timestamptz", datetime, _iso, datetime.fromisoformat),
    ValueType("utf8", bytes, bytes.decode, str.encode, "binary"),
)
TYPES: Final = {row.name: row for row in _TABLE}
_BY_CLASS: Final = {row.kind: row for row in reversed(_TABLE)}
_CLASSES: Final = tuple(_BY_CLASS)


def type_of(value: Any) -> ValueType | None:
    """A value's row in `TYPES`. An instance of a subclass has one only if its text gives an equal
    value, which a time with nanoseconds does not."""
    row = _BY_CLASS.get(type(value))
    if type(value) is time and value.tzinfo is not None and value.utcoffset() is None:
        return None  # without a date, its zone has no offset
    if row is not None or not isinstance(value, _CLASSES):
        return row
    row = next(row for row in _TABLE if isinstance(value, row.kind))
    with suppress(ValueError, TypeError):
        if value == row.from_text(row.to_text(value)):
            return row
    return None


def text_of(value: Any) -> str:
    """A value's text in JSON. Raises `TypeError`, as the `default` of `json.dumps` does."""
    row = type_of(value)
    if row is None:
        raise TypeError(f"JSON cannot hold a value of type {type(value).__name__}")
    return row.to_text(value)


class _Mixed(Exception):
    """Values have different types at one place."""


def type_name(value: Any) -> Types:
    row = type_of(value)
    return row.name if row else None


def types_of(value: Any, of_item: Callable[[Any], Types] = type_name) -> Types:
    """Where a value contains types that JSON lacks.

    of_item: says it for all but lists and dicts.
    """
    if not isinstance(value, _NESTED):
        return of_item(value)
    if isinstance(value, list):
        with suppress(_Mixed):
            return _shared([value], of_item)
    places = _places(value)
    return {name: types for name, key in places if (types := types_of(value[key], of_item))} or None


def _shared(values: Iterable[Any], of_item: Callable[[Any], Types]) -> Types:
    """The types that hold for all of these values, so that a long list has a short header."""
    present = [value for value in values if value is not None]
    if not present:
        return None
    if all(isinstance(value, list) for value in present):
        items = _shared(chain.from_iterable(present), of_item)
        return [items] if items else None
    if all(isinstance(value, DICTS) for value in present):
        columns: dict[str, list[Any]] = {}
        for name, item in chain.from_iterable(value.items() for value in present):
            columns.setdefault(name, []).append(item)
        return {
            name: shared for name in columns if (shared := _shared(columns[name], of_item))
        } or None
    first = of_item(present[0])
    if any(isinstance(value, _NESTED) or of_item(value) != first for value in present):
        raise _Mixed
    return first


def _places(value: list[Any] | dict[str, Any]) -> list[tuple[str, Any]]:
    """The name in `Types`, and the key or index, of each item."""
    if not isinstance(value, list):
        return [(key, key) for key in value]
    return [(str(index), index) for index in range(len(value))]


def types_at(types: Types, name: str) -> Types:
    """The types of a field, or of the item with this index."""
    if isinstance(types, dict):
        return types.get(name)
    return types[0] if isinstance(types, list) and types else types
