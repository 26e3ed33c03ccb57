"""Reads SQLite's tables for a verification, in short statements, so that writers need not wait."""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Generator, Sequence
from typing import TYPE_CHECKING

from aegis_cluster.cdc.envelope import SNAPSHOT_OP, RowChange
from aegis_cluster.cdc.events import ChangeSource
from aegis_cluster.cdc.sqlite.schema import SNAPSHOTS, describe, user_tables
from aegis_cluster.cdc.sqlite.table_rows import chunks_of, estimate, image_of, text_of
from aegis_cluster.cdc.verify.probe import SourceInspector, SourceTable, Unreadable
from aegis_cluster.errors import SourceError

if TYPE_CHECKING:
    import contextlib
    from pathlib import Path

    from aegis_cluster.cdc.envelope import Change
    from aegis_cluster.cdc.table_choice import TableChoice


class SQLiteInspector(SourceInspector):
    """Read-only access to the captured tables. `opened` gets the connection, to close it."""

    def __init__(self, path: Path, choice: TableChoice, opened: contextlib.ExitStack) -> None:
        if not path.is_file():
            raise SourceError(f"There is no database at {path}.")
        self._name = path.stem
        self._choice = choice
        self._connection = sqlite3.connect(path, isolation_level=None)
        opened.callback(self._connection.close)
        self._connection.text_factory = text_of

    def tables(self) -> list[SourceTable]:
        """See `SourceInspector`."""
        connection = self._connection
        tables = []
        if not connection.execute(f"PRAGMA table_info({SNAPSHOTS})").fetchall():
            raise SourceError(f"No connector has captured the database {self._name} yet.")
        captured = {name for (name,) in connection.execute(f"SELECT name FROM {SNAPSHOTS}")}
        for name in user_tables(connection):
            source = ChangeSource(self._name, "", name, "sqlite")
            if name in captured and self._choice.has(source):
                table = describe(connection, name)
                key = table.key or (table.rowid or "",)
                tables.append(SourceTable(source, table.columns, key, estimate(connection, table)))
        return tables

    def wants(self, source: ChangeSource) -> bool:
        """See `SourceInspector`."""
        return self._choice.has(source)

    def sees(self, table: SourceTable, given: str, *, insist: bool) -> bool:
        """Whether queries see all captured changes: always, since triggers log them atomically."""
        return True

    def chunks(self, table: SourceTable, rows_max: int) -> Generator[Sequence[Change] | None]:
        """See `SourceInspector`."""
        try:
            described = describe(self._connection, table.source.table)
            for rows in chunks_of(self._connection, described, rows_max):
                now_ms = time.time_ns() // 1_000_000
                images = (image_of(described, columns, rowid) for rowid, *columns in rows or ())
                yield rows and [
                    RowChange(table.source, SNAPSHOT_OP, (0, 0), now_ms, row.key, None, row.values)
                    for row in images
                ]
        except (sqlite3.DatabaseError, TypeError) as error:  # it may have been dropped
            raise Unreadable(f"SQLite cannot read it: {error}.") from error
