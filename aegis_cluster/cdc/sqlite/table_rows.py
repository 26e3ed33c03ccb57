"""Reads the rows of a SQLite table, some at a time."""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

from aegis_cluster.cdc.envelope import RowImage
from aegis_cluster.cdc.names import quoted
from aegis_cluster.cdc.source import CHUNK_BYTES
from aegis_cluster.cdc.sqlite.schema import placeholders_for, row_order, rows_sql

if TYPE_CHECKING:
    from aegis_cluster.cdc.sqlite.schema import TableSchema


def text_of(raw: bytes) -> str:
    """Decode a text without loss. SQLite allows texts that are not UTF-8."""
    return raw.decode("utf-8", "surrogateescape")


def rows_between(
    connection: sqlite3.Connection,
    table: TableSchema,
    after: Sequence[Any] | None,
    end: Sequence[Any] | None,
    rows_max: int,
) -> tuple[list[Any], bool]:
    """Return the rows after one key, each with its rowid first, and whether more may follow.

    end: the last key; None: as many rows as fit.
    """
    order = f"({', '.join(row_order(table))})"
    where = []
    values = []
    for sign, key in ((">", after), ("<=", end)):
        if key is not None:
            bound, given = placeholders_for(key)  # placeholders, and their values
            where.append(f"{order} {sign} ({', '.join(bound)})")
            values += given
    condition = f" WHERE {' AND '.join(where)}" if where else ""
    rows: list[Any] = []
    size = 0
    with contextlib.closing(connection.execute(rows_sql(table, condition), values)) as cursor:
        for row in cursor:
            if end is None and (len(rows) >= rows_max or size > CHUNK_BYTES):
                return rows, True
            rows.append(row)
            size += size_of(row)
    return rows, False


def order_of(table: TableSchema, row: Sequence[Any]) -> list[Any]:
    """Return the key by which `rows_between` has sorted a row."""
    return [row[0]] if table.rowid else [row[1 + table.columns.index(name)] for name in table.key]


def chunks_of(
    connection: sqlite3.Connection, table: TableSchema, rows_max: int
) -> Iterator[list[Any] | None]:
    """Yield all rows as `rows_between` returns them, and None while the file is locked."""
    after = None
    more = True
    while more:
        try:
            rows, more = rows_between(connection, table, after, None, rows_max)
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode & 0xFF != sqlite3.SQLITE_BUSY:
                raise
            yield None
            continue
        if rows:
            after = order_of(table, rows[-1])
            yield rows


def estimate(connection: sqlite3.Connection, table: TableSchema) -> int | None:
    """Estimate the number of rows by the highest rowid, since counting would read all rows."""
    if table.rowid is None:
        return None
    ((highest,),) = connection.execute(f"SELECT max({table.rowid}) FROM {quoted(table.name)}")
    return None if highest is None else max(0, int(highest))


def image_of(table: TableSchema, columns: Sequence[Any], rowid: int | None) -> RowImage:
    """Return a row with its key."""
    # The log may have more columns than the table, and an old entry may have fewer.
    values = dict(zip(table.columns, columns, strict=False))
    key = {name: values[name] for name in table.key}
    if table.rowid is not None and (not key or None in key.values()):
        key[table.rowid] = rowid
    return RowImage(key, values)


def size_of(columns: Sequence[Any]) -> int:
    """Return the approximate size of a row in bytes."""
    return sum(len(value) if isinstance(value, (str, bytes)) else 8 for value in columns)
