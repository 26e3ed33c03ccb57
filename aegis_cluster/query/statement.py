"""What a query names, by DuckDB's own parser."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import duckdb

from aegis_cluster.errors import Misuse

if TYPE_CHECKING:
    from collections.abc import Iterator

_COLUMN_OFFSET: Final = re.compile(rb"offset(?!\w|\s*[\d?$(])", re.IGNORECASE)
"""The word, unless a count follows as in `LIMIT 5 OFFSET 10`."""


class Statement(NamedTuple):
    """A query. columns: all names in its expressions, in lower case. has_star: it takes columns
    that it does not name. describes: it asks for the columns themselves. functions: those that
    it uses as tables."""

    text: str
    tables: list[str]
    columns: frozenset[str]
    has_star: bool
    describes: bool
    functions: frozenset[str]


def parsed(connection: Any, text: str) -> Statement:
    """Raises `Misuse` for anything but one query."""
    tree = _tree(connection, text)
    if tree["error"]:
        text = _with_offset_quoted(text)
        tree = _tree(connection, text)
    if tree["error"] and tree["error_type"] == "parser":
        raise Misuse(f"The query is not valid SQL: {tree['error_message']}.{_hint(text)}")
    if tree["error"] and re.search(r"\bpivot\b", text, re.IGNORECASE):
        raise Misuse("PIVOT needs the values for its columns, as in ON city IN ('Oslo', 'Rome').")
    if tree["error"] or len(tree["statements"]) != 1:
        raise Misuse("Give one query, such as SELECT or DESCRIBE. SQL cannot change topics.")
    nodes = list(_nodes(tree))
    shown = [node for node in nodes if node.get("type") == "SHOW_REF"]
    if any(node.get("query") is None for node in shown):
        raise Misuse("Each topic is a table, and `aegis topic list` names them.")
    tables = list(_tables(tree))
    names = [
        ".".join(filter(None, (t["catalog_name"], t["schema_name"], t["table_name"])))
        for t in tables
    ]
    rows = {name.lower() for table in tables for name in (table["table_name"], table["alias"])}
    return Statement(
        text,
        list(dict.fromkeys(names)),
        frozenset(name.lower() for node in nodes for name in node.get("column_names", ())),
        has_star=any(_takes_all(node, rows) for node in nodes),
        describes=bool(shown),
        functions=frozenset(
            str(node["function"].get("function_name")).lower()
            for node in nodes
            if node.get("type") == "TABLE_FUNCTION"
        ),
    )


def _takes_all(node: dict[str, Any], tables: set[str]) -> bool:
    """Whether this is a star, a natural join, or the name of a table for its whole row."""
    return (
        node.get("class") == "STAR"
        or node.get("ref_type") == "NATURAL"
        or ".".join(node.get("column_names", "?")).lower() in tables
    )


def _tree(connection: Any, text: str) -> Any:
    return json.loads(connection.execute("SELECT json_serialize_sql(?)", [text]).fetchall()[0][0])


def _nodes(tree: Any) -> Iterator[dict[str, Any]]:
    ahead = [tree]
    while ahead:
        node = ahead.pop()
        if isinstance(node, dict):
            yield node
            ahead += node.values()
        elif isinstance(node, list):
            ahead += node


def _tables(tree: Any) -> Iterator[dict[str, Any]]:
    """The nodes that name a table, unless a WITH before them has defined it."""
    ahead: list[tuple[Any, frozenset[str]]] = [(tree, frozenset())]
    while ahead:
        node, own = ahead.pop()
        if isinstance(node, list):
            ahead += [(item, own) for item in node]
        elif isinstance(node, dict):
            for defined in node.get("cte_map", {}).get("map", ()):
                ahead.append((defined["value"], own))
                own |= {defined["key"].lower()}
            ahead += [(item, own) for name, item in node.items() if name != "cte_map"]
            if node.get("type") == "BASE_TABLE" and node["table_name"].lower() not in own:
                yield node


def _with_offset_quoted(text: str) -> str:
    """SQL reserves the word, and yet everybody writes `WHERE offset > 5`."""
    data = text.encode()
    for at, kind in reversed(duckdb.tokenize(text)):
        if kind == duckdb.token_type.keyword and (word := _COLUMN_OFFSET.match(data, at)):
            data = b'%b"offset"%b' % (data[:at], data[word.end() :])
    return data.decode()


def _hint(text: str) -> str:
    dashed = re.search(r"\b(?:from|join)\s+(\w+-[\w.-]+)", text, re.IGNORECASE)
    return f' Write the name in double quotes: "{dashed[1]}".' if dashed else ""
