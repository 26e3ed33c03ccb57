"""The JSON Schema of what a type writes, in a form in which a registry can judge its changes.

Objects are closed: a model (a dataclass, msgspec struct or Pydantic model) writes no other fields,
and only then is a new field with a default a compatible change. Formats get a pattern, because
registries pass over `format`, and text that becomes a UUID is no compatible change. What JSON
Schema cannot say is in annotations; see `changes`.
"""

from __future__ import annotations

from datetime import datetime, time
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal, Protocol, get_args

import msgspec
import msgspec.inspect

from aegis_cluster.wire import declared
from aegis_cluster.wire.models import with_pydantic
from aegis_cluster.wire.models.changes import KEY_TYPES, LIMITS_KEY, MODEL_KEY
from aegis_cluster.wire.models.composed import has_parts, is_for_msgspec, is_for_pydantic
from aegis_cluster.wire.models.hints import (
    MAPS,
    arguments_of,
    bare,
    class_of,
    declared_fields,
    has_fields,
    is_alias,
    is_union,
    unwrapped,
)
from aegis_cluster.wire.models.kinds import is_model

if TYPE_CHECKING:
    from aegis_cluster.wire.types import Types

Schema = dict[str, Any]

_DRAFT: Final = "https://json-schema.org/draft/2020-12/schema"
_DEFINED: Final = "#/$defs/"
_PATTERNS: Final = {
    "date": r"^\d{4}-\d\d-\d\d$",
    "date-time": r"^\d{4}-\d\d-\d\d[Tt ]",
    "decimal": r"^[-+]?[\d.INs]",
    "duration": r"^[-+]?P",
    "time": r"^\d\d:\d\d",
    "uuid": r"^[\dA-Fa-f-]{32,36}$",
}


class _Model(Protocol):
    kind: Any


def schema_of(model: _Model) -> Schema:
    """Return a model's schema. Raises `TypeError` or an error of Pydantic for a type without a
    schema."""
    return _document(model.kind)


def types_of_fields(kind: Any) -> Types:
    """Where the JSON of a type has text that stands for a decimal, a time or the like."""
    try:
        return declared.of_schema(_document(kind))
    except Exception:  # noqa: BLE001 - a class without a schema can still be published
        return None


def _document(kind: Any) -> Schema:
    schemas = _Schemas()
    root = schemas.of(kind)
    return {"$schema": _DRAFT, MODEL_KEY: True, **root} | (
        {"$defs": schemas.defined} if schemas.defined else {}
    )


