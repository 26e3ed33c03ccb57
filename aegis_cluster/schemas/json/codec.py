"""JSON under a JSON Schema: its text stays as it is, and the schema declares its types."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property, reduce
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote

import msgspec

from aegis_cluster.schemas.declared import DEPTH_MAX, merged, with_limited_depth
from aegis_cluster.wire import exact_json
from aegis_cluster.wire.types import TYPES

if TYPE_CHECKING:
    from aegis_cluster.schemas.declared import DeclaredTypes
    from aegis_cluster.schemas.jobs import SchemaSource

_BY_FORMAT: Final = {row.format: row.name for row in TYPES.values() if row.format}
_BY_TYPE: Final = {"boolean": "boolean", "integer": "integer", "number": "float"}


class JsonCodec:
    """See `decoder.Codec`."""

    def __init__(self, source: SchemaSource) -> None:
        self._source = source

    def read(self, data: bytes, *, unwrap_unions: bool = False) -> Any:
        try:
            return exact_json.read(data)
        except ValueError:  # Python's producers write NaN
            return json.loads(data, parse_float=exact_json.number)

    def json(self, data: bytes, *, unwrap_unions: bool = False) -> bytes:
        try:
            msgspec.json.decode(data.decode(), type=msgspec.Raw)
        except ValueError:
            value = json.loads(data, parse_float=exact_json.number, parse_constant=str)
            return exact_json.write(value)
        return data

    def write(self, text: bytes, like: bytes | None) -> bytes:
        from aegis_cluster.schemas.json.validation import validate  # only writing needs a validator

        compact = msgspec.json.format(text, indent=-1)
        validate(self._source, compact)
        return compact

    def name(self, data: bytes) -> str:
        return ""

    def declared(self, data: bytes) -> DeclaredTypes:
        return self._declared

    @cached_property
    def _declared(self) -> DeclaredTypes:
        root = json.loads(self._source.text)
        others = {name: json.loads(text) for name, text in self._source.references}
        return with_limited_depth(lambda at, budget: _Walk(others, budget).declared(root, root, at))


class _Walk:
    """A walk through a schema.

    others: the documents that a schema refers to, by their addresses.
    budget: has one item for each `$ref` that may still be followed.
    """

    def __init__(self, others: dict[str, Any], budget: Iterator[int]) -> None:
        self._others = others
        self._budget = budget

    def declared(self, schema: Any, document: Any, depth: int) -> DeclaredTypes:
        """A part that is malformed declares nothing."""
        if isinstance(schema, dict) and depth <= DEPTH_MAX + 1:
            with suppress(LookupError, TypeError, ValueError, AttributeError, RecursionError):
                return reduce(merged, self._members(schema, document, depth), None)
        return None

    def _members(
        self, schema: dict[str, Any], document: Any, depth: int
    ) -> Iterator[DeclaredTypes]:
        def inner(part: Any) -> DeclaredTypes:
            return self.declared(part, document, depth + 1)

        if name := _format(schema):
            yield name
            return
        if "$ref" in schema and next(self._budget, None) is not None:
            yield self.declared(*self._target(schema["$ref"], document), depth)
        for key in ("allOf", "anyOf", "oneOf"):
            yield from (self.declared(part, document, depth) for part in schema.get(key, ()))
        kinds = schema.get("type", ())
        for kind in [kinds] if isinstance(kinds, str) else kinds:
            yield kind if kind == "string" else _BY_TYPE.get(kind)
        if schema.get("properties"):
            yield {name: inner(part) for name, part in schema["properties"].items()}
        elif values := inner(schema.get("additionalProperties")):
            yield (values,)
        if "array" in kinds:
            items = [*schema.get("prefixItems", ()), schema.get("items")]
            yield [reduce(merged, map(inner, items))]

    def _target(self, reference: str, document: Any) -> tuple[Any, Any]:
        """The part that a reference names, and its document."""
        address, _, pointer = reference.partition("#")
        if address and address != document.get("$id"):
            document = self._others[address]
        anchor, *steps = unquote(pointer).split("/")
        target: Any = None if anchor else document
        for step in steps:
            name = step.replace("~1", "/").replace("~0", "~")
            target = target[int(name) if isinstance(target, list) else name]
        return target, document


def _format(schema: dict[str, Any]) -> str | None:
    if schema.get("contentEncoding") == "base64":
        return "bytes"
    name = _BY_FORMAT.get(re.sub(r"^uuid\d$", "uuid", schema.get("format", "")))
    return name if name == "decimal" or "string" in schema.get("type", "string") else None
