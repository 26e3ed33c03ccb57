"""DuckDB's settings, syntax trees and errors, for queries and views."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from typing import Any, Final

SyntaxTree = dict[str, Any]

SETTINGS: Final[dict[str, Any]] = {
    "autoinstall_known_extensions": False,  # it would download code
    "python_enable_replacements": False,  # a name would find a variable of the caller
}


def tree_of(connection: Any, text: str) -> SyntaxTree:
    """Return the statements of a text, or the parser's error."""
    ((data,),) = connection.execute("SELECT json_serialize_sql(?)", [text]).fetchall()
    tree: SyntaxTree = json.loads(data)
    return tree


def sql_of(connection: Any, query: SyntaxTree) -> str:
    data = json.dumps({"error": False, "statements": [{"node": query, "named_param_map": []}]})
    ((text,),) = connection.execute("SELECT json_deserialize_sql(?)", [data]).fetchall()
    return str(text)


def nodes_in(tree: Any) -> Iterator[SyntaxTree]:
    stack = [tree]
    while stack:
        node = stack.pop()
        if isinstance(node, dict):
            yield node
            stack += node.values()
        elif isinstance(node, list):
            stack += node


def tables_in(tree: Any) -> Iterator[SyntaxTree]:
    """Yield the nodes that name a table, unless a WITH before them has defined it."""
    stack: list[tuple[Any, frozenset[str]]] = [(tree, frozenset())]
    while stack:
        node, visible = stack.pop()
        if isinstance(node, list):
            stack += [(item, visible) for item in node]
        elif isinstance(node, dict):
            for defined in node.get("cte_map", {}).get("map", ()):
                stack.append((defined["value"], visible))
                visible |= {defined["key"].lower()}
            for name, item in node.items():
                if name == "right" and node.get("type") == "RECURSIVE_CTE_NODE":
                    stack.append((item, visible | {node["cte_name"].lower()}))
                elif name != "cte_map":
                    stack.append((item, visible))
            is_table = node.get("type") == "BASE_TABLE"
            if is_table and (node["schema_name"] or node["table_name"].lower() not in visible):
                yield node


def rename_table(node: SyntaxTree, path: Sequence[str]) -> None:
    """Let a table stand for another one, in place. Its columns keep their prefix."""
    node["alias"] = node["alias"] or node["table_name"]
    node["qualified_name"] = {"path": [*path]}
    node["catalog_name"], node["schema_name"], node["table_name"] = ["", "", *path][-3:]


def point_at(query: SyntaxTree, table: SyntaxTree, path: Sequence[str]) -> None:
    """As `rename_table`, and turn `shop.orders.id` into `orders.id` throughout the query."""
    old = [part.lower() for part in table["qualified_name"]["path"]]
    for node in nodes_in(query):
        names = node.get("column_names", ())
        if len(names) > len(old) and [name.lower() for name in names[: len(old)]] == old:
            node["column_names"] = names[len(old) - 1 :]
    rename_table(table, path)


def error_message_of(error: Exception) -> str:
    """Return DuckDB's message, without its copy of the query."""
    return " ".join(str(error).split("\n\nLINE")[0].split())
