"""Writes SQL that puts JSON together as text, since DuckDB's own functions round and reformat.

Each function takes and returns SQL for texts. A text that is null stands for SQL's NULL.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence

from aegis_cluster.stream.views.dialects.terms import text_literal
from aegis_cluster.stream.views.syntax import Unsupported


def string(text: str) -> str:
    return f"aegis_json_string({text})"


def or_null(value: str) -> str:
    return f"coalesce({value}, 'null')"


def array_of(items: Sequence[str], comma: str) -> str:
    return _enclosed("[]", [("", item) for item in items], comma)


def object_of(members: Iterable[tuple[str, str]], colon: str, comma: str) -> str:
    """Return an object.

    members: the name itself of each, and SQL for its value.
    """
    return _enclosed("{}", [(_name(name) + colon, value) for name, value in members], comma)


def _name(name: str) -> str:
    if any(character < " " for character in name):
        raise Unsupported("a control character in a key of JSON")
    return json.dumps(name, ensure_ascii=False)


def _enclosed(brackets: str, parts: Sequence[tuple[str, str]], comma: str) -> str:
    texts = (
        f"{text_literal(comma * bool(number) + label)}, {or_null(value)}, "
        for number, (label, value) in enumerate(parts)
    )
    return f"concat('{brackets[0]}', {''.join(texts)}'{brackets[1]}')"


def in_binary_order(members: Iterable[tuple[str, str]]) -> list[tuple[str, str]]:
    """Return members as PostgreSQL's `jsonb` and MySQL store them. The last of a name counts."""
    return sorted(dict(members).items(), key=lambda member: (len(member[0].encode()), member[0]))


def binary_order(name: str) -> str:
    """Return the terms of an ORDER BY for the same order.

    name: a JSON string.
    """
    text = f"json_extract_string({name}, '$')"
    return f"strlen({text}), {text}"
