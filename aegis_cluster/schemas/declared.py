"""The types that a schema, a header or a feed declares for the parts of a JSON value.

A declaration has the shape of its value: a type name for a scalar, a dict for an object, a list for
an array, and None if nothing is declared. An envelope
is one such change, with the row before and after.
"""

from __future__ import annotations

import re
from base64 import b64decode
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import timedelta
from decimal import Decimal
from typing import Any, Final

from aegis_cluster.schemas import times
from aegis_cluster.schemas.catalog import POSTGRES, Column
from aegis_cluster.wire.declared import of_change, of_type
from aegis_cluster.wire.exact_json import decimal_of
from aegis_cluster.wire.types import TYPES, UNCHANGED_PLACEHOLDER

type DeclaredTypes = Any
"""The `Types` of `wire.types`, with more names: "boolean", "integer", "float", "string",
"decimal(10,2)" and `ANY`. A tuple has the type of the values of a map."""

ANY: Final = "any"
"""Declarations disagree, so only the values show the type."""
UNION_BRANCH_FIELD: Final = "@type"
"""The field that names the branch of a union."""
DEPTH_MAX: Final = 8
FIELDS_MAX: Final = 1_000
PARTS_MAX: Final = 1_000
"""Named types let a short schema describe a huge tree."""

_NUMBERS: Final = ("integer", "float", "decimal")
_IN_POSTGRES: Final = {
    "interval": "duration", "boolean": "boolean",
    **dict.fromkeys(("text", "character varying", "character", "enum"), "string"),
}  # fmt: skip
_DECIMAL: Final = re.compile(r"decimal\((\d{1,4}), ?(\d{1,4})\)")


def digits_of(name: str) -> tuple[int, int] | None:
    """The precision and the scale of a decimal type that has them."""
    match = _DECIMAL.fullmatch(name)
    return (int(match[1]), int(match[2])) if match else None


def base_of(name: str) -> str:
    return name.partition("(")[0]


def nested_type(declared: DeclaredTypes, name: str = "") -> DeclaredTypes:
    """The type of a field, or of all items."""
    if type(declared) in (list, tuple):
        return declared[0] if declared else None
    return declared.get(name) if type(declared) is dict else declared


def with_limited_depth(walk: Callable[[int, Iterator[int]], DeclaredTypes]) -> DeclaredTypes:
    """As many levels of a schema as `PARTS_MAX` allows.

    walk: begins at a depth, ends at `DEPTH_MAX`, and takes one number for each part that has
        others.
    """
    for depth in range(DEPTH_MAX + 1):
        budget = iter(range(PARTS_MAX))
        declared = walk(depth, budget)
        if next(budget, None) is not None:
            break
    return declared


def merged(first: DeclaredTypes, other: DeclaredTypes) -> DeclaredTypes:
    """The type for the values of both."""
    if first is None or other is None or first == other:
        return other if first is None else first
    kinds = {type(first), type(other)}
    if kinds == {dict}:
        names = list(first | other)[:FIELDS_MAX]
        return {name: merged(first.get(name), other.get(name)) for name in names}
    if kinds <= {list, tuple}:
        items = merged(nested_type(first), nested_type(other))
        return (items,) if tuple in kinds else [items]
    return _merged_names(first, other) if kinds == {str} else ANY


def _merged_names(name: str, other: str) -> str:
    if (first := digits_of(name)) and (second := digits_of(other)):
        scale = max(first[1], second[1])
        return f"decimal({max(first[0] - first[1], second[0] - second[1]) + scale},{scale})"
    names = {base_of(name), base_of(other)}
    if names <= set(_NUMBERS):
        return max(names, key=_NUMBERS.index)
    return "timestamp" if names == {"timestamp", "timestamptz"} else ANY


def of_envelope(envelope: Any) -> DeclaredTypes:
    """The types of the rows in a feed's change."""
    row: dict[str, DeclaredTypes] = {}
    for name, column in of_change(envelope).items():
        row[name] = "decimal({},{})".format(*column.digits) if column.digits else column.type
        for _ in range(min(column.depth, DEPTH_MAX)):
            row[name] = [row[name]]
    with suppress(LookupError, TypeError, AttributeError):
        for name, kind in envelope["declared"].items():
            if kind.startswith("interval"):
                row[name] = ["duration"] if kind.endswith("[]") else "duration"
        for name, value in (envelope["after"] or envelope["before"]).items():
            # Another table may have a number.
            if isinstance(value, str) and value != UNCHANGED_PLACEHOLDER:
                row.setdefault(name, "string")
    return {"before": row, "after": row} if row else None


def of_column(connector: str, column: Column) -> DeclaredTypes:
    """The type of a column in a feed's catalog; None if only its values show the type."""
    name: str | None
    if (known := of_type(connector, column.type)) is not None:
        name = "decimal({},{})".format(*known.digits) if known.digits else known.type
    elif connector == POSTGRES:
        name = _IN_POSTGRES.get(column.base)
    else:
        return None
    return None if column.is_array else name  # only its values have the number of dimensions


def number_in(value: Any) -> Decimal:
    """A number, its text, or a Protobuf message for decimals. Raises `ValueError`."""
    match value:
        case int() | float() if not isinstance(value, bool):
            return decimal_of(value)
        case {"value": str(unscaled), "scale": int(scale)}:
            return Decimal(f"{int.from_bytes(b64decode(unscaled), signed=True)}E{-scale}")
        case str(text) | {"value": str(text)} if "_" not in text:
            return Decimal(TYPES["decimal"].from_text(text))
    raise ValueError(f"{value!r:.60} is no number")


def typed(value: Any, declared: DeclaredTypes) -> Any:
    """A copy of a JSON value with Python's types. What these cannot hold stays as it is."""
    if declared is None or value is None:
        return value
    if isinstance(declared, str):
        with suppress(ValueError, TypeError, OverflowError):
            return _typed_leaf(value, base_of(declared))
    if isinstance(value, list):
        return [typed(item, nested_type(declared, str(at))) for at, item in enumerate(value)]
    if isinstance(value, dict):
        return {name: typed(item, nested_type(declared, name)) for name, item in value.items()}
    return value


def _typed_leaf(value: Any, name: str) -> Any:
    if name == "decimal":
        return number_in(value)
    if not isinstance(value, str):
        raise TypeError
    if name in ("integer", "float"):
        return int(value) if name == "integer" else float(value)
    if name == "duration":
        months, days, nanos = times.span_of(value)
        return value if months else timedelta(days, microseconds=nanos // 1000)
    return TYPES[name].from_text(value) if name in TYPES else value
