"""Writes and reads Pydantic's models by their own rules, for programs that have imported it.

The rule it protects: a model reads what it has written. Left alone, Pydantic does not for an alias
of only one direction, and for computed fields of a model that forbids or keeps extra ones. And it
takes any member of a union that fits, so its choice is checked.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache, partial
from typing import Any

import msgspec

from aegis_cluster.wire import exact_json
from aegis_cluster.wire.models.changes import KEY_TYPES, LIMITS, LIMITS_KEY
from aegis_cluster.wire.models.hints import (
    class_of,
    conforms,
    declared_fields,
    has_fields,
    is_root_model,
    kind_at,
)
from aegis_cluster.wire.models.kinds import (
    fields_of,
    is_model,
    is_pydantic,
    is_sqlmodel_table,
    name_of,
    paths_read,
)
from aegis_cluster.wire.models.mismatch import Mismatch
from aegis_cluster.wire.models.unions import HAS_NAMES, NAME_KEY, members, places_of

_REASONS_MAX = 3
_NAME = f'"{NAME_KEY}":'.encode()
_WITH_FIELDS = ("model", "dataclass", "typed-dict", "definition-ref")


def _adapter(kind: Any) -> Any:
    from pydantic import TypeAdapter

    adapter: Any = TypeAdapter(kind)
    if hasattr(adapter, "rebuild"):
        adapter.rebuild()  # raises for a name that is not defined, rather than at each record
    return adapter


def _nodes(schema: Any) -> Iterator[dict[str, Any]]:
    """All parts of a core schema."""
    if isinstance(schema, dict):
        yield schema
        schema = [part for key, part in schema.items() if key not in ("default", "metadata")]
    if isinstance(schema, list | tuple):
        for part in schema:
            yield from _nodes(part)


def core_schema_of(kind: Any) -> dict[str, Any]:
    return dict(_adapter(kind).core_schema)


@lru_cache(1024)
def writer_of(kind: Any) -> Callable[[Any], bytes]:
    adapter = _adapter(kind)
    round_trip = any(
        node.get("type") == "json" or node.get("extra_fields_behavior") in ("forbid", "allow")
        for node in _nodes(dict(adapter.core_schema))
    )
    return partial(adapter.serializer.to_json, by_alias=True, round_trip=round_trip)


def written(model: Any) -> bytes:
    if (
        is_sqlmodel_table(type(model))
        and type(model).__pydantic_fields__.keys() - vars(model).keys()
    ):
        raise ValueError("some fields are not loaded; after a commit, call session.refresh(…)")
    return writer_of(model.__class__)(model)


def dumped(model: Any) -> Any:
    """The values that are written, before they become JSON."""
    return model.__pydantic_serializer__.to_python(model, warnings=False)


def schema_of(kind: Any) -> dict[str, Any]:
    from pydantic.json_schema import GenerateJsonSchema

    class WithLimits(GenerateJsonSchema):
        def decimal_schema(self, schema: Any) -> dict[str, Any]:
            return {"type": "string", "format": "decimal"}

        def generate_inner(self, schema: Any) -> dict[str, Any]:
            generated = super().generate_inner(schema)
            if generated.get("type") == "string" and (limits := _limits(schema)):
                generated[LIMITS_KEY] = generated.get(LIMITS_KEY, {}) | limits
            if (keys := schema.get("keys_schema", {}).get("type")) in KEY_TYPES:
                generated[LIMITS_KEY] = {"keys": keys}
            return generated

    schema: dict[str, Any] = _adapter(kind).json_schema(
        mode="serialization", schema_generator=WithLimits
    )
    return schema


def _limits(schema: Any) -> dict[str, str]:
    """Return the constraints that Pydantic checks on a value that is written as text."""
    limits = {name: schema[name] for name in LIMITS if schema.get(name) is not None}
    return {name: str(msgspec.to_builtins(limit)) for name, limit in limits.items()}


def reader_of(kind: Any) -> Callable[[bytes], Any]:
    """A function that raises `Mismatch`."""
    from pydantic import ValidationError

    adapter = _adapter(kind)
    nodes = list(_nodes(dict(adapter.core_schema)))
    validate = (
        partial(_table_row, kind) if is_sqlmodel_table(kind) else adapter.validator.validate_json
    )
    has_two_names = any(map(_has_two_names, nodes))
    has_choice = any(map(_is_choice, nodes))

    def checked(data: bytes) -> Any:
        value = exact_json.read(data)
        # With `HAS_NAMES`, an object may name its member of a union under `NAME_KEY`.
        if HAS_NAMES.get() and _NAME in data:  # only an instance shows Pydantic its member
            return adapter.validator.validate_python(_as_read(value, kind), strict=False)
        result = validate(exact_json.write(_as_read(value, kind)) if has_two_names else data)
        if has_choice:
            _check_members(result, value, kind)
        return result

    def read(data: bytes) -> Any:
        try:
            return (
                checked(data) if has_two_names or has_choice or HAS_NAMES.get() else validate(data)
            )
        except ValidationError as error:
            raise _mismatch(error) from error

    return read


_member_reader = lru_cache(1024)(reader_of)


def _table_row(kind: Any, data: bytes) -> Any:
    return kind.model_validate(msgspec.json.decode(data))


def _has_two_names(node: dict[str, Any]) -> bool:
    if node.get("type") in ("model-field", "dataclass-field"):
        return node.get("serialization_alias") != node.get("validation_alias")
    return node.get("validate_by_alias") is False


def _is_choice(node: dict[str, Any]) -> bool:
    """Whether it is a union of several models without a discriminator."""
    choices = node["choices"] if node.get("type") == "union" else ()
    return (
        sum(any(part.get("type") in _WITH_FIELDS for part in _nodes(choice)) for choice in choices)
        > 1
    )


def _mismatch(error: Any) -> Mismatch:
    first, *others = (
        Mismatch(fault["msg"], "".join(map(_step, fault["loc"])))
        for fault in error.errors(include_url=False)[:_REASONS_MAX]
    )
    return Mismatch("; ".join([first.reason, *map(str, others)]), first.path)


def _step(part: str | int) -> str:
    return f"[{part}]" if isinstance(part, int) else f".{part}"


def _as_read(value: Any, kind: Any) -> Any:
    """Decoded JSON with each field where Pydantic looks for it, and not where it has written it.
    Members of unions that are named become instances."""
    if type(value) not in (dict, list):
        return value
    name = value.pop(NAME_KEY, None) if type(value) is dict and HAS_NAMES.get() else None
    kind = members(kind).likeliest(value, name)
    if name is not None:
        return _member_reader(kind)(exact_json.write(value))
    if is_root_model(kind):
        return _as_read(value, declared_fields(kind)["root"].kind)
    items = {place: _as_read(item, kind_at(kind, place)) for place, item in places_of(value)}
    if type(value) is list:
        return [*items.values()]
    return _moved(items, class_of(kind)) if is_pydantic(class_of(kind)) else items


def _moved(value: dict[str, Any], kind: Any) -> dict[str, Any]:
    fields = declared_fields(kind)
    paths = paths_read(kind)
    read = {path[0] for field_paths in paths.values() for path in field_paths}
    is_input = any(key in read and key not in fields for key in value)  # not written by this class
    moving = [key for key in value if key in fields and not (is_input and key in read)]
    moved = {key: item for key, item in value.items() if key not in moving}
    for key in moving:
        if not (is_input and any(path[0] in value for path in paths[fields[key].name])):
            moved = _with(moved, paths[fields[key].name][0], value[key])
    return moved


def _with(container: Any, path: list[Any], value: Any) -> Any:
    if not path:
        return value
    step, *rest = path
    if isinstance(step, str):
        container = container if type(container) is dict else {}
        container.setdefault(step, None)
    else:
        container = container if type(container) is list else []
        container += [None] * (step + 1 - len(container) if step >= 0 else -step)
    container[step] = _with(container[step], rest, value)
    return container


def _check_members(result: Any, value: Any, kind: Any) -> None:
    """Raise `Mismatch` if Pydantic has made a member of a union that the JSON value cannot be."""
    if type(value) not in (dict, list) or kind is Any:
        return
    kind = _member_made(result, value, kind)
    if is_root_model(kind) and isinstance(result, kind):
        return _check_members(result.root, value, declared_fields(kind)["root"].kind)
    for place, instance in _made_at(result, value, kind):
        try:
            _check_members(instance, value[place], kind_at(kind, place))
        except Mismatch as misfit:
            raise misfit.within(_step(place)) from None


def _member_made(result: Any, value: Any, kind: Any) -> Any:
    union = members(kind)
    if not union.is_choice:
        return union.likeliest(value)
    ranks = union.ranks(value)
    if len(ranks[0]) > 1:
        fitting = [index for index in ranks[0] if _fits(value, union.kinds[index])]
        if len(fitting) > 1:
            raise union.alike(fitting)
    possible = [union.kinds[index] for rank in ranks for index in rank]
    for member in possible:
        is_class = is_model(class_of(member))
        if type(result) is class_of(member) if is_class else conforms(result, member):
            return member
    raise Mismatch(
        f"it can only be {name_of(possible[0])}, but Pydantic reads it as another member"
    )


def _fits(value: Any, member: Any) -> bool:
    try:
        return is_model(type(_member_reader(member)(exact_json.write(value))))
    except Mismatch:
        return False


def _made_at(result: Any, value: Any, kind: Any) -> Iterable[tuple[Any, Any]]:
    """The keys or indexes of a JSON value, with what was made of each."""
    if has_fields(kind):
        attributes = (
            result
            if isinstance(result, dict)
            else fields_of(result)
            if is_model(type(result))
            else {}
        )
        fields = declared_fields(kind).items()
        return [
            (key, attributes[declared.name])
            for key, declared in fields
            if key in value and declared.name in attributes
        ]
    if not isinstance(result, dict | list | tuple) or len(result) != len(value):
        return ()
    pairs = zip(places_of(value), places_of(result), strict=True)
    return [(place, item) for (place, _), (_, item) in pairs]
