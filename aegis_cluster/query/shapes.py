"""The shapes of JSON values, from which columns get their types.

A shape is None while only null was seen; `bool`, `int`, `LONG`, `float` or `str`; a declared
`Scalar`; a list with the shape of all items; a tuple with that of a map's values; a dict with those
of all fields; or `MIXED_TYPE`, which is text: strings as they are, and other values as JSON.

The rule it protects: a value is never forced into a shape. Either it fits, or the shape widens.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

import pyarrow as pa

from aegis_cluster.query.scalars import CONVERSION_ERRORS, EXACT, WHOLE, Scalar, scalar_of
from aegis_cluster.schemas.declared import DEPTH_MAX, nested_type
from aegis_cluster.wire import exact_json
from aegis_cluster.wire.exact_json import Number
from aegis_cluster.wire.types import UNCHANGED_PLACEHOLDER

if TYPE_CHECKING:
    from aegis_cluster.schemas.declared import DeclaredTypes

type InferredType = Any
type Path = tuple[str, ...]

MIXED_TYPE: Final = object
LONG: Final = type("Long", (), {})
"""Whole numbers, of which a float would round some."""
FIELDS_MAX: Final = 200
"""An object within a payload that has more names is a map by ids or the like, and becomes text."""

_TYPES: Final = {bool: pa.bool_(), int: pa.int64(), LONG: pa.int64(), float: pa.float64()}


class Mismatch(Exception):
    """A value does not fit the shape that was assumed."""


def widened(
    shape: InferredType, value: Any, declared: DeclaredTypes = None, depth: int = 0
) -> InferredType:
    """The narrowest shape for this value and all of that shape, which it may change."""
    kind = float if type(value) is Number else type(value)
    if value is None or shape is MIXED_TYPE or (declared and value == UNCHANGED_PLACEHOLDER):
        return shape
    if shape is None and declared:
        shape = _first(declared, kind)
    if type(shape) is Scalar:
        try:
            return shape.grown(value)
        except CONVERSION_ERRORS:
            return replace(shape, has_values=True) if shape.is_forced else MIXED_TYPE
    if depth >= DEPTH_MAX or (kind is int and value not in WHOLE):
        return MIXED_TYPE
    if kind is list or kind is dict:
        return _with_parts(shape, value, declared, depth + 1)
    if kind is int and (shape is LONG or value not in EXACT):
        return LONG if shape in (None, int, LONG) else MIXED_TYPE
    if shape is None or shape is kind:
        return kind
    return float if shape in (int, float) and kind in (int, float) else MIXED_TYPE


def _first(declared: DeclaredTypes, kind: type[Any]) -> InferredType:
    if type(declared) is tuple:
        return (None,)
    if type(declared) is str and kind is not list:
        return scalar_of(declared)
    return declared if type(declared) is Scalar else None


def _with_parts(
    shape: InferredType, value: Any, declared: DeclaredTypes, depth: int
) -> InferredType:
    if shape is None:
        shape = [None] if type(value) is list else {}
    if type(shape) is type(value) is dict:
        for name, item in value.items():
            if name not in shape and not is_name(name):
                return MIXED_TYPE
            shape[name] = widened(
                shape.get(name), item, declared and nested_type(declared, name), depth
            )
        is_record = type(declared) is dict and len(shape) <= FIELDS_MAX + len(declared)
        return shape if is_record or len(shape) <= FIELDS_MAX else MIXED_TYPE
    if (type(shape), type(value)) not in ((list, list), (tuple, dict)):
        return MIXED_TYPE
    inner = shape[0]
    of_items = _of_items(declared)
    for item in value if type(value) is list else value.values():
        inner = widened(inner, item, of_items, depth)
    return type(shape)([inner])


def _of_items(declared: DeclaredTypes) -> DeclaredTypes:
    """A user's path leads through lists. The types of single items do not count."""
    if type(declared) is dict:
        return {name: inner for name, inner in declared.items() if not name.isdigit()}
    return nested_type(declared)


