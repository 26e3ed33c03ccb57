"""Carries the JSON documents of a view in their source's own text.

Parsing turns the JSON document `null` into the None of SQL's NULL, and `10.50` into `10.5`. So a
view in its source's dialect stores the text, and gives that to a `TableSink`. Python code gets the
parsed document.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, Final

from aegis_cluster.cdc.values import parse_exact_json
from aegis_cluster.wire.types import TypedText

_JSON: Final = "json"


def document(text: str) -> TypedText:
    return TypedText(text, _JSON)


def is_document(value: Any) -> bool:
    return type(value) is TypedText and value.type == _JSON


def parsed(value: Any) -> Any:
    """Return a value, an array or a row with its documents parsed."""
    if type(value) is dict:
        return {name: parsed(item) for name, item in value.items()}
    if type(value) is list:
        return [parsed(item) for item in value]
    return parse_exact_json(str(value)) if is_document(value) else value


def with_parsed_key(row: dict[str, Any], key: Collection[str]) -> dict[str, Any]:
    """Keys are compared by value, so their documents are always parsed."""
    return row | {name: parsed(row[name]) for name in key}
