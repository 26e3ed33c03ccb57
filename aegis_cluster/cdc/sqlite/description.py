"""Describes the tables of a SQLite database for the change feed's catalog."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby
from typing import TYPE_CHECKING, Final

from aegis_cluster.cdc.names import quoted, without_case
from aegis_cluster.schemas.catalog import IS_VIEW, SQLITE, Catalog, CatalogTable, Column, Reference

if TYPE_CHECKING:
    from aegis_cluster.cdc.sqlite.schema import TableSchema

_OTHERS: Final = {"view": IS_VIEW, "virtual": "is virtual, so it is not captured"}


def read_catalog(
    connection: sqlite3.Connection, there: Sequence[TableSchema], obstacles: Mapping[str, str]
) -> Catalog:
    """Return the catalog.

    obstacles: those of the tables that are not captured, by name.
    """
    by_name = {without_case(table.name): table for table in there}
    tables = [
        CatalogTable("", table.name, obstacle=obstacles[table.name])
        if table.name in obstacles
        else _described(connection, table, by_name)
        for table in there
    ]
    listed = connection.execute("SELECT name, type FROM pragma_table_list WHERE schema = 'main'")
    tables += (
        CatalogTable("", name, obstacle=_OTHERS[kind])
        for name, kind in sorted(listed)
        if kind in _OTHERS
    )
    return Catalog(SQLITE, tuple(tables))


def _described(
    connection: sqlite3.Connection, table: TableSchema, by_name: Mapping[str, TableSchema]
) -> CatalogTable:
    types = dict(connection.execute("SELECT name, type FROM pragma_table_xinfo(?)", [table.name]))
    collations = _collations(connection, table)
    columns = tuple(
        Column(name, types[name], (), collations.get(name, "")) for name in table.columns
    )
    key = table.key or (table.rowid or "",)
    references = tuple(_references(connection, table, by_name))
    return CatalogTable("", table.name, columns, key, key, references=references)


def _collations(connection: sqlite3.Connection, table: TableSchema) -> dict[str, str]:
    """Return those that are not BINARY. No pragma has them, but the program for a comparison."""
    created = "SELECT 1 FROM sqlite_master WHERE name = ? AND sql LIKE '%collate%'"
    found = {}
    for name in table.columns if connection.execute(created, [table.name]).fetchall() else ():
        try:
            steps = connection.execute(
                f"EXPLAIN SELECT {quoted(name)} < '' FROM {quoted(table.name)}"
            )
            found[name] = next(step[5] for step in steps.fetchall() if step[1] in ("Lt", "Ge"))
        except sqlite3.OperationalError:  # only the application has it
            found[name] = "of the application-8"
    names = {name: text.rpartition("-")[0] for name, text in found.items() if text}
    return {name: text for name, text in names.items() if text.upper() != "BINARY"}


def _references(
    connection: sqlite3.Connection, table: TableSchema, by_name: Mapping[str, TableSchema]
) -> Iterator[Reference]:
    select = 'SELECT id, "table", "from", "to" FROM pragma_foreign_key_list(?) ORDER BY id, seq'
    rows = connection.execute(select, [table.name]).fetchall()
    for (_, name), parts in groupby(rows, lambda row: row[:2]):
        if other := by_name.get(without_case(name)):
            _, _, key_columns, targets = zip(*parts, strict=True)
            spelled = {without_case(column): column for column in other.columns}
            named = tuple(
                spelled.get(without_case(target), target)
                for target in targets
                if target is not None
            )
            yield Reference(key_columns, other.name, named or other.key)
