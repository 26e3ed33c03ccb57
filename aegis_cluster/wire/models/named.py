"""A model with the name of its class, for the state and the repartition topics of processors.

A name finds only a model class that
the program has loaded itself, and nothing is imported for it. A model that would not come back
equal is refused.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from enum import Enum
from functools import cached_property, reduce
from typing import Any, Final, NamedTuple

from msgspec import Struct
from msgspec.structs import force_setattr

from aegis_cluster.errors import AegisError, CorruptRecord, UnsupportedPayload
from aegis_cluster.wire.models.checking import COLLECTIONS, differences, is_simple
from aegis_cluster.wire.models.hints import declared_fields, has_variables
from aegis_cluster.wire.models.kinds import is_model
from aegis_cluster.wire.models.planning import planned_json
from aegis_cluster.wire.models.reading import Model
from aegis_cluster.wire.models.writing import encode_model, items_of

_KNOWN: Final[dict[str, Model]] = {}


class Rest(NamedTuple):
    """The data that a model has beside its JSON.

    path: the keys that lead to it.
    attributes: those that are no fields, and fields of a generic type.
    private: Pydantic's private attributes.
    unset: the fields that Pydantic was not given.
    """

    path: list[Any]
    attributes: dict[str, Any]
    private: dict[str, Any]
    unset: list[str]


_CLASSES: Final[dict[str, type]] = {}


def encode_named(value: Any) -> tuple[bytes, list[Rest]]:
    """Encode a model with its class name. Raises `UnsupportedPayload`."""
    kind = value.__class__
    name = f"{kind.__module__}:{kind.__qualname__}"
    try:
        model = _KNOWN.get(name)
        if model is None or model.kind is not kind:
            model = _KNOWN[name] = Model(kind)
        if (data := planned_json(value, is_bare=True)) is not None:
            return name.encode() + b"\n" + data, []
        data = encode_model(value, kind.__name__)
        decoded = model.decode(data)
    except AegisError as error:
        raise UnsupportedPayload(f"A processor cannot keep this value: {error}") from error
    generic = {}
    for difference in differences(value, decoded):
        field = difference.way[0][1] if difference.way else None
        if not any(
            declared.name == field and has_variables(declared.kind)
            for declared in declared_fields(kind).values()
        ):
            why = difference.sentence(kind.__name__)
            raise UnsupportedPayload(f"A processor cannot keep this value: {why}")
        generic[str(field)] = getattr(value, str(field))
    # These are equal in JSON, so they are stored beside it, or refused.
    again = items_of(decoded)
    generic |= {
        name: item for name, item in items_of(value).items() if _loses_type(item, again[name])
    }
    return name.encode() + b"\n" + data, list(_rests(value, decoded, [], generic))


def _loses_type(value: Any, again: Any) -> bool:
    if is_simple(value):
        return False
    if isinstance(value, dict | Enum) and type(value) is not type(again):
        return True
    if not (isinstance(value, dict | list | tuple) or is_model(type(value))):
        return False
    others = items_of(again)
    return any(_loses_type(item, others.get(key)) for key, item in items_of(value).items())


def name_of_class(kind: type) -> str:
    """Return the name by which `class_named` finds a class."""
    name = f"{kind.__module__}:{kind.__qualname__}"
    _CLASSES[name] = kind
    return name


def class_named(name: str, is_meant: Callable[[Any], bool]) -> Any:
    """Raises `CorruptRecord`."""
    if name not in _CLASSES:
        _CLASSES[name] = _class_named(name, is_meant)
    return _CLASSES[name]


def _rests(value: Any, decoded: Any, path: list[Any], generic: dict[str, Any]) -> Iterator[Rest]:
    items = items_of(value)
    if is_model(type(value)):
        attributes = _attributes(value, items)
        private = _private(value)
        attributes = (attributes and _changed(attributes, vars(decoded))) | generic
        private = private and _changed(private, _private(decoded))
        unset = _given(decoded) - _given(value)
        if attributes or private or unset:
            yield Rest(path, attributes, private, sorted(unset))
    others: Mapping[Any, Any] = {}
    for index, (key, item) in enumerate(items.items()):
        if is_simple(item) or key in generic:
            continue
        if isinstance(item, COLLECTIONS) or is_model(type(item)):
            others = others or items_of(decoded)
            yield from _rests(item, others[key], [*path, key if type(key) is str else index], {})


def _attributes(model: Any, fields: Mapping[str, Any]) -> dict[str, Any]:
    """Without caches, and what `typing` and SQLAlchemy note."""
    return {
        name: item
        for name, item in getattr(model, "__dict__", {}).items()
        if name not in fields
        and not name.startswith(("__", "_sa_"))
        and not isinstance(getattr(type(model), name, None), cached_property)
    }


def _private(model: Any) -> dict[str, Any]:
    private = getattr(model, "__pydantic_private__", None)
    return {} if private is None else private


def _given(model: Any) -> set[str]:
    return getattr(model, "__pydantic_fields_set__", set())


def _changed(original: dict[str, Any], decoded: dict[str, Any]) -> dict[str, Any]:
    return {
        name: item
        for name, item in original.items()
        if name not in decoded or differences(item, decoded[name])
    }


def completed(model: Any, rests: Iterable[Rest]) -> Any:
    """Give a decoded model what it had beside its JSON."""
    for path, attributes, private, unset in rests:
        owner = reduce(_item_at, path, model)
        if is_model(type(owner)):  # its class may have lost the field
            for name, item in attributes.items():
                is_field = name in getattr(owner, "__struct_fields__", ())
                assign = setattr if isinstance(owner, Struct) else object.__setattr__
                if is_field:
                    force_setattr(owner, name, item)
                else:
                    assign(owner, name, item)
            _private(owner).update(private)
            _given(owner).difference_update(unset)
    return model


def _item_at(owner: Any, step: str | int) -> Any:
    if isinstance(step, str):
        return (owner if isinstance(owner, dict) else items_of(owner)).get(step)
    items = owner if isinstance(owner, list | tuple) else [*items_of(owner).values()]
    return items[step] if step < len(items) else None


def decode_named(data: bytes) -> Any:
    """Decode a named model. Raises `CorruptRecord`, and `ValueError` for bytes that are no name."""
    line, _, content = data.partition(b"\n")
    name = line.decode()
    if name not in _KNOWN:
        try:
            _KNOWN[name] = Model(_class_named(name))
        except AegisError as error:
            raise CorruptRecord(f"The state of a processor does not decode: {error}") from error
    try:
        return _KNOWN[name].decode(content)
    except CorruptRecord as error:
        raise CorruptRecord(
            f"The state of a processor is from another version of its class: {error}. Give new"
            " fields a default."
        ) from error


def _class_named(name: str, is_meant: Callable[[Any], bool] = is_model) -> type[Any]:
    """The class may have moved, and a program's own module is `__main__` for some starts only."""
    module, _, path = name.partition(":")
    kind: Any = reduce(
        lambda owner, part: getattr(owner, "__dict__", {}).get(part),
        path.split("."),
        sys.modules.get(module),
    )
    if is_meant(kind):
        return kind  # type: ignore[no-any-return]  # a class, as checked
    alike = {
        kind.__module__: kind for kind in _classes() if kind.__qualname__ == path and is_meant(kind)
    }
    if module not in alike and len(alike) != 1:
        raise CorruptRecord(
            f"it has a value of the class {name!r:.200}, and this program has"
            f" {'several classes' if alike else 'no class'} of that name. Import it from there."
        )
    return alike.get(module) or alike.popitem()[1]


def _classes() -> Iterator[type[Any]]:
    waiting = [object]
    seen = set()
    for base in waiting:
        for kind in type.__subclasses__(base):
            if id(kind) not in seen:
                seen.add(id(kind))
                waiting.append(kind)
                yield kind
