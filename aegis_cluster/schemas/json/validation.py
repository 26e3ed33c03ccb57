"""Checks a document against a JSON Schema, with exact numbers. No address is fetched."""

from __future__ import annotations

import json
from collections.abc import Callable
from decimal import Decimal, localcontext
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from jsonschema import FormatChecker
from jsonschema.exceptions import best_match

from aegis_cluster.host.system import cpu_time_limit
from aegis_cluster.schemas import times
from aegis_cluster.schemas.json.nodes import VALIDATORS, draft_of, registry_of
from aegis_cluster.wire.types import TYPES

if TYPE_CHECKING:
    from aegis_cluster.schemas.jobs import SchemaSource

CHECK_S: Final = 5.0
"""A pattern can take exponential time."""
_DIGITS: Final = 1_000
_FORMATS: Final = {row.format: row.from_text for row in TYPES.values() if row.format} | {
    "duration": times.span_of
}
"""The formats that give a value its type, so that readers depend on them."""


def validate(source: SchemaSource, text: bytes) -> None:
    """Validate a document. Raises `ValueError`, which names the field."""
    read = partial(json.loads, parse_float=_number)
    schema = read(source.text)
    draft = draft_of(schema) or 7
    others = registry_of(schema, {name: read(each) for name, each in source.references}, draft)
    formats = FormatChecker(())
    for name, parse in _FORMATS.items():
        formats.checks(name, ValueError)(partial(_parses, parse))
    validator = VALIDATORS[draft](schema, registry=others, format_checker=formats)
    with localcontext(prec=_DIGITS), cpu_time_limit(CHECK_S):
        error = best_match(validator.iter_errors(read(text)))
    if error is not None:
        path = ".".join(map(str, error.absolute_path))
        raise ValueError(f"field `{path}`: {error.message}" if path else error.message)


def _parses(parse: Callable[[str], Any], value: Any) -> bool:
    return not isinstance(value, str) or parse(value) is not None


def _number(text: str) -> int | Decimal:
    """1.0 is an integer, and 19.99 a multiple of 0.01."""
    number = Decimal(text)
    return int(number) if number.adjusted() < _DIGITS and number == number.to_integral() else number
