"""Takes queries apart and puts them together again, as DuckDB's syntax trees."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import cache
from typing import Any, Final

import duckdb

from aegis_cluster.query import trees
from aegis_cluster.query.trees import SETTINGS, SyntaxTree, nodes_in, rename_table, tree_of

_PLACES: Final = ("query_location", "query_location_length")


class Unsupported(Exception):
    """A query has to be recomputed as a whole. The message names what it uses."""


@cache
def _parser() -> Any:
    return duckdb.connect(config={**SETTINGS, "threads": 1})


def parser() -> Any:
    """Return a connection of the caller's own to a database without tables."""
    return _parser().cursor()


def query_of(text: str) -> SyntaxTree:
    """Return the tree of one valid query. Equal expressions have equal trees."""
    node: SyntaxTree = _without_locations(tree_of(parser(), text)["statements"][0]["node"])
    return node


def _without_locations(tree: Any) -> Any:
    if isinstance(tree, list):
        return [*map(_without_locations, tree)]
    if isinstance(tree, dict):
        return {
            name: _without_locations(child) for name, child in tree.items() if name not in _PLACES
        }
    return tree


def sql_of(query: SyntaxTree) -> str:
    return trees.sql_of(parser(), query)


def text_of(expression: SyntaxTree) -> str:
    return sql_of(select([named(expression, "")])).removeprefix("SELECT ")


def order_text(order: SyntaxTree) -> str:
    """Return the terms of an ORDER BY."""
    return sql_of({**_empty_select(), "modifiers": [order]}).partition(" ORDER BY ")[2]


def quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


# ---- making nodes


def select(expressions: Sequence[SyntaxTree], **clauses: Any) -> SyntaxTree:
    return {**_empty_select(), "select_list": [*expressions], **clauses}


@cache
def _empty_select() -> SyntaxTree:
    return query_of("SELECT 1")


def column(*names: str) -> SyntaxTree:
    return {"class": "COLUMN_REF", "type": "COLUMN_REF", "alias": "", "column_names": [*names]}


def table(name: str, alias: str = "") -> SyntaxTree:
    node = {**_plain_table(), "alias": alias or name}
    rename_table(node, [name])
    return node


@cache
def _plain_table() -> SyntaxTree:
    node: SyntaxTree = query_of("FROM t")["from_table"]
    return node


def star() -> SyntaxTree:
    node: SyntaxTree = query_of("SELECT *")["select_list"][0]
    return node


def named(expression: SyntaxTree, alias: str) -> SyntaxTree:
    return {**expression, "alias": alias}


def become(node: SyntaxTree, other: SyntaxTree) -> None:
    """Change a node in place, for all trees that it is a part of."""
    node.clear()
    node.update(other)


# ---- reading nodes


def is_column(expression: SyntaxTree) -> bool:
    return expression.get("class") == "COLUMN_REF"


def bare_name(expression: SyntaxTree) -> str | None:
    """Return the name of a column without its table, in lower case."""
    names = expression.get("column_names", ())
    return names[0].lower() if len(names) == 1 else None


def result_name(expression: SyntaxTree) -> str:
    """Return the name of a selected expression; empty if DuckDB makes one up."""
    name: str = expression["alias"] or expression.get("column_names", [""])[-1]
    return name


def bare_names(tree: Any) -> set[str]:
    """Return the names of all columns without a table, also in subqueries."""
    return {name for node in nodes_in(tree) if (name := bare_name(node))}


def ordinal(expression: SyntaxTree) -> int | None:
    """Return the index of the selected column that a number stands for, as in `GROUP BY 1`."""
    number = whole_number(expression)
    return None if number is None else number - 1


def whole_number(expression: SyntaxTree) -> int | None:
    literal = expression.get("literal", {})
    return int(literal["text"]) if literal.get("kind") == "INTEGER" else None


def modifier(query: SyntaxTree, kind: str) -> SyntaxTree | None:
    """Return a query's `DISTINCT`, `ORDER` or `LIMIT`."""
    return next(
        (modifier for modifier in query["modifiers"] if modifier["type"] == f"{kind}_MODIFIER"),
        None,
    )


def conjuncts(condition: SyntaxTree | None) -> Iterator[SyntaxTree]:
    if condition is not None and condition["type"] == "CONJUNCTION_AND":
        for child in condition["children"]:
            yield from conjuncts(child)
    elif condition is not None:
        yield condition


def expressions_in(tree: Any) -> Iterator[SyntaxTree]:
    """Yield all expressions at any depth, except for those within subqueries."""
    if isinstance(tree, list):
        for item in tree:
            yield from expressions_in(item)
    elif isinstance(tree, dict):
        if "class" in tree:
            yield tree
        yield from expressions_in([child for name, child in tree.items() if name != "subquery"])


def replaced(tree: Any, replace: Callable[[SyntaxTree], SyntaxTree | None]) -> Any:
    """Return a copy in which the largest possible expressions are replaced, outside of subqueries.
    The function returns None to go into an expression."""
    if isinstance(tree, list):
        return [replaced(item, replace) for item in tree]
    if not isinstance(tree, dict):
        return tree
    if "class" in tree and (other := replace(tree)) is not None:
        return named(other, tree["alias"])
    return {
        name: child if name == "subquery" else replaced(child, replace)
        for name, child in tree.items()
    }


def is_aggregate(expression: SyntaxTree) -> bool:
    return expression["class"] == "FUNCTION" and expression["function_name"] in _aggregates()


def has_aggregate(tree: Any) -> bool:
    return any(map(is_aggregate, expressions_in(tree)))


@cache
def _aggregates() -> frozenset[str]:
    names = "SELECT function_name FROM duckdb_functions() WHERE function_type = 'aggregate'"
    return frozenset(name for (name,) in parser().execute(names).fetchall())
