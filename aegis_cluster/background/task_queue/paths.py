"""Stores the `pathlib` paths among a task's arguments as text."""

from __future__ import annotations

import operator
from collections.abc import Mapping
from functools import reduce
from pathlib import PurePath
from typing import Annotated, Any, Final, get_args, get_origin

from aegis_cluster.wire.models.hints import is_union
from aegis_cluster.wire.models.kinds import parts_of

_SERIES: Final = (list, tuple, set, frozenset)


def has_paths(kind: Any) -> bool:
    return any(map(_is_path, parts_of(kind)))


def stored_type(kind: Any) -> Any:
    """Return a type with `str` in the place of paths."""
    if _is_path(kind):
        return str
    if not has_paths(kind):
        return kind
    if get_origin(kind) is Annotated:
        return stored_type(get_args(kind)[0])
    inner = tuple(map(stored_type, get_args(kind)))
    return reduce(operator.or_, inner) if is_union(kind) else get_origin(kind)[inner]


def as_text(value: Any) -> Any:
    if isinstance(value, PurePath):
        return str(value)
    if type(value) is dict:
        return {as_text(key): as_text(item) for key, item in value.items()}
    return type(value)(map(as_text, value)) if type(value) in _SERIES else value


def restored(value: Any, kind: Any) -> Any:
    """Undo `as_text`. In a union with `str`, text stays text."""
    if _is_path(kind):
        return kind(value) if isinstance(value, str) else value
    if not has_paths(kind):
        return value
    inner = get_args(kind)
    if get_origin(kind) is Annotated:
        return restored(value, inner[0])
    if is_union(kind):
        return value if isinstance(value, str) and str in inner else reduce(restored, inner, value)
    if isinstance(value, Mapping) and issubclass(get_origin(kind), Mapping):
        return {restored(key, inner[0]): restored(item, inner[1]) for key, item in value.items()}
    if type(value) not in _SERIES:
        return value
    is_fixed = get_origin(kind) is tuple and inner[-1] is not Ellipsis
    return type(value)(
        map(restored, value, inner if is_fixed else inner[:1] * len(value), strict=False)
    )


def _is_path(kind: Any) -> bool:
    return isinstance(kind, type) and issubclass(kind, PurePath)
