"""Copies the values that pass between the application and this package.

Data is copied at every level: containers, models (dataclasses, msgspec structs, Pydantic models),
arrays, and objects whose attributes are data. A *handle* is any other object, such as a connection,
a lock or the row of an ORM. A copy of a handle would not stand for the same thing, so a handle is
passed on as it is. So is a sentinel.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from copy import copy, deepcopy
from datetime import date, time, timedelta, tzinfo
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from numbers import Number
from operator import is_
from pathlib import PurePath
from types import (
    BuiltinFunctionType,
    FunctionType,
    MappingProxyType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
)
from typing import Any, Final
from uuid import UUID

from msgspec import Struct, structs

from aegis_cluster.wire.json_batches import Fields
from aegis_cluster.wire.models.kinds import is_pydantic

SCALARS: Final = frozenset({type(None), bool, int, float, str, bytes})
"""The commonest types whose values cannot change."""

_NEVER_COPIED: Final = (
    str, bytes, Number, Decimal, date, time, timedelta, tzinfo, UUID, PurePath, Enum, frozenset,
    range, type, FunctionType, BuiltinFunctionType, MethodType, ModuleType,
)  # fmt: skip

_OnHandle = Callable[[Any], Any]
_Copier = Callable[[Any, _OnHandle], Any]


class _HasHandle(Exception):
    """An object holds a handle, and so is a handle itself."""


def copy_value(value: Any) -> Any:
    """Return a copy that no later change of the value affects, and the other way round."""
    kind = type(value)
    if kind is dict:
        if SCALARS.issuperset(map(type, value.values())):
            return value.copy()
    elif kind in SCALARS:
        return value
    try:
        return _copy(value, _same)
    except RecursionError:  # the value contains itself, which every encoder refuses
        return value


def copy_for_reader(value: Any) -> Any:
    """Return a copy for one of several readers. Handles are copied too, if they allow it."""
    try:
        return _copy(value, _deep_copy)
    except RecursionError:
        return _deep_copy(value)


def copy_changes(new: Any, old: Any) -> Any:
    """Copy a state, except for the parts that it has kept from the previous state.

    A state that grows by one item then costs one copy of an item, and not one of each.
    """
    if new is old:
        return new
    if type(new) is dict and type(old) is dict:
        return {key: copy_changes(item, old.get(key)) for key, item in new.items()}
    if type(new) is list and type(old) is list:
        if all(map(is_, new, old, strict=False)):
            kept = new[: len(old)]
        else:
            kept = list(map(copy_changes, new, old, strict=False))
        return kept + list(map(copy_value, new[len(old) :]))
    return copy_value(new)


def _copy(value: Any, on_handle: _OnHandle) -> Any:
    kind: Any = type(value)
    if kind in SCALARS:
        return value
    if kind is dict:
        duplicate = value.copy()
        for key, item in value.items():
            if type(item) not in SCALARS:
                duplicate[key] = _copy(item, on_handle)
        return duplicate
    if kind is list:
        return [item if type(item) in SCALARS else _copy(item, on_handle) for item in value]
    try:
        return _copier_for(kind)(value, on_handle)
    except RecursionError:
        raise
    except Exception:  # noqa: BLE001 - a class may refuse a copy in any way
        return on_handle(value)


@lru_cache(1024)
def _copier_for(kind: Any) -> _Copier:
    if issubclass(kind, _NEVER_COPIED) or kind is object:
        return lambda value, _: value
    for bases, copier in _CONTAINERS:
        if issubclass(kind, bases):
            return copier
    if hasattr(kind, "__deepcopy__") and not is_pydantic(kind):
        return lambda value, _: deepcopy(value)
    is_standard = kind.__module__.partition(".")[0] in sys.stdlib_module_names
    is_service = is_standard and kind.__eq__ is object.__eq__  # a queue or a logger, for example
    if is_service or hasattr(kind, "__del__"):  # the end of a copy would close the original
        return lambda value, on_handle: on_handle(value)
    return _copy_object


def _copy_dict(value: Any, on_handle: _OnHandle) -> Any:
    duplicate = copy(value)
    for key, item in value.items():
        if (new := _copy(item, on_handle)) is not item:
            duplicate[key] = new
    return duplicate


def _copy_list(value: Any, on_handle: _OnHandle) -> Any:
    duplicate = copy(value)
    duplicate.clear()
    duplicate.extend([_copy(item, on_handle) for item in value])
    return duplicate


def _copy_tuple(value: Any, on_handle: _OnHandle) -> Any:
    items = [_copy(item, on_handle) for item in value]
    return value if all(map(is_, items, value, strict=False)) else tuple.__new__(type(value), items)


def _copy_fields(value: Fields, on_handle: _OnHandle) -> dict[str, Any]:
    """Copy a partly decoded JSON object into a dict."""
    return {name: _copy(value[name], on_handle) for name in value.getters}


def _copy_struct(value: Struct, on_handle: _OnHandle) -> Struct:
    duplicate = copy(value)
    for name in value.__struct_fields__:
        structs.force_setattr(duplicate, name, _copy(getattr(value, name), on_handle))
    return duplicate


def _copy_object(value: Any, _: _OnHandle) -> Any:
    """Copy an object by its attributes. Raises `_HasHandle`."""
    kind: Any = type(value)
    attributes = dict(getattr(value, "__dict__", ()))
    for name in _slots_of(kind):
        with suppress(AttributeError):  # the slot is empty
            attributes[name] = object.__getattribute__(value, name)
    if not attributes:
        if kind.__basicsize__ > _EMPTY_BYTES:  # its state is in C, as that of a lock
            raise _HasHandle
        return value
    copies = {name: _copy(item, _refuse) for name, item in attributes.items()}
    duplicate = copy(value)
    if duplicate is not value:
        for name, item in copies.items():
            if item is not attributes[name]:
                object.__setattr__(duplicate, name, item)
    return duplicate


@lru_cache(1024)
def _slots_of(kind: Any) -> tuple[str, ...]:
    return tuple(
        name
        for base in kind.__mro__
        if "__slots__" in vars(base)
        for name, member in vars(base).items()
        if isinstance(member, MemberDescriptorType)
    )


def _same(handle: Any) -> Any:
    return handle


def _refuse(_: Any) -> Any:
    raise _HasHandle


def _deep_copy(handle: Any) -> Any:
    with suppress(Exception):  # a socket, for example
        return deepcopy(handle)
    return handle


_EMPTY_BYTES: Final = type("Empty", (), {}).__basicsize__
"""The size of an instance of a class without attributes."""
_CONTAINERS: Final[tuple[tuple[Any, _Copier], ...]] = (
    (dict, _copy_dict),
    ((list, deque), _copy_list),
    (tuple, _copy_tuple),
    ((set, bytearray), lambda value, _: copy(value)),
    (MappingProxyType, lambda value, on_handle: MappingProxyType(_copy(dict(value), on_handle))),
    (Fields, _copy_fields),
    (Struct, _copy_struct),
)