def completed(shape: InferredType, declared: DeclaredTypes, depth: int = 0) -> InferredType:
    """A copy, with the declared parts that no value has had."""
    kind = type(declared if shape is None and depth < DEPTH_MAX else shape)
    if kind is dict:
        fields = shape or {}
        names = filter(is_name, fields | (declared if type(declared) is dict else {}))
        return {
            name: completed(fields.get(name), nested_type(declared, name), depth + 1)
            for name in names
        }
    if kind is list or kind is tuple:
        return kind([completed(shape and shape[0], _of_items(declared), depth + 1)])
    if kind is str:
        return bool if declared == "boolean" else scalar_of(declared)
    return declared if shape is None and kind is Scalar else shape


def leaves(shape: InferredType, path: Path = ()) -> Iterator[tuple[Path, InferredType]]:
    """The shapes without parts, each with the fields that lead to it."""
    if type(shape) is dict:
        for name, inner in shape.items():
            yield from leaves(inner, (*path, name))
    elif type(shape) in (list, tuple):
        yield from leaves(shape[0], path)
    else:
        yield path, shape


def with_text(shape: InferredType, paths: frozenset[Path], path: Path = ()) -> InferredType:
    """A copy in which these leaves are text."""
    if type(shape) is dict:
        return {name: with_text(inner, paths, (*path, name)) for name, inner in shape.items()}
    if type(shape) in (list, tuple):
        return type(shape)([with_text(shape[0], paths, path)])
    return MIXED_TYPE if path in paths else shape


def is_name(name: str) -> bool:
    """Whether a column can have this name."""
    return bool(name) and name.isprintable()


def arrow_type(shape: InferredType, *, in_json: bool = False) -> Any:
    """Return the Arrow type of a shape.

    in_json: as a parser finds it.
    """
    if type(shape) is Scalar:
        return shape.json_type if in_json else shape.arrow_type
    if type(shape) is list:
        return pa.list_(arrow_type(shape[0], in_json=in_json))
    if type(shape) is tuple:
        return pa.struct([]) if in_json else pa.map_(pa.string(), arrow_type(shape[0]))
    if type(shape) is dict:
        fields = [(name, arrow_type(inner, in_json=in_json)) for name, inner in shape.items()]
        return pa.struct(fields) if fields or in_json else pa.string()
    return _TYPES.get(shape, pa.string())


def to_arrow_value(
    value: Any, shape: InferredType, lost: Callable[[Any], None] = lambda _: None
) -> Any:
    """The value as `arrow_type(shape)` takes it.

    lost: gets the values that become null.

    Raises `Mismatch`.
    """
    kind = float if type(value) is Number else type(value)
    if value is None:
        return None
    if shape is MIXED_TYPE or kind is shape is str or shape == value == {}:
        return _text(value)
    if kind is str and value == UNCHANGED_PLACEHOLDER:
        return lost(value)
    if type(shape) is Scalar:
        try:
            return _text(value) if shape.name == "string" else shape.cell(value)
        except CONVERSION_ERRORS:
            if shape.is_forced:
                return lost(value)
    elif kind is int:
        if shape in (int, LONG, float) and value in (WHOLE if shape is LONG else EXACT):
            return value
    elif kind is shape:
        return value
    elif kind is type(shape) is list:
        return [to_arrow_value(item, shape[0], lost) for item in value]
    elif kind is dict and type(shape) is tuple:
        return [(_text(name), to_arrow_value(item, shape[0], lost)) for name, item in value.items()]
    elif kind is type(shape) is dict and value.keys() <= shape.keys():
        return {name: to_arrow_value(item, shape[name], lost) for name, item in value.items()}
    raise Mismatch


def _text(value: Any) -> str:
    try:
        text = value if type(value) is str else exact_json.write(value).decode()
    except ValueError:  # half a surrogate pair
        text = json.dumps(value, ensure_ascii=False, separators=(",", ":"))
    return text if text.isascii() else text.encode(errors="backslashreplace").decode()