class _Schemas:
    """Splits a type into its fields, items or union members, and collects their definitions."""

    def __init__(self) -> None:
        self.defined: dict[str, Schema] = {}
        self._references: dict[Any, Schema] = {}

    def of(self, kind: Any) -> Schema:
        if is_for_pydantic(kind):
            return self._adopted(with_pydantic.schema_of(kind))
        if kind in (datetime, time):  # msgspec names the format only if a zone is required
            return self._adopted(msgspec.json.schema(Annotated[kind, msgspec.Meta(tz=True)]))
        origin = class_of(kind)
        arguments = arguments_of(kind)
        is_ours = has_parts(kind) and (is_model(origin) or not has_fields(kind))
        if not is_ours and is_for_msgspec(kind):
            return _of_time(kind) | self._adopted(msgspec.json.schema(kind))
        if is_alias(kind):
            return self._references.get(kind) or self._alias(kind)
        if (inner := unwrapped(kind)) is not kind:
            return self.of(inner)
        if origin is Literal:
            return {"enum": msgspec.to_builtins(arguments)}
        if has_fields(kind):
            return self._references.get(kind) or self._model(kind, origin)
        if origin in MAPS:
            return {"type": "object", "additionalProperties": self.of(arguments[1])} | _of_keys(
                arguments[0]
            )
        parts = [self.of(argument) for argument in arguments]
        if is_union(kind):
            return {"anyOf": parts}
        if origin is tuple and ... not in get_args(kind):
            return {"type": "array", "prefixItems": parts, "items": False, "minItems": len(parts)}
        return {"type": "array", "items": parts[0]}

    def _reserved(self, name: str) -> str:
        while name in self.defined:
            name += "_"
        self.defined[name] = {}
        return name

    def _alias(self, kind: Any) -> Schema:
        name = self._reserved(class_of(kind).__name__)
        reference = self._references[kind] = {"$ref": _DEFINED + name}
        self.defined[name] = self.of(unwrapped(kind))
        return reference

    def _model(self, kind: Any, origin: Any) -> Schema:
        name = self._reserved(origin.__name__)
        fields = declared_fields(kind).values()
        reference = self._references[kind] = {"$ref": _DEFINED + name}
        properties = {field.key: self.of(field.kind) for field in fields}
        config = getattr(origin, "__struct_config__", None)
        if config is not None and config.tag_field is not None:
            properties[config.tag_field] = {"enum": [config.tag]}
        self.defined[name] = {
            "title": origin.__name__,
            "type": "object",
            "properties": properties,
            "required": [field.key for field in fields if field.is_required],
            "additionalProperties": False,
        }
        return reference

    def _adopted(self, schema: Schema) -> Schema:
        """Take over a schema from msgspec or Pydantic, and move its definitions to `defined`."""
        nested = schema.pop("$defs", {})
        names = {name: self._reserved(name) for name in nested}
        self.defined |= {names[name]: _comparable(part, names) for name, part in nested.items()}
        root: Schema = _comparable(schema, names)
        return root


def _of_time(kind: Any) -> Schema:
    if bare(kind) not in (datetime, time):
        return {}
    info: Any = msgspec.inspect.type_info(kind)
    zone = getattr(info, "type", info).tz
    limits = {} if zone is None else {"tz_constraint": "aware" if zone else "naive"}
    return {"format": "date-time" if bare(kind) is datetime else "time", LIMITS_KEY: limits}


def _of_keys(kind: Any) -> Schema:
    name = getattr(bare(kind), "__name__", "").lower()
    return {LIMITS_KEY: {"keys": name}} if name in KEY_TYPES else {}


def _comparable(schema: Any, names: dict[str, str]) -> Any:
    """Return a schema in a form in which it can be compared with another.

    names: the new names of definitions.
    """
    if isinstance(schema, list):
        return [_comparable(part, names) for part in schema]
    if not isinstance(schema, dict):
        return schema
    schema = {"anyOf" if key == "oneOf" else key: part for key, part in schema.items()}
    schema.pop("discriminator", None)
    for key in schema.keys() & {
        "additionalProperties", "allOf", "anyOf", "items", "prefixItems", "propertyNames",
    }:  # fmt: skip
        schema[key] = _comparable(schema[key], names)
    for key in schema.keys() & {"patternProperties", "properties"}:
        schema[key] = {name: _comparable(part, names) for name, part in schema[key].items()}
    if (name := schema.get("$ref", "").removeprefix(_DEFINED)) in names:
        schema["$ref"] = _DEFINED + names[name]
    if "properties" in schema:
        schema.setdefault("additionalProperties", False)
        computed = {name for name, part in schema["properties"].items() if part.get("readOnly")}
        schema["required"] = [name for name in schema.get("required", ()) if name not in computed]
    if schema.get("type") == "string" and schema.get("format") in _PATTERNS:
        schema.setdefault("pattern", _PATTERNS[schema["format"]])
    return schema


def is_of_a_model(schema: Any) -> bool:
    """Whether it has the form of `schema_of`: definitions, or Pydantic's titles of fields."""
    if not isinstance(schema, dict) or schema.get("$schema") != _DRAFT:
        return False
    fields = [field for field in schema.get("properties", {}).values() if isinstance(field, dict)]
    return any("title" in field for field in fields) if fields else "$defs" in schema
