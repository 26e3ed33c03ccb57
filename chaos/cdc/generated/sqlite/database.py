"""The SQLite file of one run, as Python's own driver reads it."""

from __future__ import annotations

import re
import sqlite3
import tempfile
from pathlib import Path

from aegis_cluster.cdc import SQLiteSource
from aegis_cluster.cdc.names import quoted
from chaos.cdc.databases import NAMES, connect
from chaos.cdc.generated.capture import FEED
from chaos.cdc.generated.statements import MARKS, Column, Contents, Refused, Table


class SQLite:
    """See `Database`."""

    def __init__(self) -> None:
        self._directory = tempfile.TemporaryDirectory(prefix="aegis-generated-")
        self._path = Path(self._directory.name, "store.db")
        self._reading, self._writing = (connect(f"sqlite:{self._path}") for _ in range(2))
        self._writing.executescript("PRAGMA journal_mode = WAL; PRAGMA synchronous = OFF")

    def execute(self, statement: str) -> None:
        try:
            self._writing.execute(statement)
        except sqlite3.Error as error:
            # A column that was just renamed needs `release_column`, as `aegis cdc check` says.
            is_ours = bool(re.search("_aegis_cdc|locked", str(error))) and "drop column" not in str(
                error
            )
            raise Refused(error, is_our_fault=is_ours) from error

    def mark(self, number: int) -> None:
        self._reading.execute(f"INSERT INTO {MARKS} VALUES ({number})")

    def tables(self) -> list[Table]:
        names = sorted(name for (name,) in self._reading.execute(NAMES["sqlite"]) if name != MARKS)
        return [Table(quoted(name), name, self._columns(name)) for name in names]

    def _columns(self, table: str) -> list[Column]:
        rows = self._reading.execute(
            "SELECT name, type, hidden FROM pragma_table_xinfo(?)", [table]
        )
        return [Column(name, kind.lower(), bool(hidden)) for name, kind, hidden in rows]

    def contents(self) -> dict[str, Contents]:
        contents = {}
        for table in self.tables():
            names = [column.name for column in table.columns]
            rows = self._reading.execute(f"SELECT {', '.join(map(quoted, names))} FROM {table.sql}")
            contents[table.name] = Contents(names, [dict(zip(names, r, strict=True)) for r in rows])
        return contents

    def blocked(self) -> list[str]:
        """None: no migration makes the triggers fail."""
        return []

    def source(self, on_lost_slot: str) -> SQLiteSource:
        return SQLiteSource(self._path, name=FEED)

    def disconnect_others(self) -> None:
        """Do nothing: there is no server."""

    def repair(self) -> None:
        """Do nothing: no move is a cause to stop."""

    def close(self) -> None:
        self._reading.close()
        self._writing.close()
        self._directory.cleanup()
