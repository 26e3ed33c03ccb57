"""Recognises models (dataclasses, msgspec structs, Pydantic models) without importing Pydantic."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator
from functools import lru_cache
from typing import Any, get_args

import msgspec


def is_pydantic(kind: Any) -> bool:
    """Whether this is the class of a Pydantic model, or of one of its dataclasses."""
    return isinstance(kind, type) and hasattr(kind, "__pydantic_validator__")


def is_model(kind: Any) -> bool:
    """Whether this is the class of a model. Our own dataclasses, such as `Message`, are none: as a
    payload they are a mistake."""
    return isinstance(kind, type) and _is_model_class(kind)


@lru_cache(1024)
def _is_model_class(kind: Any) -> bool:
    if kind.__module__.startswith(_OURS):
        return False
    return dataclasses.is_dataclass(kind) or issubclass(kind, msgspec.Struct) or is_pydantic(kind)


_OURS = "aegis_cluster."


def fields_of(model: Any) -> dict[str, Any]:
    """The values of a model, by the names of its attributes."""
    if (names := _names_of_fields(model.__class__)) is not None:
        return {name: getattr(model, name, None) for name in names}
    held = vars(model)  # which also has cached properties
    fields = {name: held[name] for name in type(model).__pydantic_fields__ if name in held}
    return fields | (getattr(model, "__pydantic_extra__", None) or {})


@lru_cache(1024)
def _names_of_fields(kind: Any) -> tuple[str, ...] | None:
    """Of a dataclass or a struct."""
    if dataclasses.is_dataclass(kind):
        return tuple(field.name for field in dataclasses.fields(kind))
    return getattr(kind, "__struct_fields__", None)


@lru_cache(1024)
def attributes_of(kind: Any) -> tuple[str, ...] | None:
    """The attributes that hold all that `fields_of` returns; None if it is no model's class."""
    if not is_model(kind):
        return None
    names = _names_of_fields(kind)
    return ("__dict__", "__pydantic_extra__") if names is None else names


def is_sqlmodel_table(kind: Any) -> bool:
    """Whether this is a table model of SQLModel, whose constructor validates nothing."""
    return is_pydantic(kind) and bool(getattr(kind, "model_config", {}).get("table"))


@lru_cache(1024)
def paths_read(kind: Any) -> dict[str, list[list[Any]]]:
    """Where Pydantic looks for each field of a class, in order."""
    config = getattr(kind, "model_config", None) or getattr(kind, "__pydantic_config__", {})
    paths = {}
    for name, field in kind.__pydantic_fields__.items():
        alias = field.validation_alias if config.get("validate_by_alias", True) else None
        choices = [*getattr(alias, "choices", [alias or name])]
        if config.get("validate_by_name") or config.get("populate_by_name"):
            choices.append(name)
        paths[name] = [getattr(choice, "path", [choice]) for choice in choices]
    return paths


def field_getter(name: str) -> Callable[[Any], Any]:
    """A function that returns the item of a dict, or the attribute of a model."""

    def get(value: Any) -> Any:
        try:
            return value[name]
        except TypeError:
            if not is_model(type(value)):
                raise
        return getattr(value, name)

    return get


def parts_of(kind: Any) -> Iterator[Any]:
    """A type and all types in its brackets: `list[Order]` and `Order`."""
    yield kind
    for argument in get_args(kind):
        yield from parts_of(argument)


def name_of(kind: Any) -> str:
    """A type as a program writes it."""
    if isinstance(kind, type):
        return kind.__name__
    name = repr(kind).replace("typing.", "")
    for part in parts_of(kind):
        if isinstance(part, type):
            name = name.replace(f"{part.__module__}.{part.__qualname__}", part.__name__)
    return name[:200]
