"""Takes type annotations apart: aliases, unions, collections and the fields of models.

A model is a dataclass, a msgspec struct or a Pydantic model.
"""

from __future__ import annotations

import dataclasses
from collections import abc, deque
from functools import lru_cache
from types import UnionType
from typing import (
    Annotated,
    Any,
    Final,
    Literal,
    NamedTuple,
    NotRequired,
    Required,
    TypeAliasType,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

import msgspec

from aegis_cluster.wire.models.kinds import is_model, is_pydantic, parts_of

LISTS: Final = {
    list: list, abc.Sequence: list, abc.MutableSequence: list, abc.Collection: list,
    abc.Iterable: list, set: set, abc.Set: set, abc.MutableSet: set, frozenset: frozenset,
    tuple: tuple,
}  # fmt: skip
"""The class that a reader makes, for each that is written as an array."""
MAPS: Final = (dict, abc.Mapping, abc.MutableMapping)


class Field(NamedTuple):
    """A model's field.

    key: its name in JSON.
    is_always_written: a writer of this class never leaves it out.
    """

    name: str
    key: str
    kind: Any
    is_required: bool
    is_argument: bool = True
    is_always_written: bool = True
    is_excluded: bool = False


def class_of(kind: Any) -> Any:
    return get_origin(kind) or kind


def is_union(kind: Any) -> bool:
    return get_origin(kind) in (Union, UnionType)


def is_struct(kind: Any) -> bool:
    return hasattr(kind, "__struct_fields__")


def is_alias(kind: Any) -> bool:
    """Whether it is made by `type Event = …`."""
    return isinstance(class_of(kind), TypeAliasType)


def has_fields(kind: Any) -> bool:
    """Whether it is written as an object with named fields: most models, and a `TypedDict`."""
    origin = class_of(kind)
    if not is_model(origin):
        return isinstance(origin, type) and hasattr(origin, "__required_keys__")
    is_array = is_struct(origin) and origin.__struct_config__.array_like
    return not (is_array or is_root_model(origin))


def is_root_model(kind: Any) -> bool:
    return bool(getattr(kind, "__pydantic_root_model__", False))


def arguments_of(kind: Any) -> list[Any]:
    """The types in the brackets, or the members of a union, that stand for JSON."""
    return [part for part in get_args(kind) if part is not ... and part is not msgspec.UnsetType]


def unwrapped(kind: Any) -> Any:
    """The type for which an alias, a `NewType` or an annotated type stands; any other itself."""
    if is_alias(kind):
        alias = class_of(kind)
        given = dict(zip(alias.__type_params__, get_args(kind), strict=False))
        return _filled(alias.__value__, given)
    if get_origin(kind) in (Annotated, Final, Required, NotRequired):
        return get_args(kind)[0]
    return getattr(kind, "__supertype__", kind)


def bare(kind: Any) -> Any:
    while not isinstance(kind, type) and (inner := unwrapped(kind)) is not kind:
        kind = inner
    return kind


def members_of(kind: Any) -> list[Any]:
    """The members of a union and of the unions in it, or else the type alone."""
    if not is_union(bare(kind)):
        return [kind]
    return [member for part in arguments_of(bare(kind)) for member in members_of(part)]


@lru_cache(1024)
def declared_fields(kind: Any) -> dict[str, Field]:
    """The fields of a model or `TypedDict`, which may be generic, by their keys."""
    origin = class_of(kind)
    given = dict(zip(getattr(origin, "__parameters__", ()), get_args(kind), strict=False))
    fields = (field._replace(kind=_filled(field.kind, given)) for field in _fields(origin))
    return {field.key: field for field in fields}


def _fields(kind: Any) -> abc.Iterator[Field]:
    if is_pydantic(kind):
        for name, info in kind.__pydantic_fields__.items():
            is_always = not (info.exclude or getattr(info, "exclude_if", None))
            key = info.serialization_alias or name
            is_required = info.is_required()
            yield Field(
                name, key, info.annotation, is_required, True, is_always, bool(info.exclude)
            )
    elif is_struct(kind):
        for struct_field in msgspec.structs.fields(kind):
            may_lack = kind.__struct_config__.omit_defaults or struct_field.default is msgspec.UNSET
            is_always = struct_field.required or not may_lack
            yield Field(
                struct_field.name,
                struct_field.encode_name,
                struct_field.type,
                struct_field.required,
                True,
                is_always,
            )
    elif is_model(kind):
        hints = _hints(kind)
        for field in dataclasses.fields(kind):
            name = field.name
            has_no_default = field.default is field.default_factory
            is_always = field.default is not msgspec.UNSET
            yield Field(
                name, name, hints[name], field.init and has_no_default, field.init, is_always
            )
    else:
        for name, hint in _hints(kind).items():
            is_required = name in kind.__required_keys__ and get_origin(hint) is not NotRequired
            yield Field(name, name, hint, is_required, True, is_required)


def _hints(kind: Any) -> dict[str, Any]:
    """The annotations of a class, with what it has given to its generic bases."""
    hints = get_type_hints(kind, include_extras=True)
    for owner in reversed(kind.__mro__):
        for base in vars(owner).get("__orig_bases__", ()):
            origin = class_of(base)
            given = dict(zip(getattr(origin, "__parameters__", ()), get_args(base), strict=False))
            for name in hints.keys() & getattr(origin, "__dataclass_fields__", ()):
                hints[name] = _filled(hints[name], given)
    return hints


def _filled(kind: Any, given: dict[Any, Any]) -> Any:
    """The type with the arguments of a generic class in place of its variables."""
    if given and get_origin(kind) is not None and (variables := kind.__parameters__):
        return kind[tuple(given.get(variable, Any) for variable in variables)]
    return next((argument for variable, argument in given.items() if variable is kind), kind)


def has_variables(kind: Any) -> bool:
    return any(
        isinstance(part, TypeVar)
        or (is_pydantic(part) and bool(getattr(part, "__parameters__", ())))
        for part in parts_of(kind)
    )


def kind_at(kind: Any, place: Any) -> Any:
    """The type of the field with this key, or of the item with this index; `Any` if unknown."""
    if has_fields(kind):
        field = declared_fields(kind).get(place)
        return Any if field is None else field.kind
    arguments = arguments_of(kind)
    if not arguments or not isinstance(get_origin(kind), type):
        return Any
    if get_origin(kind) is tuple and ... not in get_args(kind):
        return arguments[place] if place in range(len(arguments)) else Any
    return arguments[-1]


def all_parts(kind: Any) -> list[Any]:
    """A type and all types within it, also those of fields."""
    parts = [bare(kind)]
    for part in parts:
        inner = [] if get_origin(part) is Literal else arguments_of(part)
        if has_fields(part) or is_model(class_of(part)):
            inner = [field.kind for field in declared_fields(part).values()]
        parts += [new for new in map(bare, inner) if new not in parts]
    return parts


def conforms(value: Any, kind: Any) -> bool:
    """Whether a value is of a type, without regard to constraints."""
    kind = bare(kind)
    origin = class_of(kind)
    if is_union(kind):
        return any(conforms(value, member) for member in get_args(kind))
    if origin is Literal:
        return any(type(value) is type(literal) and value == literal for literal in get_args(kind))
    if origin is Any or not isinstance(origin, type):
        return True
    if is_model(origin):
        return isinstance(value, origin) and all(
            hasattr(value, field.name) and conforms(getattr(value, field.name), field.kind)
            for field in declared_fields(kind).values()
        )
    if origin in MAPS or has_fields(kind):
        keys = next(iter(get_args(kind)), Any) if origin in MAPS else str
        return isinstance(value, dict) and all(
            conforms(key, keys) and conforms(item, kind_at(kind, key))
            for key, item in value.items()
        )
    if origin in LISTS or origin is deque:
        return isinstance(value, LISTS.get(origin, deque)) and all(
            conforms(item, kind_at(kind, index)) for index, item in enumerate(value)
        )
    return _is_instance(value, origin)


def _is_instance(value: Any, kind: type[Any]) -> bool:
    if kind.__module__.startswith("pydantic"):  # such as `AwareDatetime`, which has no instances
        return True
    if kind is int or kind is float:
        return isinstance(value, int | kind) and not isinstance(value, bool)
    return kind in type(value).__mro__
