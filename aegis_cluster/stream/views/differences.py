"""Finds where a view without a source, which follows DuckDB, differs from its database."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Final

from aegis_cluster.query.trees import nodes_in
from aegis_cluster.schemas.catalog import POSTGRES
from aegis_cluster.stream.views import syntax

if TYPE_CHECKING:
    from aegis_cluster.schemas.catalog import Catalog, Column
    from aegis_cluster.stream.tables.specs import View

_SAME_EVERYWHERE: Final = frozenset({"+", "-", "*", "count", "count_star", "sum", "min", "max"})
_OWN_RULES: Final = re.compile("enum|character$|.*(date|time)")
"""The types that databases compare or convert in their own ways."""


def refusal_of(view: View, catalog: Catalog, rounded: Sequence[str]) -> str:
    """Return a sentence if the database is known to compute the query in another way.

    rounded: the exact numbers that it would read as floats.
    """
    name, query = view.queries[-1]
    functions = {node.get("function_name") for node in nodes_in(syntax.query_of(query))}
    found = ["division"] * ("/" in functions) + [f"the digits of {column}" for column in rounded]
    if catalog.connector != POSTGRES:  # where texts are equal only if their bytes are
        found += ["LIKE"] * bool(functions & {"~~", "!~~"})
        columns = _columns_of(view, dict.fromkeys(view.feeds, catalog))
        found += [f"comparisons of {column.name}" for column in columns if column.collation]
    if not found:
        return ""
    return (
        f"View {name} has no source=, and DuckDB differs from its database in {', '.join(found)}."
        ' Give source= for the answer of the database, or dialect="duckdb".'
    )


def differences_of(view: View, catalogs: Mapping[str, Catalog]) -> list[str]:
    """Return a warning, unless the query means the same in every database."""
    if not (found := ", ".join(dict.fromkeys(_doubts(view, catalogs)))):
        return []
    name, _ = view.queries[-1]
    return [
        f"View {name} has no source=, so it follows DuckDB, which may differ from its database in"
        f' {found}. Give source= for the answer of the database, or dialect="duckdb".'
    ]


def _doubts(view: View, catalogs: Mapping[str, Catalog]) -> Iterator[str]:
    for node in nodes_in(syntax.query_of(view.queries[-1][1])):
        if (name := node.get("function_name", "").lower()) and name not in _SAME_EVERYWHERE:
            yield "LIKE" if "~~" in name else name
        elif node.get("class") == "CAST":
            yield "casts"
        elif "DEFAULT" in node.get("null_order", ""):
            yield "the order of nulls"
    yield from (
        c.name for c in _columns_of(view, catalogs) if c.collation or _OWN_RULES.match(c.base)
    )


def _columns_of(view: View, catalogs: Mapping[str, Catalog]) -> Iterator[Column]:
    names = {name.lower() for name in view.names}
    for source in view.sources:
        for table in catalogs[source.topic].named(source.table):
            yield from (column for column in table.columns if column.name.lower() in names)
