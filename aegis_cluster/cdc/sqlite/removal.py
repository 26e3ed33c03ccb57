"""Removes the CDC triggers and tables from a SQLite file, or the triggers' use of one column."""

from __future__ import annotations

import re
import sqlite3
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Final

from aegis_cluster.cdc.names import hint, quoted, without_case
from aegis_cluster.cdc.source import Installation
from aegis_cluster.cdc.sqlite.file import BUSY_TIMEOUT_S
from aegis_cluster.cdc.sqlite.schema import (
    LOG,
    PREFIX,
    ROWIDS,
    SCHEMAS,
    SNAPSHOTS,
    STATE,
    triggers_on,
)
from aegis_cluster.databases.sqlite import SQLite
from aegis_cluster.errors import Misuse, SourceError

if TYPE_CHECKING:
    from pathlib import Path

_TABLES: Final = (LOG, ROWIDS, SCHEMAS, SNAPSHOTS, STATE)
_SEQUENCES: Final = f"{PREFIX}_sequences"


def installation_in(path: Path) -> Installation:
    if not path.is_file():
        return Installation(str(path), kept=f"There is no database at {path}.")
    with (
        closing(SQLite(str(path), timeout=BUSY_TIMEOUT_S)) as database,
        database.translating_errors(),
    ):
        connection = database.open()
        objects = _objects(connection)
        feeds = []
        if ("table", STATE) in objects:
            feeds = connection.execute(f"SELECT value FROM {STATE} WHERE key = 'feed'").fetchall()
    return Installation(str(path), objects, feeds[0][0] if feeds else "")


def uninstall_from(path: Path) -> None:
    if not path.is_file():
        return
    with (
        closing(SQLite(str(path), timeout=BUSY_TIMEOUT_S)) as database,
        database.translating_errors(),
    ):
        connection = database.open()
        with database.transaction():
            objects = _objects(connection)
            for kind, name in objects:
                connection.execute(f"DROP {kind} {quoted(name)}")
            if objects:
                _drop_sequences(connection)


def _objects(connection: sqlite3.Connection) -> list[tuple[str, str]]:
    """Return our triggers, and then our tables."""
    rows = connection.execute("SELECT type, name FROM sqlite_schema ORDER BY type DESC, name")
    return [
        (kind, name)
        for kind, name in rows
        if (kind == "trigger" and name.startswith(f"{PREFIX}_"))
        or (kind == "table" and name in _TABLES)
    ]


def _drop_sequences(connection: sqlite3.Connection) -> None:
    """Drop `sqlite_sequence`, if only our tables have needed it. SQLite allows that only under
    another name. `VACUUM` would do it too, but may give the application's rows other rowids."""
    needs = "SELECT 1 FROM sqlite_schema WHERE type = 'table' AND sql LIKE '%autoincrement%'"
    exists = "SELECT 1 FROM sqlite_schema WHERE name = 'sqlite_sequence'"
    if connection.execute(needs).fetchall() or not connection.execute(exists).fetchall():
        return
    connection.execute("PRAGMA writable_schema = ON")
    with suppress(sqlite3.OperationalError):  # a defensive build keeps the empty table
        connection.execute(
            "UPDATE sqlite_schema SET name = ?1, tbl_name = ?1, sql = ?2"
            " WHERE name = 'sqlite_sequence'",
            (_SEQUENCES, f"CREATE TABLE {_SEQUENCES}(name,seq)"),
        )
    connection.execute("PRAGMA writable_schema = RESET")
    connection.execute(f"DROP TABLE IF EXISTS {_SEQUENCES}")


def release_column(connection: sqlite3.Connection, table: str, column: str) -> None:
    """Let a migration drop a column of a captured SQLite table that it has just renamed. Call it
    before `DROP COLUMN`, in the same transaction. It does nothing to a table that is not captured.

    The triggers stop reading the column, and still record every change. The connector then reads
    the table again.

    Raises `Misuse` outside of a transaction, and the errors of `sqlite3`.
    """
    if not connection.in_transaction:
        raise Misuse(
            "Call release_column in the transaction that drops the column, after BEGIN. Otherwise"
            " the connector may take the column up again in between."
        )
    select = "SELECT name FROM sqlite_schema WHERE type = 'table' AND name = ? COLLATE NOCASE"
    for (name,) in [*map(tuple, connection.execute(select, (table,)))]:
        columns = connection.execute("SELECT name FROM pragma_table_xinfo(?)", (name,))
        spelled = next(
            (c[0] for c in columns if without_case(c[0]) == without_case(column)), column
        )
        value = re.compile(rf'(?<![\w"])(?:OLD|NEW|t)\.{re.escape(quoted(spelled))}(?!")')
        for trigger, sql in triggers_on(connection, name).items():
            connection.execute(f"DROP TRIGGER {quoted(trigger)}")
            connection.execute(value.sub("NULL", sql))


def drop_column(path: Path, table: str, column: str) -> None:
    """Drop a column of a table that may be captured. Raises `SourceError`, `SourceUnavailable`."""
    if not path.is_file():
        raise SourceError(f"There is no database at {path}.")
    with (
        closing(SQLite(str(path), timeout=BUSY_TIMEOUT_S)) as database,
        database.translating_errors(),
    ):
        connection = database.open()
        with database.transaction():
            rows = connection.execute("SELECT name FROM pragma_table_xinfo(?)", (table,))
            columns = [name for (name,) in rows]
            if without_case(column) not in map(without_case, columns):
                tip = hint(column, columns) if columns else "there is no such table."
                raise SourceError(f"Table {table!r} of {path} has no column {column!r}; {tip}")
            release_column(connection, table, column)
            connection.execute(f"ALTER TABLE {quoted(table)} DROP COLUMN {quoted(column)}")
