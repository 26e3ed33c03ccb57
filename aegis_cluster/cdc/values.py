"""Converts column values to JSON and back, without loss.

The idea: a row is stored as JSON, so that every consumer of Debezium's envelope can read it. Values
that JSON cannot hold are stored as text in Debezium's way (bytes as base64, exact numbers as
digits, times in ISO 8601). The envelope names the types of those columns, so that our readers get
the original values.
"""

from __future__ import annotations

import base64
import json
import math
import re
from collections.abc import Callable, Mapping
from datetime import date, datetime, time
from decimal import Decimal
from typing import Any, Final

from aegis_cluster.errors import CorruptRecord
from aegis_cluster.wire.types import TYPES, type_of
from aegis_cluster.wire.types import UNCHANGED as UNCHANGED
from aegis_cluster.wire.types import UNCHANGED_PLACEHOLDER as UNCHANGED_PLACEHOLDER
from aegis_cluster.wire.types import Unchanged as Unchanged


class JsonText(str):
    """A JSON document in the database's own text. Readers get the parsed document."""

    __slots__ = ()


_PLAIN: Final = frozenset({bool, int, type(None)})


def encode_value(value: Any) -> tuple[Any, str | None]:
    """Return a value's JSON form and the tag that decodes it. The tag is None if JSON holds the
    value itself."""
    kind = type(value)
    if kind in _PLAIN:
        return value, None
    if kind is str:
        return _encode_text(value)
    if kind is float:
        return (value, None) if math.isfinite(value) else (repr(value), "float")
    if kind is list:
        return _encode_list(value)
    if isinstance(value, JsonText):
        return str(value), "json"
    if isinstance(value, datetime):  # CDC topics have UTC as +00:00
        return value.isoformat(), "timestamp" if value.tzinfo is None else "timestamptz"
    row = type_of(value)
    if row is None or row.name == "duration":  # readers of release 0.3 would stop at its tag
        return str(value), None
    return row.to_text(value), row.name


def decode_value(value: Any, tag: str | None, *, json_as_text: bool = False) -> Any:
    """Return the original value.

    json_as_text: keep JSON documents in the database's own text.

    Raises `CorruptRecord`.
    """
    if tag is None or value is None:
        return value
    if isinstance(value, list):
        return [decode_value(item, tag, json_as_text=json_as_text) for item in value]
    if json_as_text and tag == "json":
        return JsonText(value)
    try:
        return _DECODERS[tag](value)
    except (KeyError, ValueError, TypeError, AttributeError, ArithmeticError) as error:
        raise CorruptRecord(f"A value of a change is no {tag}.", have=str(value)[:100]) from error


def encode_row(row: Mapping[str, Any], types: dict[str, str]) -> dict[str, Any]:
    """Return a row's JSON form, and add the tags of its columns to `types`."""
    encoded_row = {}
    for name, value in row.items():
        encoded, tag = encode_value(value)
        encoded_row[name] = encoded
        if tag is not None:
            types[name] = tag
    return encoded_row


def decode_row(
    row: Mapping[str, Any], types: Mapping[str, str], *, json_as_text: bool = False
) -> dict[str, Any]:
    """Return the original row.

    json_as_text: as in `decode_value`.

    Raises `CorruptRecord`.
    """
    decoded = dict(row)
    for name, tag in types.items():
        if name in decoded:
            decoded[name] = decode_value(decoded[name], tag, json_as_text=json_as_text)
    return decoded


def _encode_text(value: str) -> tuple[str, str | None]:
    try:
        value.encode()
    except UnicodeEncodeError:  # SQLite's text may be invalid UTF-8
        return base64.b64encode(value.encode("utf-8", "surrogateescape")).decode(), "text"
    return value, None


def _encode_list(value: list[Any]) -> tuple[list[Any], str | None]:
    encoded = [encode_value(item) for item in value]
    tags = {tag for _, tag in encoded} - {None}
    return [item for item, _ in encoded], tags.pop() if tags else None


def or_text(parse: Callable[[str], Any]) -> Callable[[str], Any]:
    """Return a parser that keeps a text which `parse` refuses, such as a time outside of Python's
    range: `infinity`, a year before 1 or after 9999."""

    def decode(text: str) -> Any:
        try:
            return parse(text)
        except ValueError:
            return text

    return decode


def _document(text: str) -> Any:
    """Parse a JSON document. PostgreSQL's may have integers with more digits than `int` reads. One
    that is nested too deeply for Python stays text."""
    try:
        try:
            return json.loads(text)
        except ValueError:
            return _WITH_LONG_NUMBERS(text)
    except RecursionError:
        return JsonText(text)


def with_exact_json(tags: Mapping[str, str]) -> Mapping[str, str]:
    """Return a row's tags, with one for its documents by which no number is rounded."""
    if "json" not in tags.values():
        return tags
    return {name: _EXACT_JSON if tag == "json" else tag for name, tag in tags.items()}


def parse_exact_json(text: str) -> Any:
    try:
        return _WITH_EXACT_NUMBERS(text) if _LONG_NUMBER.search(text) else _document(text)
    except RecursionError:
        return JsonText(text)


def _exact(digits: str) -> float | Decimal:
    number = float(digits)
    exact = Decimal(digits)
    return number if Decimal(repr(number)) == exact else exact


def _whole(digits: str) -> int | Decimal:
    try:
        return int(digits)
    except ValueError:
        return Decimal(digits)


_WITH_LONG_NUMBERS: Final = json.JSONDecoder(parse_int=_whole).decode
_WITH_EXACT_NUMBERS: Final = json.JSONDecoder(parse_int=_whole, parse_float=_exact).decode
_LONG_NUMBER: Final = re.compile(r"[\d.]{17}|\d[eE][+-]?\d{3}")
_EXACT_JSON: Final = "exact json"
_DECODERS: Final[dict[str, Callable[[Any], Any]]] = {
    **{name: row.from_text for name, row in TYPES.items()},
    **{
        name: or_text(row.from_text)
        for name, row in TYPES.items()
        if issubclass(row.kind, date | time)
    },
    "json": _document,
    _EXACT_JSON: parse_exact_json,
    "text": lambda value: base64.b64decode(value).decode("utf-8", "surrogateescape"),
    "float": float,
}
