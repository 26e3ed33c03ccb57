"""Finds the tables and columns that a query names, by DuckDB's own parser."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import duckdb

from aegis_cluster.errors import Misuse
from aegis_cluster.query.trees import nodes_in, tables_in, tree_of

_COLUMN_OFFSET: Final = re.compile(rb"offset(?!\w|\s*[\d?$(])", re.IGNORECASE)
"""The word, unless a count follows as in `LIMIT 5 OFFSET 10`."""
_EXPLAIN: Final = re.compile(
    rb"explain\b(\s+analy[sz]e\b|\s*\((\s*(analy[sz]e|format\s+\w+)\s*,?)+\))?", re.IGNORECASE
)
_SHOW_TABLES: Final = re.compile(r"\bshow\s+(all\s+)?tables\b", re.IGNORECASE)
_OF_SESSION: Final = re.compile(r"(session_)?user|current_\w+|localtime(stamp)?", re.IGNORECASE)
"""Names that are functions, unless a table has such a column."""
_BY_SIZE: Final = re.compile(r"COMPARE_((LESS|GREATER)THAN\w*|(NOT_)?BETWEEN)")
_ORDERING: Final = re.compile(
    r"(arg_?|list_)?(min|max)(_by|_null)?|greatest|least|median|quantile(_disc)?|list_sort"
)
_PASSING: Final = re.compile(
    r"(operator_)?coalesce|nullif|trim|any_value|first|last|lag|lead|unnest"
)
_POSITIONS: Final = {"partition", "offset", "time"}
TOPICS_TABLE: Final = "all topics"
"""The table for SHOW TABLES. No topic has such a name."""


class Statement(NamedTuple):
    """A query."""

    text: str
    explain: str
    """The words before the text that ask for its plan."""
    tables: Counter[str]
    columns: frozenset[str]
    """All names in its expressions, as they are spelled."""
    functions: frozenset[str]
    """The functions that the query uses as tables."""
    cast: set[str]
    """The names within a cast, in lower case."""
    cast_to_time: set[str]
    ordered: frozenset[str]
    """The names whose own values it sorts, or compares by size; in lower case."""
    has_star: bool
    """Whether the query takes columns that it does not name."""
    has_limit: bool
    binds_elsewhere: bool
    """A name that a table lacks may be taken for something else."""
    may_reduce_to_bounds: bool
    """Whether an OR or NOT mixes fields with partition, offset or time.

    If a wrongly inferred type makes the fields' condition false, the rest would narrow the scan.
    """
    of_feeds: dict[str, list[str]]
    """By CDC topic, the values of `source.table = '…'`, if each use of it has such a condition."""
    event_types: dict[str, list[str]]
    """By event store, the same for `event_type`."""


def parsed(connection: Any, text: str) -> Statement:
    """Parse a query. Raises `Misuse` for anything but one query."""
    explain, text = _without_explain(text)
    tree = tree_of(connection, text)
    if tree["error"]:
        text = _with_offset_quoted(text)
        tree = tree_of(connection, text)
    if tree["error"] and tree["error_type"] == "parser":
        raise Misuse(f"The query is not valid SQL: {tree['error_message']}.{_hint(text)}")
    if tree["error"] and re.search(r"\bpivot\b", text, re.IGNORECASE):
        raise Misuse("PIVOT needs the values for its columns, as in ON city IN ('Oslo', 'Rome').")
    if tree["error"] or len(tree["statements"]) != 1:
        raise Misuse("Give one query, such as SELECT or DESCRIBE. SQL cannot change topics.")
    nodes = list(nodes_in(tree))
    if any(node.get("type") == "SHOW_REF" and node.get("query") is None for node in nodes):
        if not _SHOW_TABLES.search(text):
            raise Misuse("This form of SHOW is not supported. Use SHOW TABLES to list the topics.")
        return parsed(connection, explain + _SHOW_TABLES.sub(f'FROM "{TOPICS_TABLE}"', text))
    columns = frozenset(name for node in nodes for name in _names(node))
    casts = [node for node in nodes if node.get("class") == "CAST"]
    tables = list(tables_in(tree))
    names = [
        ".".join(filter(None, (t["catalog_name"], t["schema_name"], t["table_name"])))
        for t in tables
    ]
    uses = {name: [t for t, of in zip(tables, names, strict=True) if of == name] for name in names}
    rows = {name.lower() for table in tables for name in (table["table_name"], table["alias"])}
    return Statement(
        text,
        explain,
        Counter(names),
        columns,
        cast=_columns_in(casts),
        cast_to_time=_columns_in([cast for cast in casts if _is_column_to_time(cast)]),
        ordered=_ordered(nodes),
        has_star=any(_takes_all(node, rows) for node in nodes),
        has_limit=any(node.get("type") == "LIMIT_MODIFIER" for node in nodes),
        binds_elsewhere=any(node.get("class") == "SUBQUERY" for node in nodes)
        or any(map(_OF_SESSION.fullmatch, columns)),
        may_reduce_to_bounds=any(map(_is_position_or_field, nodes)),
        of_feeds={name: _required(["source", "table"], nodes, uses[name]) for name in names},
        event_types={name: _required(["event_type"], nodes, uses[name]) for name in names},
        functions=frozenset(
            str(node["function"].get("function_name")).lower()
            for node in nodes
            if node.get("type") == "TABLE_FUNCTION"
        ),
    )


def _without_explain(text: str) -> tuple[str, str]:
    starts = (at for at, kind in duckdb.tokenize(text) if kind != duckdb.token_type.comment)
    data = text.encode()
    words = _EXPLAIN.match(data, next(starts, 0))
    return (f"{words[0].decode()} ", data[words.end() :].decode()) if words else ("", text)


def _names(node: dict[str, Any]) -> Iterator[str]:
    """Also those in `city.upper()`, `customer['id']` and `customer->>'id'`."""
    yield from (*node.get("column_names", ()), *node.get("using_columns", ()))
    if node.get("class") == "FUNCTION":
        before = (node.get("catalog"), node.get("schema"))
        yield from (name for name in before if name and name != "main")
    if re.search("extract|->", str(node.get("function_name", node.get("type"))).lower()):
        parts = node.get("children") or node.get("arguments") or []
        if not _columns_in(parts[:1]) & {"payload", "headers"}:
            texts = (each["text"] for each in nodes_in(parts[1:]) if each.get("kind") == "STRING")
            yield from (text.removeprefix("$.") for text in texts)


def _columns_in(tree: Any) -> set[str]:
    return {node["column_names"][-1].lower() for node in nodes_in(tree) if node.get("column_names")}


def _ordered(nodes: list[Any]) -> frozenset[str]:
    names = {name for node in nodes for part in _compared(node) for name in _passed_on(part)}
    aliases = [(node["alias"].lower(), node) for node in nodes if node.get("alias")]
    while more := {n for a, node in aliases if a in names for n in _passed_on(node)} - names:
        names |= more
    return frozenset(names)


def _compared(node: dict[str, Any]) -> list[Any]:
    """The expressions that this node puts in order."""
    if _BY_SIZE.fullmatch(str(node.get("type"))):
        return [node.get(side) for side in ("left", "right", "input")]
    if _ORDERING.fullmatch(function := str(node.get("function_name")).lower()):
        return _arguments(node)[function.startswith("arg") or function.endswith("_by") :]
    orders = [order["expression"] for order in node.get("orders") or ()]
    selected = node.get("select_list") or []
    for modifier in node.get("modifiers") or ():
        for key in (order["expression"] for order in modifier.get("orders") or ()):
            if key.get("class") == "STAR":  # ORDER BY ALL
                orders += selected
            elif (position := str(key.get("literal", {}).get("text"))).isdecimal():
                orders += selected[int(position) - 1 : int(position)]
    return orders


def _arguments(node: dict[str, Any]) -> list[Any]:
    parts = node.get("children") or node.get("arguments") or []
    return [part.get("expression", part) for part in parts]


def _passed_on(node: Any) -> set[str]:
    """The names whose values an expression has, unchanged."""
    if not node:
        return set()
    if node.get("column_names"):
        return {node["column_names"][-1].lower()}
    kind = str(node.get("function_name", node.get("type"))).lower()
    parts = _arguments(node)
    if re.search("extract|->", kind) and len(parts) == 2:
        field = parts[1].get("literal", {})
        if field.get("kind") == "STRING":
            return {field["text"].removeprefix("$.").lower()}
    if _PASSING.fullmatch(kind) or _ORDERING.fullmatch(kind) or "extract" in kind:
        return {name for part in parts for name in _passed_on(part)}
    return set()


def _is_column_to_time(cast: dict[str, Any]) -> bool:
    target = {name: part for name, part in cast.items() if "type" in name}
    return "column_names" in cast["child"] and '"time"' in json.dumps(target).lower()


def _required(column: list[str], nodes: list[Any], uses: list[Any]) -> list[str]:
    """Return the texts to which all uses of a topic limit a column; none if one does not."""
    conditions = {id(node.get("from_table")): node.get("where_clause") for node in nodes}
    found = [_allowed(column, conditions.get(id(table))) for table in uses]
    return [text for texts in found for text in texts] if all(found) else []


def _allowed(column: list[str], condition: Any) -> list[str]:
    match condition:
        case {"type": "CONJUNCTION_AND", "children": parts}:
            return max(_allowed(column, part) for part in parts)
        case {"type": "CONJUNCTION_OR", "children": parts}:
            found = [_allowed(column, part) for part in parts]
            return [text for texts in found for text in texts] if all(found) else []
        case {"type": "COMPARE_EQUAL", "left": left, "right": right}:
            values = [right]
        case {"type": "COMPARE_IN", "children": [left, *values]}:
            pass
        case _:
            return []
    literals = [value.get("literal", {}) for value in values]
    is_fixed = all(literal.get("kind") == "STRING" for literal in literals)
    return (
        [it["text"] for it in literals] if is_fixed and left.get("column_names") == column else []
    )


def _is_position_or_field(node: dict[str, Any]) -> bool:
    if node.get("type") not in ("CONJUNCTION_OR", "OPERATOR_NOT"):
        return False
    names = _columns_in(node)
    return bool(names & _POSITIONS and names - _POSITIONS)


def _takes_all(node: dict[str, Any], tables: set[str]) -> bool:
    """Whether this is a star, takes columns by position or by a join, or names a whole row."""
    return (
        node.get("class") in ("STAR", "POSITIONAL_REFERENCE")
        or node.get("type") == "PIVOT"
        or (node.get("type") == "BASE_TABLE" and bool(node.get("column_name_alias")))
        or node.get("ref_type") == "NATURAL"
        or ".".join(node.get("column_names", "?")).lower() in tables
    )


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
