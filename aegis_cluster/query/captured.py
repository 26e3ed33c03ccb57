"""Checks a query over a feed against the feed's catalog, which also has the columns that no change
has had a value for.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from copy import copy
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.text.hints import hint_with_choices
from aegis_cluster.errors import Misuse
from aegis_cluster.query.bounds import Bounds
from aegis_cluster.schemas.declared import of_column

if TYPE_CHECKING:
    from aegis_cluster.query.records import Records
    from aegis_cluster.schemas.catalog import Catalog, CatalogTable
    from aegis_cluster.schemas.declared import DeclaredTypes

_ORDERING: Final = re.compile(r"\b(min|max|order\s+by|between)\b|[<>]", re.IGNORECASE)


def _asked(catalog: Catalog, names: Collection[str]) -> list[CatalogTable]:
    return [table for table in catalog.tables if table.name in names or not names]


def declared_columns(
    catalog: Catalog, tables: Collection[str], names: Collection[str]
) -> DeclaredTypes:
    """Return the types of the columns that a query names, where its tables agree on them.

    tables: those that it asks for; none: all.
    """
    wanted = {name.lower() for name in names}
    found: dict[str, list[DeclaredTypes]] = {}
    for table in _asked(catalog, tables):
        for column in (
            candidate for candidate in table.columns if candidate.name.lower() in wanted
        ):
            found.setdefault(column.name, []).append(of_column(catalog.connector, column))
    row = {name: first for name, (first, *rest) in found.items() if rest.count(first) == len(rest)}
    return {"before": row, "after": row} if row else None


def check_tables(records: Records, names: Collection[str]) -> None:
    """Raise `Misuse` for a table under whose name the feed has no changes, and gets none."""
    if catalog := records.catalog:
        for name in sorted(names):
            assert catalog is not None
            found = _asked(catalog, [name])
            if any(not (table.obstacle or table.is_partitioned) for table in found) or _has(
                records, name
            ):
                continue
            if not found:
                there = (table.name for table in catalog.tables)
                raise Misuse(
                    f"Feed {records.info.name} has no table {name!r};"
                    f" {hint_with_choices(name, there)}"
                )
            problem = (
                found[0].obstacle or f"has its rows in partitions. {_advice(catalog, found[0])}"
            )
            raise Misuse(f"Table {name} of feed {records.info.name} {problem}.")


def _has(records: Records, name: str) -> bool:
    """Whether the feed has changes of a table, which may be gone."""
    of_table = copy(records)
    of_table.only_tables = [name]
    return next(of_table.parts(records.ranges, Bounds(), is_counted=False), None) is not None


def _advice(catalog: Catalog, table: CatalogTable) -> str:
    names = ", ".join(f"'{part.name}'" for part in catalog.parts(table))
    return f"Write source.table IN ({names:.500})"


def remarks(
    catalog: Catalog, tables: Collection[str], names: Collection[str], text: str
) -> Iterator[str]:
    """Yield where a query's answer may differ from that of the database."""
    wanted = {name.lower() for name in names}
    if tables:
        for table in _asked(catalog, tables):
            if catalog.parts(table) != [table]:
                advice = _advice(catalog, table)
                yield f"Changes of the heirs of {table.name} are left out. {advice}."
    enums = {
        column.name: column.members
        for table in _asked(catalog, tables)
        for column in table.columns
        if column.base == "enum" and column.name.lower() in wanted
    }
    if _ORDERING.search(text):
        for name, members in sorted(enums.items()):
            order = f"list_position({[*members]}, after.{name})"
            yield f"The enum {name} compares as text. For the database's order, use {order:.500}."
