"""Recognises models and their fields, without importing Pydantic."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, Any, get_args

import msgspec

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


def is_pydantic(kind: Any) -> bool:
    """Whether this is the class of a Pydantic model, or of one of its dataclasses."""
    return isinstance(kind, type) and hasattr(kind, "__pydantic_validator__")


def is_model(kind: Any) -> bool:
    """Whether this is the class of a model. Our own dataclasses, such as `Message`, are none: as a
    payload they are a mistake."""
    if not isinstance(kind, type) or kind.__module__.startswith(_OURS):
        return False
    return dataclasses.is_dataclass(kind) or issubclass(kind, msgspec.Struct) or is_pydantic(kind)


_OURS = "aegis_cluster."


def fields_of(model: Any) -> dict[str, Any]:
    """The values of a model, by the names of its attributes."""
    if isinstance(model, msgspec.Struct):
        return msgspec.structs.asdict(model)
    if dataclasses.is_dataclass(model):
        return {field.name: getattr(model, field.name, None) for field in dataclasses.fields(model)}
    return dict(model)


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
