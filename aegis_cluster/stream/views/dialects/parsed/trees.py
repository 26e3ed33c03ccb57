"""Parses a query with sqlglot, and reads what needs no types."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from itertools import pairwise
from typing import Any, Final

import sqlglot
from sqlglot import exp

from aegis_cluster.schemas.catalog import MYSQL, POSTGRES, SQLITE
from aegis_cluster.stream.views.dialects.session import ANY_COLUMN, ANY_TABLE
from aegis_cluster.stream.views.lexemes import lexemes_in
from aegis_cluster.stream.views.syntax import Unsupported

DIALECTS: Final = {POSTGRES: "postgres", MYSQL: "mysql", SQLITE: "sqlite"}
FUNCTION_PREFIX: Final = "aegis_"
"""sqlglot rewrites the functions that it knows, so those of the allow-list get other names."""


def parsed(query: str, connector: str, functions: Collection[str] = ()) -> Any:
    """Return the tree of a query. Raises `Unsupported`.

    functions: those to leave as they are, with `FUNCTION_PREFIX`.
    """
    for name, after in reversed([*pairwise(lexemes_in(query, connector))]):
        if after.word == "(" and name.word in functions:
            query = query[: name.start] + FUNCTION_PREFIX + query[name.start :]
    try:
        return sqlglot.parse_one(query, read=DIALECTS[connector])
    except sqlglot.errors.SqlglotError, RecursionError:
        raise Unsupported("syntax that sqlglot does not know") from None


def columns_read(query: str, connector: str) -> set[tuple[str, str]]:
    """Return `ViewOutline.columns_read`. A name without its table counts for all tables."""
    try:
        tree = parsed(query, connector)
    except Unsupported:
        return {(ANY_TABLE, ANY_COLUMN)}
    joins = [*tree.find_all(exp.Join)]
    anywhere = {"", *(name.name for join in joins for name in join.args.get("using") or ())}
    if any(join.method == "NATURAL" for join in joins):
        anywhere.add(ANY_COLUMN)
    found = set()
    for table in tree.find_all(exp.Table):
        owners = "", table.alias_or_name.lower()
        names = {each.name for each in tree.find_all(exp.Column) if each.table.lower() in owners}
        select = table.parent_select
        if select is None or any(isinstance(each, exp.Star) for each in select.expressions):
            names.add(ANY_COLUMN)
        found |= {(table.name, name) for name in names | anywhere}
    return found


def require_only(node: Any, *fields: str) -> None:
    """Refuse a node that has more than these parts."""
    for field, value in node.args.items():
        if value and field not in fields:
            raise Unsupported(f"the {field.rstrip('_').replace('_', ' ')} of {words_for(node)}")


def words_for(node: Any) -> str:
    if isinstance(node, exp.Anonymous):
        return f"{node.name.lower().removeprefix(FUNCTION_PREFIX)}()"
    if isinstance(node, exp.Func) and not isinstance(node, exp.Binary):
        return f"{node.sql_name().lower()}()"
    return str(node.key.upper())


def bare(node: Any) -> Any:
    """Return an expression or a query without its parentheses."""
    while isinstance(node, exp.Paren | exp.Subquery) and not any(
        value for field, value in node.args.items() if field != "this"
    ):
        node = node.this
    return node


def key_names(query: str, connector: str, names: Sequence[str]) -> tuple[str, ...]:
    """Return the results that a query's rows are grouped by; none unless it returns them all.

    names: those of all results.
    """
    try:
        tree = bare(parsed(query, connector))
    except Unsupported:
        return ()
    while isinstance(tree, exp.Select) and tree.is_star and len(tree.expressions) == 1:
        source = tree.args.get("from_")
        if tree.args.get("joins") or tree.args.get("group") or source is None:
            return ()
        named = {cte.alias: cte.this for cte in tree.ctes}
        is_table = isinstance(source.this, exp.Table)
        tree = bare(named.get(source.this.name) if is_table else source.this.this)
    group = tree.args.get("group") if isinstance(tree, exp.Select) else None
    if group is None or tree.is_star or any(v for k, v in group.args.items() if k != "expressions"):
        return ()
    places = [_place_of(bare(key), tree.expressions) for key in group.expressions]
    return () if None in places else tuple(dict.fromkeys(names[at or 0] for at in places))


def _place_of(key: Any, selected: Sequence[Any]) -> int | None:
    if isinstance(key, exp.Literal) and key.is_int:
        return int(key.name) - 1
    is_bare = isinstance(key, exp.Column) and not key.table
    for number, result in enumerate(selected):
        value = bare(result.unalias())
        if value == key:
            return number
        are_columns = isinstance(key, exp.Column) and isinstance(value, exp.Column)
        if (
            are_columns
            and key.name.lower() == value.name.lower()
            and not (key.table and value.table)
        ):
            return number
        # A column of that name would go before the alias.
        used = {column.name.lower() for column in value.find_all(exp.Column)}
        if is_bare and result.alias.lower() == key.name.lower() and key.name.lower() not in used:
            return None if value.find(exp.AggFunc) else number
    return None
