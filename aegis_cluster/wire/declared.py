"""Finds where a JSON value has types that JSON lacks, such as decimals, UUIDs and times.

The declaration comes from a JSON Schema, or from a change event in a feed. `Types` is a tree with
the shape of the value, whose leaves are type names from `TYPES`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.wire.types import TYPES

if TYPE_CHECKING:
    from aegis_cluster.wire.types import Types

_BY_FORMAT: Final = {row.format: row.name for row in TYPES.values() if row.format}
_PARTS_MAX: Final = 5_000
"""References let a short schema describe a huge tree."""


def of_schema(schema: Any) -> Types:
    """Return the types that a JSON Schema declares.

    A field has a type if all string members of its union agree on one. Recursive references and
    malformed schemas give none.
    """
    try:
        return _Walk(schema).types([(schema, ())])
    except LookupError, TypeError, AttributeError, RecursionError:
        return None


_Part = tuple[Any, tuple[str, ...]]
"""A part of a schema, and the references that have led to it."""


class _Walk:
    def __init__(self, root: Any) -> None:
        self._root = root
        self._parts_left = _PARTS_MAX

    def types(self, parts: list[_Part]) -> Types:
        members = [member for part in parts for member in self._members(*part)]
        if names := {_name_in(member) for member, _ in members if _may_be_text(member)}:
            has_parts = any(any(_inner_schemas(member)) for member, _ in members)
            return names.pop() if len(names) == 1 and not has_parts else None
        places: dict[str | None, list[_Part]] = {}
        for member, references in members:
            for name, inner in _inner_schemas(member):
                places.setdefault(name, []).append((inner, references))
        if places.keys() == {None}:
            items = self.types(places[None])
            return [items] if items else None
        fields = {
            name: self.types(field_schema)
            for name, field_schema in places.items()
            if name is not None
        }
        return {name: types for name, types in fields.items() if types} or None

    def _members(self, schema: Any, references: tuple[str, ...]) -> Iterator[_Part]:
        self._parts_left -= 1
        if not isinstance(schema, dict) or self._parts_left < 0:
            yield {}, references
        elif reference := schema.get("$ref"):
            target = None if reference in references else self._target(reference)
            yield from self._members(target, (*references, reference))
        elif members := schema.get("anyOf") or schema.get("oneOf"):
            for member in members:
                yield from self._members(member, references)
        else:
            yield schema, references

    def _target(self, reference: str) -> Any:
        document, *steps = reference.split("/")
        target = self._root if document == "#" else {}
        for step in steps:
            target = target.get(step, {})
        return target


def _may_be_text(schema: dict[str, Any]) -> bool:
    return "string" in schema.get("type", () if "properties" in schema else "string")


def _name_in(schema: dict[str, Any]) -> str | None:
    if schema.get("contentEncoding") == "base64":
        return "bytes"
    return _BY_FORMAT.get(re.sub(r"^uuid\d$", "uuid", schema.get("format", "")))


def _inner_schemas(schema: dict[str, Any]) -> Iterator[tuple[str | None, Any]]:
    """By the name of the field or the index of the item; None: for all."""
    yield from schema.get("properties", {}).items()
    yield from ((str(index), item) for index, item in enumerate(schema.get("prefixItems", ())))
    for key in ("items", "additionalProperties"):
        if schema.get(key):
            yield None, schema[key]


class FeedColumn(NamedTuple):
    """A column of a feed.

    type: a key of `TYPES`, "integer", "float" or "json".
    digits: a decimal's precision and scale.
    depth: the number of arrays around its values.
    """

    type: str
    digits: tuple[int, int] | None = None
    depth: int = 0


_IN_BOTH: Final = {
    **dict.fromkeys(("tinyint", "smallint", "mediumint", "int", "integer", "bigint"), "integer"),
    **dict.fromkeys(("real", "float", "double", "double precision"), "float"),
    "numeric": "decimal", "decimal": "decimal", "json": "json", "date": "date", "uuid": "uuid",
}  # fmt: skip
_IN_DATABASES: Final = {
    "postgresql": _IN_BOTH | {
        "oid": "integer", "jsonb": "json", "bytea": "bytes", "time without time zone": "time",
        "timestamp without time zone": "timestamp", "timestamp with time zone": "timestamptz",
    },
    "mysql": _IN_BOTH | {
        "year": "integer", "bit": "integer", "datetime": "timestamp", "timestamp": "timestamptz",
    },
}  # fmt: skip
_TAGS: Final = (TYPES.keys() | {"float", "json"}) - {"unchanged"}


def of_change(envelope: Any) -> dict[str, FeedColumn]:
    """The columns of a feed's change, except those whose JSON shows their type. Other values have
    none."""
    try:
        names = _IN_DATABASES.get(envelope["source"]["connector"], {})
        tagged = {
            name: FeedColumn(tag, depth=_depth(envelope[half].get(name)))
            for half, tags in envelope.get("types", {}).items()
            for name, tag in tags.items()
            if tag in _TAGS
        }
        declared = envelope.get("declared", {}).items()
        return tagged | {
            name: column for name, text in declared if (column := _column(text, names))
        }
    except LookupError, TypeError, AttributeError:
        return {}


def of_type(connector: str, declared: str) -> FeedColumn | None:
    """A column by its type in a database; None if JSON shows the type, or it has none."""
    return _column(declared, _IN_DATABASES.get(connector, {}))


def _depth(value: Any) -> int:
    return 1 + max(map(_depth, value), default=0) if isinstance(value, list) else 0


def _column(declared: str, names: dict[str, str]) -> FeedColumn | None:
    name = names.get(re.sub(r"\([-\d,]*\)|\[\]| unsigned| zerofill", "", declared))
    if name is None:
        return None
    digits = re.search(r"\((\d{1,4}),(\d{1,4})\)", declared) if name == "decimal" else None
    return FeedColumn(
        name, (int(digits[1]), int(digits[2])) if digits else None, declared.count("[]")
    )
