"""Keeps track of the fields that a caller has set in the models among a task's arguments.

An unset field of a Pydantic model is left out of the JSON if the worker gets the same value from
its default. Other unset fields, such as one with a random default, travel with their values, and a
header lists their paths. A worker that does not know a field may ignore it only if it is listed.
"""

from __future__ import annotations

import dataclasses
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from functools import lru_cache
from typing import Any, Final, Literal, NamedTuple, get_origin

import msgspec

from aegis_cluster.wire.models.hints import is_root_model
from aegis_cluster.wire.models.kinds import is_model, is_pydantic, paths_read

_EMPTY: Final = (list, dict, set, tuple)
_NO_DEFAULT: Final = object()


class FieldPath(NamedTuple):
    """A place in the JSON.

    pattern: the same with `*` for the indexes and keys of collections.
    """

    exact: str = ""
    pattern: str = ""

    def field(self, key: str) -> FieldPath:
        return FieldPath(f"{self.exact}/{key}", f"{self.pattern}/{key}")

    def item(self, key: object) -> FieldPath:
        return FieldPath(f"{self.exact}/{key}", f"{self.pattern}/*")

    def is_in(self, listed: Collection[str]) -> bool:
        return self.exact in listed or self.pattern in listed


class _ModelField(NamedTuple):
    """A field of a class.

    key: its name in the JSON.
    is_tag: it may select a member of a union.
    """

    name: str
    key: str
    default: Any
    is_tag: bool = False

    def has_default(self, model: Any) -> bool:
        value = getattr(model, self.name, None)
        return type(value) is type(self.default) and (value == self.default) is True


def drop_unset(value: Any, stored: Any) -> bool:
    """Remove the unset fields that have their default from the JSON. Returns whether any had."""
    dropped = [
        (fields, field.key)
        for model, fields, _ in _objects(value, stored, FieldPath())
        if _tracks_fields(model)
        for field in _fields(model.__class__)
        if field.key in fields and not (field.is_tag or _is_set(model, field))
        if field.has_default(model)
    ]
    for fields, key in dropped:
        del fields[key]
    return bool(dropped)


def unset_paths(value: Any, stored: Any) -> list[str]:
    """List the fields in the JSON that the caller has not set."""
    by_pattern: defaultdict[str, dict[str, bool]] = defaultdict(dict)
    for model, fields, path in _objects(value, stored, FieldPath()):
        for field in _fields(model.__class__):
            if field.key in fields:
                exact, pattern = path.field(field.key)
                by_pattern[pattern][exact] = not _is_set(model, field)
    paths = []
    for pattern, are_unset in by_pattern.items():
        unset = [exact for exact, is_unset in are_unset.items() if is_unset]
        paths += [pattern] if len(unset) == len(are_unset) else unset
    return paths


def mark_unset(value: Any, stored: Any, paths: Collection[str]) -> None:
    """Let the decoded models know which of their fields the caller had not set."""
    for model, _, path in _objects(value, stored, FieldPath()):
        if _tracks_fields(model):
            for field in _fields(model.__class__):
                if path.field(field.key).is_in(paths):
                    model.model_fields_set.discard(field.name)


def ignored_fields(value: Any, stored: Any) -> Iterator[FieldPath]:
    """Yield the fields in the JSON of which the decoded value has no trace."""
    for model, fields, path in _objects(value, stored, FieldPath()):
        if isinstance(model, dict):  # a `TypedDict` drops the keys that it does not declare
            known = set(model) if len(model) < len(fields) else None
        else:
            known = _keys_read(model.__class__)
        if known is not None:
            yield from (path.field(key) for key in fields if key not in known)


def without_defaults(value: Any) -> Any:
    """Turn each model in a value into a dict of the fields that differ from their defaults."""
    if type(value) in (list, tuple):
        return [*map(without_defaults, value)]
    if type(value) is dict:
        return {key: without_defaults(item) for key, item in value.items()}
    if not is_model(type(value)):
        return value
    fields = {
        field.key: getattr(value, field.name, None)
        for field in _fields(value.__class__)
        if not field.has_default(value)
    }
    return without_defaults(fields | (getattr(value, "__pydantic_extra__", None) or {}))


def _objects(
    value: Any, stored: Any, path: FieldPath
) -> Iterator[tuple[Any, dict[str, Any], FieldPath]]:
    """Yield each model and dict in a value, with its JSON object."""
    inner: Iterable[tuple[Any, Any, FieldPath]] = ()
    if is_root_model(type(value)):
        inner = [(value.root, stored, path)]
    elif isinstance(stored, dict) and is_model(type(value)):
        yield value, stored, path
        inner = [
            (getattr(value, field.name, None), stored[field.key], path.field(field.key))
            for field in _fields(value.__class__)
            if field.key in stored
        ]
    elif isinstance(stored, dict) and isinstance(value, dict):
        yield value, stored, path
        keys = [key for key in stored if key in value] or value
        names = stored if keys is value else keys
        inner = (
            (value[key], stored[name], path.item(name))
            for key, name in zip(keys, names, strict=False)
        )
    elif isinstance(stored, list) and isinstance(value, list | tuple):
        inner = (
            (item, stored_item, path.item(index))
            for index, (item, stored_item) in enumerate(zip(value, stored, strict=False))
        )
    for item, stored_item, item_path in inner:
        if isinstance(stored_item, dict | list):
            yield from _objects(item, stored_item, item_path)


def _tracks_fields(model: Any) -> bool:
    return is_pydantic(type(model)) and hasattr(model, "model_fields_set")


def _is_set(model: Any, field: _ModelField) -> bool:
    if _tracks_fields(model):
        return field.name in model.model_fields_set
    return not field.has_default(model)


@lru_cache(1024)
def _fields(kind: Any) -> list[_ModelField]:
    if is_pydantic(kind):
        return [
            _ModelField(
                name,
                field.serialization_alias or name,
                _default(field),
                get_origin(field.annotation) is Literal,
            )
            for name, field in kind.__pydantic_fields__.items()
        ]
    if dataclasses.is_dataclass(kind):
        return [
            _ModelField(field.name, field.name, _default(field))
            for field in dataclasses.fields(kind)
        ]
    if issubclass(kind, msgspec.Struct):
        declared = msgspec.structs.fields(kind)
        return [_ModelField(field.name, field.encode_name, _default(field)) for field in declared]
    return []


def _default(field: Any) -> Any:
    if field.default_factory in _EMPTY:
        return field.default_factory()
    return _NO_DEFAULT if callable(field.default_factory) else field.default


@lru_cache(1024)
def _keys_read(kind: Any) -> set[str] | None:
    """Return None for a class that decides for itself about further keys."""
    keys = {field.key for field in _fields(kind)}
    if not is_pydantic(kind):
        return keys
    validators = kind.__pydantic_decorators__.model_validators.values()
    if getattr(kind, "model_config", {}).get("extra") or any(
        validator.info.mode != "after" for validator in validators
    ):
        return None
    return keys | {path[0] for paths in paths_read(kind).values() for path in paths}
