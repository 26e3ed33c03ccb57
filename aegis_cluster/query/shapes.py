"""The shapes of JSON values, from which columns get their types.

A shape is None while only null was seen; `bool`, `int`, `float` or `str`; a list with the shape of
all items; a dict with the shapes of all fields; or `MIXED`, which is text: strings as they are,
and other values as JSON.

The rule it protects: a value is never forced into a shape. Either it fits, or the shape widens.
"""

from __future__ import annotations

import json
from typing import Any, Final, TypeAlias

import pyarrow as pa

Shape: TypeAlias = Any

MIXED: Final = object
DEPTH_MAX: Final = 8
FIELDS_MAX: Final = 200
"""An object within a payload that has more names is a map by ids or the like, and becomes text."""
WHOLE: Final = range(-(2**63), 2**63)
EXACT: Final = range(1 - 2**53, 2**53)
"""The whole numbers that keep their digits in a column of floats."""

_TYPES: Final = {bool: pa.bool_(), int: pa.int64(), float: pa.float64()}


class Misfit(Exception):
    """A value does not fit the shape that was assumed."""


def widened(shape: Shape, value: Any, depth: int = 0) -> Shape:
    """The narrowest shape for this value and all of that shape, which it may change."""
    kind = type(value)
    if value is None or shape is MIXED:
        return shape
    if depth >= DEPTH_MAX or (kind is int and value not in _whole_numbers(shape)):
        return MIXED
    if kind is list and (shape is None or type(shape) is list):
        inner = None if shape is None else shape[0]
        for item in value:
            inner = widened(inner, item, depth + 1)
        return [inner]
    if kind is dict and (shape is None or type(shape) is dict):
        shape = shape or {}
        for name, item in value.items():
            shape[name] = widened(shape.get(name), item, depth + 1)
        is_struct = len(shape) == len({name.lower() for name in shape if is_name(name)})
        return shape if is_struct and len(shape) <= FIELDS_MAX else MIXED
    if shape is None or shape is kind:
        return kind
    return float if shape in (int, float) and kind in (int, float) else MIXED


def _whole_numbers(shape: Shape) -> range:
    return EXACT if shape is float else WHOLE


def is_name(name: str) -> bool:
    """Whether a column can have this name."""
    return bool(name) and name.isprintable()


def arrow_type(shape: Shape) -> Any:
    if type(shape) is list:
        return pa.list_(arrow_type(shape[0]))
    if type(shape) is dict:
        fields = [(name, arrow_type(inner)) for name, inner in shape.items()]
        return pa.struct(fields) if fields else pa.string()
    return _TYPES.get(shape, pa.string())


def fitted(value: Any, shape: Shape) -> Any:
    """The value as `arrow_type(shape)` takes it. Raises `Misfit`."""
    kind = type(value)
    if value is None:
        return None
    if shape is MIXED or kind is shape is str or shape == value == {}:
        text = (
            value if kind is str else json.dumps(value, ensure_ascii=False, separators=(",", ":"))
        )
        return text if text.isascii() else text.encode(errors="backslashreplace").decode()
    if kind is int:
        if shape in (int, float) and value in _whole_numbers(shape):
            return shape(value)
    elif kind is shape:
        return value
    elif kind is type(shape) is list:
        return [fitted(item, shape[0]) for item in value]
    elif kind is type(shape) is dict and value.keys() <= shape.keys():
        return {name: fitted(item, shape[name]) for name, item in value.items()}
    raise Misfit
