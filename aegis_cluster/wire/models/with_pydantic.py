"""Writes and reads Pydantic's models by their own rules, for programs that have imported it.

The rule it protects: a model reads what it has written. Left alone, Pydantic does not for an alias
of only one direction, and for computed fields of a model that minds extra ones.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache, partial
from typing import Any, get_args, get_origin

import msgspec

from aegis_cluster.wire.models.kinds import is_pydantic
from aegis_cluster.wire.models.misfit import Misfit

_REASONS_MAX = 3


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


@lru_cache(1024)
def _writer(kind: Any) -> Callable[[Any], bytes]:
    adapter = _adapter(kind)
    round_trip = any(
        node.get("type") == "json" or node.get("extra_fields_behavior") in ("forbid", "allow")
        for node in _nodes(dict(adapter.core_schema))
    )
    return partial(adapter.serializer.to_json, by_alias=True, round_trip=round_trip)


def written(model: Any) -> bytes:
    return _writer(model.__class__)(model)


def dumped(model: Any) -> Any:
    """The values that are written, before they become JSON."""
    return model.__pydantic_serializer__.to_python(model, warnings=False)


def schema_of(kind: Any) -> dict[str, Any]:
    from pydantic.json_schema import GenerateJsonSchema

    class WithDecimals(GenerateJsonSchema):
        def decimal_schema(self, schema: Any) -> dict[str, Any]:
            return {"type": "string", "format": "decimal"}

    schema: dict[str, Any] = _adapter(kind).json_schema(
        mode="serialization", schema_generator=WithDecimals
    )
    return schema


def reader_of(kind: Any) -> Callable[[bytes], Any]:
    """A function that raises `Misfit`."""
    from pydantic import ValidationError

    adapter = _adapter(kind)
    validate = adapter.validator.validate_json
    has_two_names = any(
        node.get("serialization_alias") != node.get("validation_alias")
        for node in _nodes(dict(adapter.core_schema))
        if node.get("type") in ("model-field", "dataclass-field")
    )

    def read(data: bytes) -> Any:
        try:
            if has_two_names:
                named = _by_names(msgspec.json.decode(data), kind)
                return validate(msgspec.json.encode(named), by_name=True)
            return validate(data)
        except ValidationError as error:
            raise _misfit(error) from error

    return read


def _misfit(error: Any) -> Misfit:
    first, *others = (
        Misfit(fault["msg"], "".join(map(_step, fault["loc"])))
        for fault in error.errors(include_url=False)[:_REASONS_MAX]
    )
    return Misfit("; ".join([first.reason, *map(str, others)]), first.path)


def _step(part: str | int) -> str:
    return f"[{part}]" if isinstance(part, int) else f".{part}"


def _by_names(value: Any, kind: Any) -> Any:
    """Decoded JSON with the fields' names instead of the aliases under which they were written."""
    if is_pydantic(kind):
        fields = kind.__pydantic_fields__
        if getattr(kind, "__pydantic_root_model__", False):
            return _by_names(value, fields["root"].annotation)
        if not isinstance(value, dict):
            return value
        names = {field.serialization_alias or name: name for name, field in fields.items()}
        return {
            names.get(key, key): _by_names(item, fields[names[key]].annotation)
            if key in names
            else item
            for key, item in value.items()
        }
    origin = get_origin(kind)
    is_collection = isinstance(origin, type) and hasattr(origin, "__iter__")
    for inner in get_args(kind):
        if not is_collection:
            value = _by_names(value, inner)
        elif isinstance(value, list):
            value = [_by_names(item, inner) for item in value]
        elif isinstance(value, Mapping):
            value = {key: _by_names(item, inner) for key, item in value.items()}
    return value
