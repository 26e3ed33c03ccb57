"""Names what a view in DuckDB's dialect uses that means something else to its source database."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Final

from aegis_cluster.query.trees import nodes_in
from aegis_cluster.schemas.catalog import MYSQL, POSTGRES, SQLITE
from aegis_cluster.stream.views import syntax

if TYPE_CHECKING:
    from aegis_cluster.query.trees import SyntaxTree
    from aegis_cluster.schemas.catalog import Catalog, Column
    from aegis_cluster.stream.tables.specs import View

_TITLES: Final = {POSTGRES: "PostgreSQL", MYSQL: "MySQL or MariaDB", SQLITE: "SQLite"}
_EVERYWHERE: Final = frozenset({
    "+", "-", "*", "count", "count_star", "sum", "min", "max", "abs", "nullif", "row_number",
    "rank", "dense_rank", "lag", "lead", "first_value", "last_value", "ntile",
})  # fmt: skip
_SAME: Final = {
    POSTGRES: _EVERYWHERE
    | {"bool_and", "bool_or", "length", "replace", "md5", "greatest", "least"},
    MYSQL: _EVERYWHERE | {"ifnull", "year", "month", "day", "char_length"},
    SQLITE: _EVERYWHERE | {"ifnull", "avg", "length", "replace"},
}
"""The functions and operators that mean the same."""
_REASONS: Final = {
    "/": "/ (it gives a float, also for integers and decimals)",
    "avg": "avg() (it gives a float)",
    "format": "format() (it takes {}, not %s)",
    "regexp_full_match": "~ (it has to match the whole text)",
    **dict.fromkeys(("~~", "!~~"), "LIKE (case counts, and a backslash escapes nothing)"),
    **dict.fromkeys(("~~*", "!~~*"), "ILIKE (a backslash escapes nothing)"),
    **dict.fromkeys(("->>", "json_extract_string"), "->> (it rounds fractions)"),
}
_CASTS: Final = {
    r"(DECIMAL|NUMERIC)(\(18, ?3\))?": "a cast to numeric without a size (it keeps three places)",
    r"FLOAT|REAL": "a cast to float or real (it keeps about seven digits)",
    r"(TINY|SMALL|BIG)?INT.*": "a cast to an integer (it rounds, and reads texts, in its own way)",
    r"(VAR|BP)?CHAR.*|TEXT": "a cast to text (it ignores a length, and has its own formats)",
}


def differences_of(view: View, catalogs: Mapping[str, Catalog]) -> list[str]:
    """Return a warning for each feed whose database would answer a view's query differently."""
    # The last query is the view's own. The others are of the views that it reads.
    name, text = view.queries[-1]
    query = syntax.query_of(text)
    warnings = []
    for feed in view.feeds:
        catalog = catalogs[feed]
        tables = (catalog.named(each.table) for each in view.sources if each.topic == feed)
        columns = [column for found in tables for table in found for column in table.columns]
        if found := dict.fromkeys(_constructs(query, catalog.connector, columns)):
            warnings.append(
                f"View {name} follows DuckDB, which may differ from {_TITLES[catalog.connector]} in"
                f" {'; '.join(found)}. For the source's answer, give --dialect source, or"
                ' dialect="source"; to keep this one without a warning, "duckdb".'
            )
    return warnings


def _constructs(query: SyntaxTree, connector: str, columns: Sequence[Column]) -> Iterator[str]:
    nodes = [*nodes_in(query)]
    for node in nodes:
        if (name := node.get("function_name", "").lower()) and name not in _SAME[connector]:
            yield _REASONS.get(name, f"{name}()" if name.isidentifier() else name)
        elif node.get("class") == "CAST":
            yield _cast(syntax.text_of(node).rpartition(" AS ")[2].removesuffix(")"))
        yield from _null_orders(node, connector)
    copied = {id(result) for result in query.get("select_list", ())}
    used = {
        node["column_names"][-1].lower()
        for node in nodes
        if syntax.is_column(node) and (id(node) not in copied or _compares_results(query))
    }
    is_ordered = any(map(_orders, nodes))
    for column in (column for column in columns if column.name.lower() in used):
        yield from _of_column(column, connector, is_ordered=is_ordered)
    if connector == POSTGRES:
        names = (result["alias"] for result in query.get("select_list", ()))
        yield from (
            f"the name {name} (it keeps its capitals)" for name in names if name != name.lower()
        )


def _cast(kind: str) -> str:
    kind = kind.replace('"', "").upper()
    found = (words for pattern, words in _CASTS.items() if re.fullmatch(pattern, kind))
    return next(found, f"a cast to {kind.lower()}")


def _compares_results(query: SyntaxTree) -> bool:
    return bool(query["modifiers"] or query["group_expressions"] or query["type"] != "SELECT_NODE")


def _deciding_orders(node: SyntaxTree) -> list[SyntaxTree]:
    """Return the terms of a node's ORDER BY, if it decides anything."""
    if "modifiers" in node:
        distinct = syntax.modifier(node, "DISTINCT") or {}
        decides = syntax.modifier(node, "LIMIT") or distinct.get("distinct_on_targets")
        return (syntax.modifier(node, "ORDER") or {}).get("orders", []) if decides else []
    orders: list[SyntaxTree] = (
        (node.get("order_bys") or node).get("orders", []) if "class" in node else []
    )
    return orders


def _orders(node: SyntaxTree) -> bool:
    is_compared = re.search("LESS|GREATER|BETWEEN", str(node.get("type")))
    is_extreme = node.get("function_name") in ("min", "max", "greatest", "least")
    return bool(is_compared or is_extreme or _deciding_orders(node))


def _null_orders(node: SyntaxTree, connector: str) -> Iterator[str]:
    for order in _deciding_orders(node):
        is_descending = order["type"] == "DESCENDING"
        if "DEFAULT" in order["null_order"] and is_descending == (connector == POSTGRES):
            yield f"ORDER BY{' … DESC' * is_descending} (nulls come last)"


def _of_column(column: Column, connector: str, *, is_ordered: bool) -> Iterator[str]:
    if column.members and is_ordered:
        yield f"the enum {column.name} (it sorts as text)"
    # In PostgreSQL, a collation seldom decides what is equal.
    if column.collation and (is_ordered or connector != POSTGRES):
        yield f"the collation {column.collation} of {column.name} (texts compare by code point)"
    if column.base == ("timestamp" if connector == MYSQL else "timestamp with time zone"):
        yield f"the time zone of {column.name} (it is UTC)"
    if (connector, column.base) == (POSTGRES, "character"):
        yield f"the padding of {column.name} (it is cut off)"
    if connector == SQLITE and re.search("date|time|^$", column.base):
        yield f"the type of {column.name} (SQLite goes by each value)"
