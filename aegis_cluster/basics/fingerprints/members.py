"""Looks into objects, classes and modules without running their code, which a proxy or a property
would do."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import MISSING
from enum import Enum, auto
from functools import cached_property
from hashlib import blake2b
from types import FunctionType, LazyImportType, MemberDescriptorType, MethodType, ModuleType
from typing import Any, Final

_PLAIN_BASES: Final = ("builtins", "abc", "typing")
"""The modules of the base classes that call no methods of a subclass by themselves."""


class Origin(Enum):
    FIXED = auto()
    """Python or this package. Their releases change no result of an application."""
    INSTALLED = auto()
    LOCAL = auto()


def is_a(value: object, kinds: Any) -> bool:
    """Like `isinstance`, which would ask a proxy for its `__class__`."""
    return issubclass(type(value), kinds)


def namespace_of(value: Any) -> Mapping[str, Any]:
    """Return the `__dict__` of a value, which is empty if it has none."""
    if is_a(value, type):
        return vars(value)  # type: ignore[no-any-return]
    try:
        namespace = object.__getattribute__(value, "__dict__")
    except Exception:  # noqa: BLE001 - a proxy may define it as a property
        return {}
    return namespace if type(namespace) is dict else {}


def resolved(value: Any) -> Any:
    """Return what a `lazy import` stands for, as its first use would; any other value itself."""
    if type(value) is LazyImportType:
        with suppress(Exception):  # the function reports or handles it
            return value.resolve()
    return value


def module_of(value: Any) -> str:
    """Return the name of the module that defines a function, a class, or an object's class."""
    if is_a(value, FunctionType):
        return str(value.__globals__.get("__name__"))  # `functools.wraps` replaces `__module__`
    if is_a(value, ModuleType):
        return str(namespace_of(value).get("__name__"))
    return str(class_of(value).__module__)


def package_of(value: Any) -> str:
    return module_of(value).partition(".")[0]


def origin_of(value: Any) -> Origin:
    package = package_of(value)
    if package == "aegis_cluster" or package in sys.stdlib_module_names:
        return Origin.FIXED
    file = namespace_of(sys.modules.get(module_of(value))).get("__file__")
    return Origin.INSTALLED if "-packages" in str(file) else Origin.LOCAL


def class_of(value: Any) -> type:
    """Return a class itself, or the class of an object."""
    return value if is_a(value, type) else type(value)


def is_plain_base(base: type) -> bool:
    return base.__module__ in _PLAIN_BASES


def fields_of(instance: object) -> dict[str, Any]:
    """Return an object's attributes and slots, without the results of cached properties."""
    fields = dict(namespace_of(instance))
    for base in type(instance).__mro__[:-1]:
        for name, member in vars(base).items():
            if is_a(member, cached_property):
                fields.pop(name, None)
            elif is_a(member, MemberDescriptorType) and not name.startswith("__"):
                with suppress(AttributeError):  # the slot is empty
                    fields[name] = member.__get__(instance)
    return fields


def cells_of(function: FunctionType) -> dict[str, Any]:
    """Return the values of a closure by name, without those that are not assigned yet."""
    values = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):
            values[name] = cell.cell_contents
    return values


def model_defaults(kind: type) -> list[Any]:
    """Return the fields of a msgspec struct or a Pydantic model, which are no class attributes."""
    if hasattr(type(kind), "__struct_defaults__"):
        return [getattr(kind, f"__struct_{part}__") for part in ("encode_fields", "defaults")]
    fields = vars(kind).get("__pydantic_fields__") or vars(kind).get("model_fields")
    return [
        (name, field.annotation, field.default, field.default_factory, field.alias)
        for name, field in (fields.items() if type(fields) is dict else ())
    ]


def generated_fields(kind: type) -> list[Any]:
    """Return the fields and options from which the methods of a dataclass, a named tuple or an
    attrs class were generated."""
    found: list[Any] = [vars(kind).get(name) for name in ("_fields", "_field_defaults")]
    for name, field in getattr(kind, "__dataclass_fields__", {}).items():
        # The class of `MISSING` depends on the version of Python.
        defaults = [each for each in (field.default, field.default_factory) if each is not MISSING]
        found += [name, defaults, field.default is MISSING, field.init, field.compare]
    for field in getattr(kind, "__attrs_attrs__", ()):
        found += [field.name, getattr(field.default, "factory", field.default), field.converter]
    return found


def is_generated(member: Any) -> bool:
    """Whether Python or attrs has written a method, in a way that depends on its version."""
    function: Any = member.__func__ if is_a(member, (MethodType, staticmethod)) else member
    if not is_a(function, FunctionType):
        return False
    code = function.__code__
    return (
        code.co_qualname.startswith("__create_fn__")
        or code.co_filename.startswith("<attrs")
        or module_of(function).startswith("namedtuple_")
        or package_of(function) in sys.stdlib_module_names
    ) and function.__name__.startswith("_")


def array_contents(value: Any) -> list[Any] | None:
    """Return the values of an array, a series or a data frame; None for other objects."""
    kinds = {(base.__module__.partition(".")[0], base.__name__) for base in type(value).__mro__}
    if kinds & {("numpy", "ndarray"), ("numpy", "generic")}:
        if value.dtype.hasobject:
            return [value.tolist()]
        return [str(value.dtype), value.shape, blake2b(value.tobytes()).hexdigest()]
    if ("pandas", "DataFrame") in kinds:
        return [value.index, [(name, column.to_numpy()) for name, column in value.items()]]
    if ("pandas", "Series") in kinds:
        return [value.index, value.to_numpy()]
    if ("pandas", "Index") in kinds:
        return [value.to_numpy()]
    if ("polars", "DataFrame") in kinds:
        return [value.columns, value.rows()]
    if ("polars", "Series") in kinds:
        return [value.to_list()]
    if kinds & {("pyarrow", name) for name in ("Array", "ChunkedArray", "Table", "RecordBatch")}:
        return [value.to_pylist()]
    return [value.tolist()] if kinds & {("array", "array"), ("torch", "Tensor")} else None
