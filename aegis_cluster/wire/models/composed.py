"""Reads JSON as a type, and puts readers together for types that no library reads as a whole.

msgspec takes no union of two dataclasses, and no Pydantic model within a dataclass. Such a type is
taken apart here, until a library can read each part.

The rule it protects: a record never becomes the wrong member of a union in silence. It is the one
whose fields are most like its own; if two are equally good, it fits none.
"""

from __future__ import annotations

import dataclasses
from collections import abc
from collections.abc import Callable, Iterator
from itertools import repeat
from types import UnionType
from typing import (
    Annotated,
    Any,
    Literal,
    NamedTuple,
    TypeAlias,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

import msgspec
import msgspec.inspect
from msgspec import NODEFAULT, Raw

from aegis_cluster.wire.models import with_pydantic
from aegis_cluster.wire.models.kinds import is_model, is_pydantic, name_of, parts_of
from aegis_cluster.wire.models.misfit import Misfit

Reader: TypeAlias = Callable[[Any], Any]
"""Takes JSON as bytes or `Raw`. Any exception says that it does not fit."""

_LISTS = {list: list, abc.Sequence: list, set: set, frozenset: frozenset, tuple: tuple}
_ITEMS = msgspec.json.Decoder(list[Raw]).decode
_ENTRIES = msgspec.json.Decoder(dict[str, Raw]).decode


class Field(NamedTuple):
    """key: its name in JSON."""

    name: str
    key: str
    kind: Any
    is_required: bool
    is_argument: bool = True


def is_for_pydantic(kind: Any) -> bool:
    parts = [part for part in parts_of(kind) if is_model(get_origin(part) or part)]
    if any(map(_is_struct, parts)) or _has_open_choice(kind):
        return False
    return any(map(is_pydantic, parts))


def _has_open_choice(kind: Any) -> bool:
    """Whether it has a union of models without a discriminator. Of two that fit alike, Pydantic
    would take the first."""
    if get_origin(kind) is Annotated:
        return False
    is_choice = is_union(kind) and sum(map(is_model, get_args(kind))) > 1
    return is_choice or any(map(_has_open_choice, get_args(kind)))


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
    return isinstance(node, msgspec.inspect.CustomType) and node.cls is not object


def _is_struct(kind: Any) -> bool:
    return hasattr(kind, "__struct_fields__")


def _nodes(node: Any, seen: set[int]) -> Iterator[Any]:
    """All parts of msgspec's description of a type."""
    if isinstance(node, msgspec.inspect.Type | msgspec.inspect.Field) and id(node) not in seen:
        seen.add(id(node))
        yield node
        node = msgspec.structs.astuple(node)
    if isinstance(node, tuple):
        for part in node:
            yield from _nodes(part, seen)


def is_union(kind: Any) -> bool:
    return get_origin(kind) in (Union, UnionType)


def arguments_of(kind: Any) -> list[Any]:
    """The types in the brackets, or the members of a union, that stand for JSON."""
    return [part for part in get_args(kind) if part is not ... and part is not msgspec.UnsetType]


def has_parts(kind: Any) -> bool:
    """Whether a type can be taken apart: a model, a union, or a collection of other types."""
    origin = get_origin(kind) or kind
    if is_model(origin):
        return not (_is_struct(origin) and origin.__struct_config__.array_like)
    return is_union(kind) or (bool(get_args(kind)) and origin in (dict, abc.Mapping, *_LISTS))


def declared_fields(kind: Any) -> list[Field]:
    """The fields of a dataclass or struct, which may be generic."""
    origin = get_origin(kind) or kind
    if _is_struct(origin):
        infos = msgspec.structs.fields(kind)
        return [Field(info.name, info.encode_name, info.type, info.required) for info in infos]
    hints = get_type_hints(origin, include_extras=True)
    given = dict(zip(getattr(origin, "__parameters__", ()), get_args(kind), strict=False))
    return [
        Field(
            field.name,
            field.name,
            _filled(hints[field.name], given),
            field.init and field.default is field.default_factory is dataclasses.MISSING,
            field.init,
        )
        for field in dataclasses.fields(origin)
    ]


def _filled(kind: Any, given: dict[Any, Any]) -> Any:
    """The type with the arguments of a generic class in place of its variables."""
    if given and get_origin(kind) is not None and (variables := kind.__parameters__):
        return kind[tuple(given.get(variable, Any) for variable in variables)]
    return next((argument for variable, argument in given.items() if variable is kind), kind)


def reader_of(kind: Any, begun: dict[Any, Reader] | None = None) -> Reader:
    """Raises `TypeError` for a type that cannot be read, and `NameError` for an annotation.

    begun: the readers of the classes around this type, which it may contain again.
    """
    if is_for_pydantic(kind):
        read = with_pydantic.reader_of(kind)
        return lambda data: read(bytes(data))
    if is_for_msgspec(kind):
        return msgspec.json.Decoder(kind).decode
    begun = {} if begun is None else begun
    origin, arguments = get_origin(kind) or kind, arguments_of(kind)
    if origin is Annotated:
        return reader_of(arguments[0], begun)
    if not has_parts(kind):
        raise TypeError(f"JSON cannot be read as {name_of(kind)}")
    if is_model(origin):
        return begun.get(kind) or _model_reader(kind, begun)
    if origin in (dict, abc.Mapping):
        return _dict_reader(arguments[0], reader_of(arguments[1], begun))
    if is_union(kind):
        return _union_reader([(member, reader_of(member, begun)) for member in arguments])
    readers = [reader_of(item, begun) for item in arguments]
    return _list_reader(_LISTS[origin], readers, origin is tuple and ... not in get_args(kind))


def _at(step: str, read: Reader, data: Raw) -> Any:
    try:
        return read(data)
    except Exception as error:
        raise Misfit.of(error).within(step) from error


def _list_reader(make: Callable[[Any], Any], readers: list[Reader], is_fixed: bool) -> Reader:
    def read(data: Any) -> Any:
        items = _ITEMS(data)
        if is_fixed and len(items) != len(readers):
            raise Misfit(f"Expected {len(readers)} items, got {len(items)}")
        pairs = zip(readers if is_fixed else repeat(readers[0]), items, strict=False)
        return make(_at(f"[{index}]", *pair) for index, pair in enumerate(pairs))

    return read


def _dict_reader(keys: Any, read_item: Reader) -> Reader:
    entries = msgspec.json.Decoder(dict[keys, Raw]).decode
    return lambda data: {
        key: _at(f"[{key!r:.60}]", read_item, item) for key, item in entries(data).items()
    }


def _model_reader(kind: Any, begun: dict[Any, Reader]) -> Reader:
    origin, fields = get_origin(kind) or kind, declared_fields(kind)
    fields.sort(key=lambda field: get_origin(field.kind) is not Literal)  # they fail soonest
    config = getattr(origin, "__struct_config__", None)
    readers: dict[str, Reader] = {}

    def read(data: Any) -> Any:
        entries = _ENTRIES(data)
        if config is not None:
            _check_struct(config, fields, entries)
        for field in fields:
            if field.is_required and field.key not in entries:
                raise Misfit("it is missing", f".{field.key}")
        arguments: dict[str, Any] = {}
        others: dict[str, Any] = {}
        for name, key, _, _, is_argument in fields:
            if key in entries:
                value = _at(f".{key}", readers[name], entries[key])
                (arguments if is_argument else others)[name] = value
        model = origin(**arguments)
        for name, value in others.items():
            object.__setattr__(model, name, value)
        return model

    begun[kind] = read
    for field in fields:
        try:
            readers[field.name] = reader_of(field.kind, begun)
        except TypeError as error:
            raise TypeError(f"field `{field.name}`: {error}") from error
    return read


def _check_struct(config: Any, fields: list[Field], entries: dict[str, Raw]) -> None:
    tag = entries.pop(config.tag_field, NODEFAULT)
    if isinstance(tag, Raw) and msgspec.json.decode(tag) != config.tag:
        raise Misfit(f"Expected {config.tag!r}", f".{config.tag_field}")
    if config.forbid_unknown_fields:
        for key in entries.keys() - {field.key for field in fields}:
            raise Misfit("it is unknown", f".{key}")


def _keys_of(kind: Any) -> frozenset[str] | None:
    """The keys that a model writes; None for other types."""
    if is_pydantic(kind):
        fields = kind.__pydantic_fields__.items()
        return frozenset(field.serialization_alias or name for name, field in fields)
    if not is_model(get_origin(kind) or kind):
        return None
    tag_field = getattr(getattr(kind, "__struct_config__", None), "tag_field", None)
    return frozenset(filter(None, [tag_field, *(field.key for field in declared_fields(kind))]))


def _union_reader(members: list[tuple[Any, Reader]]) -> Reader:
    known = [(name_of(kind), read, _keys_of(kind)) for kind, read in members]

    def read(data: Any) -> Any:
        try:
            keys = _ENTRIES(data).keys()
        except msgspec.ValidationError:
            keys = None
        ranked: dict[tuple[int, int], list[tuple[str, Reader]]] = {}
        for index, (name, reader, own) in enumerate(known):
            if keys is None or own is None:  # models come first for objects, and last for the rest
                rank = 1 if own is None else 2, index
            else:
                rank = 0, len(keys ^ own)
            ranked.setdefault(rank, []).append((name, reader))
        misfits: list[Misfit] = []
        for rank in sorted(ranked):
            fitting = {}
            for index, (name, reader) in enumerate(ranked[rank]):
                try:
                    fitting[name, index] = reader(data)
                except Exception as error:  # noqa: BLE001 - a model's own checks raise anything
                    misfits.append(Misfit.of(error))
            if len(fitting) > 1:
                names = " and ".join(name for name, _ in fitting)
                raise Misfit(f"{names} fit alike; tell them apart by a field with a Literal")
            for value in fitting.values():
                return value
        raise max(misfits, key=lambda misfit: misfit.path.count(".") + misfit.path.count("["))

    return read
