"""Reads JSON as a type, and composes readers where neither msgspec nor Pydantic reads it whole.

msgspec takes no union of two dataclasses, and no Pydantic model within a dataclass. Such a type is
taken apart here, until one of the two libraries can read each part.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator
from contextlib import suppress
from enum import Enum
from itertools import repeat
from typing import Annotated, Any, Literal, get_args, get_origin

import msgspec
import msgspec.inspect
from msgspec import NODEFAULT, Raw

from aegis_cluster.basics import signatures
from aegis_cluster.wire.models import with_pydantic
from aegis_cluster.wire.models.hints import (
    LISTS,
    MAPS,
    Field,
    all_parts,
    arguments_of,
    class_of,
    declared_fields,
    has_fields,
    is_alias,
    is_struct,
    is_union,
    members_of,
    unwrapped,
)
from aegis_cluster.wire.models.kinds import is_pydantic, is_sqlmodel_table, name_of, parts_of
from aegis_cluster.wire.models.mismatch import Mismatch
from aegis_cluster.wire.models.unions import HAS_NAMES, NAME_KEY, Members, literal_json, members

type Reader = Callable[[Any], Any]
"""Takes JSON as bytes or `Raw`. Any exception says that it does not fit."""

_VALUE = msgspec.json.Decoder(float_hook=float).decode
_ITEMS = msgspec.json.Decoder(list[Raw]).decode
_ENTRIES = msgspec.json.Decoder(dict[str, Raw]).decode


def is_for_pydantic(kind: Any) -> bool:
    parts = [class_of(part) for part in parts_of(kind)]
    if (
        any(map(is_struct, parts))
        or any(map(is_sqlmodel_table, parts[1:]))
        or _has_open_choice(kind)
    ):
        return False
    return any(map(is_pydantic, parts))


def _has_open_choice(kind: Any) -> bool:
    """Whether it has a union of models without a discriminator. Of two that fit alike, Pydantic
    would take the first."""
    if get_origin(kind) is Annotated:
        return False
    return (is_union(kind) and members(kind).is_choice) or any(
        map(_has_open_choice, get_args(kind))
    )


def is_for_msgspec(kind: Any) -> bool:
    try:
        msgspec.json.Decoder(kind)
    except TypeError:
        return False
    return not any(map(_is_misread, _nodes(msgspec.inspect.type_info(kind), set())))


def _is_misread(node: Any) -> bool:
    """msgspec would skip Pydantic's checks, and demand fields that `__post_init__` sets."""
    if isinstance(node, msgspec.inspect.DataclassType):
        kind: Any = get_origin(node.cls) or node.cls
        fields = getattr(kind, "__dataclass_fields__", {}).values()
        return is_pydantic(kind) or not all(field.init for field in fields)
    if isinstance(node, msgspec.inspect.LiteralType):
        return any(isinstance(value, Enum) for value in node.values)
    return isinstance(node, msgspec.inspect.CustomType) and node.cls is not object


def _nodes(node: Any, seen: set[int]) -> Iterator[Any]:
    """All parts of msgspec's description of a type."""
    if isinstance(node, msgspec.inspect.Type | msgspec.inspect.Field) and id(node) not in seen:
        seen.add(id(node))
        yield node
        node = msgspec.structs.astuple(node)
    if isinstance(node, tuple):
        for part in node:
            yield from _nodes(part, seen)


def has_parts(kind: Any) -> bool:
    """Whether a type can be taken apart: a model, a union, or a collection of other types."""
    is_collection = bool(get_args(kind)) and class_of(kind) in (*MAPS, *LISTS)
    return is_collection or is_union(kind) or has_fields(kind)


def reader_of(kind: Any, *, takes_nan: bool = False) -> Reader:
    """Return the reader of a type. Raises `TypeError` for a type that cannot be read, and
    `NameError` for an annotation.

    takes_nan: a float may be the text "nan", "inf" or "-inf".
    """
    return _ReaderBuilder(takes_nan).of(kind)


class _ReaderBuilder:
    def __init__(self, takes_nan: bool) -> None:
        self._takes_nan = takes_nan
        self._named: dict[Any, Reader] = {}
        """The readers of classes and aliases, which may contain themselves."""

    def of(self, kind: Any) -> Reader:
        if is_for_pydantic(kind):
            read = with_pydantic.reader_of(kind)
            return lambda data: read(bytes(data))
        if self._takes_nan and unwrapped(kind) is float:
            return msgspec.json.Decoder(kind, strict=False).decode
        if is_for_msgspec(kind) and not (self._takes_nan and float in all_parts(kind)):
            return msgspec.json.Decoder(kind).decode
        if not (has_fields(kind) or is_alias(kind)):
            return self._composed(kind)
        if kind not in self._named:
            self._named[kind] = lambda data: self._named[kind](data)
            self._named[kind] = self._composed(kind)
        return self._named[kind]

    def _composed(self, kind: Any) -> Reader:
        origin = class_of(kind)
        arguments = arguments_of(kind)
        if (inner := unwrapped(kind)) is not kind:
            return self.of(inner)
        if origin is Literal:
            return _literal_reader(arguments)
        if not has_parts(kind):
            raise TypeError(f"JSON cannot be read as {name_of(kind)}")
        if has_fields(kind):
            return _model_reader(kind, self.of)
        if origin in MAPS:
            return _dict_reader(arguments[0], self.of(arguments[1]))
        if is_union(kind):
            return UnionReader(members(kind), list(map(self.of, members_of(kind))))
        is_fixed = origin is tuple and ... not in get_args(kind)
        return _list_reader(LISTS[origin], list(map(self.of, arguments)), is_fixed)


def _literal_reader(literals: list[Any]) -> Reader:
    by_json = {msgspec.json.encode(literal): literal for literal in literals}

    def read(data: Any) -> Any:
        with suppress(KeyError):
            return by_json[msgspec.json.encode(msgspec.json.decode(data))]
        raise Mismatch(
            f"Expected {' or '.join(repr(literal_json(literal)) for literal in literals)}"
        )

    return read


def _at(step: str, read: Reader, data: Raw) -> Any:
    try:
        return read(data)
    except Exception as error:
        raise Mismatch.of(error).within(step) from error


def _list_reader(make: Callable[[Any], Any], readers: list[Reader], is_fixed: bool) -> Reader:
    def read(data: Any) -> Any:
        items = _ITEMS(data)
        if is_fixed and len(items) != len(readers):
            raise Mismatch(f"Expected {len(readers)} items, got {len(items)}")
        pairs = zip(readers if is_fixed else repeat(readers[0]), items, strict=False)
        return make(_at(f"[{index}]", *pair) for index, pair in enumerate(pairs))

    return read


def _dict_reader(keys: Any, read_item: Reader) -> Reader:
    entries = msgspec.json.Decoder(dict[keys, Raw]).decode
    return lambda data: {
        key: _at(f"[{key!r:.60}]", read_item, item) for key, item in entries(data).items()
    }


def _model_reader(kind: Any, reader_for: Callable[[Any], Reader]) -> Reader:
    origin = class_of(kind)
    fields = [*declared_fields(kind).values()]
    if dataclasses.is_dataclass(origin):  # raises for an `InitVar` without a default
        signatures.signature(class_of(kind)).bind(
            **{field.name: None for field in fields if field.is_argument}
        )
    fields.sort(key=lambda field: get_origin(field.kind) is not Literal)  # they fail soonest
    config = getattr(origin, "__struct_config__", None)
    readers: dict[str, Reader] = {}

    def read(data: Any) -> Any:
        entries = _ENTRIES(data)
        if config is not None:
            _check_struct(config, fields, entries)
        for field in fields:
            if field.is_required and field.key not in entries:
                raise Mismatch("it is missing", f".{field.key}")
        arguments: dict[str, Any] = {}
        others: dict[str, Any] = {}
        for name, key, _, _, is_argument, _, _ in fields:
            if key in entries:
                value = _at(f".{key}", readers[name], entries[key])
                (arguments if is_argument else others)[name] = value
        model = origin(**arguments)
        for name, value in others.items():
            object.__setattr__(model, name, value)
        return model

    for field in fields:
        try:
            readers[field.name] = reader_for(field.kind)
        except TypeError as error:
            raise TypeError(f"field `{field.name}`: {error}") from error
    return read


def _check_struct(config: Any, fields: list[Field], entries: dict[str, Raw]) -> None:
    tag = entries.pop(config.tag_field, NODEFAULT)
    if isinstance(tag, Raw) and msgspec.json.decode(tag) != config.tag:
        raise Mismatch(f"Expected {config.tag!r}", f".{config.tag_field}")
    if config.forbid_unknown_fields and (
        unknown := entries.keys() - {field.key for field in fields}
    ):
        raise Mismatch("it is unknown", f".{unknown.pop()}")


class UnionReader:
    def __init__(self, members: Members, readers: list[Reader]) -> None:
        self._members = members
        self._readers = readers
        self._has_fields = [any(map(has_fields, all_parts(kind))) for kind in members.kinds]

    def __call__(self, data: Any, name: str | None = None) -> Any:
        """Read data as the member of the union that fits it.

        name: of the class that has written it, if that is known.
        """
        if name is not None and len(named := self._members.named(name)) == 1:
            return self._readers[named[0]](data)
        value = _VALUE(data)
        # While `HAS_NAMES` is set, an object may name its union member under `NAME_KEY`.
        if type(value) is dict and NAME_KEY in value and HAS_NAMES.get():
            name = value.pop(NAME_KEY)
            entries = _ENTRIES(data)
            data = msgspec.json.encode({key: entries[key] for key in value})
        mismatches: list[Mismatch] = []
        for rank in self._members.ranks(value, name):
            fitting = {}
            for index in rank:
                try:
                    fitting[index] = self._readers[index](data)
                except Exception as error:  # noqa: BLE001 - a model's own checks raise anything
                    mismatches.append(Mismatch.of(error))
            if fitting:
                return self._only(fitting)
        raise max(mismatches, key=lambda misfit: misfit.path.count(".") + misfit.path.count("["))

    def _only(self, fitting: dict[int, Any]) -> Any:
        candidates = {index: value for index, value in fitting.items() if self._has_fields[index]}
        first, *others = candidates.values() or [next(iter(fitting.values()))]
        if any(other != first for other in others):
            raise self._members.alike(candidates)
        return first
