"""A captured SQLite file: its connection, our tables in it, and the position in its log.

With `void`, a table is truncated in the change feed before its rows are read again.
"""

from __future__ import annotations

import contextlib
import functools
import sqlite3
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.cdc.events import ChangeSource
from aegis_cluster.cdc.sqlite.schema import (
    LOG,
    SCHEMAS,
    SNAPSHOTS,
    STATE,
    TableSchema,
)
from aegis_cluster.cdc.sqlite.table_rows import (
    text_of,
)
from aegis_cluster.client.message import now_ms
from aegis_cluster.errors import SourceError

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.cdc.source import PartitionResumeState
    from aegis_cluster.cdc.table_choice import TableChoice

BUSY_TIMEOUT_S: Final = 5.0
"""The timeout of a statement that waits for a writer."""
_TOO_OLD: Final = (3, 37, 0)
START: Final = "s"
"""An entry of the log: the rows of a table have to be read from here on."""
GONE: Final = "g"  # the table was dropped
CANDIDATE: Final = "x"  # a row that OR REPLACE may delete; not a change yet
NEW_ENTRIES_SQL: Final = f"SELECT 1 FROM {LOG} WHERE id > ? AND op <> '{CANDIDATE}'"


class CapturedFile:
    """The state that the reader, the triggers and the snapshots of one file share."""

    def __init__(
        self, path: Path, choice: TableChoice, points: Sequence[PartitionResumeState]
    ) -> None:
        if sqlite3.sqlite_version_info < _TOO_OLD:
            raise SourceError(
                f"SQLite {sqlite3.sqlite_version} is too old to capture changes; 3.37 will do."
            )
        if not path.is_file():
            raise SourceError(f"There is no database at {path}; make it first.")
        self.name = path.stem
        self.is_wanted = functools.cache(lambda name: choice.has(self.source(name)))
        self.connection = sqlite3.connect(
            path, isolation_level=None, timeout=BUSY_TIMEOUT_S, check_same_thread=False
        )
        self.connection.text_factory = text_of
        self.run("PRAGMA secure_delete = ON")  # or the trimmed log would keep erased values
        self.schemas: dict[int, TableSchema] = {}
        self.last_read_id = 0
        """The last id that was read from the log."""
        self.floor = max((point.position for point in points), default=(0, 0))
        """The feed's highest position. New changes are above it, and others are already in the
        feed."""
        self._minor = 0
        self.schema_version = -1

    def run(self, sql: str, *values: Any) -> sqlite3.Cursor:
        return self.connection.execute(sql, values)

    def one(self, sql: str, *values: Any) -> Any:
        """Return the first value of a query, or None if it has no row."""
        row = self.run(sql, *values).fetchone()
        return None if row is None else row[0]

    def pragma(self, name: str) -> int:
        return int(self.one(f"PRAGMA {name}"))

    def state(self, key: str) -> Any:
        return self.one(f"SELECT value FROM {STATE} WHERE key = ?", key)

    def set_state(self, key: str, value: Any) -> None:
        self.run(f"INSERT OR REPLACE INTO {STATE} VALUES (?, ?)", key, value)

    @contextlib.contextmanager
    def transaction(self, begin: str = "BEGIN IMMEDIATE") -> Iterator[None]:
        self.run(begin)
        try:
            yield
            self.connection.commit()  # fails if another process reads for long
        except BaseException:
            self.connection.rollback()
            raise

    def source(self, table: str) -> ChangeSource:
        return ChangeSource(self.name, "", table, "sqlite")

    @property
    def read_to(self) -> int:
        """The last id of the log that was read, by this connector or an earlier one."""
        return max(self.last_read_id, self.floor[0])

    def known_tables(self) -> dict[str, int]:
        """Return the newest schema of every captured table, by name."""
        rows = self.run(f"SELECT name, max(schema) FROM {SNAPSHOTS} GROUP BY name")
        return dict(rows.fetchall())

    def schema(self, number: int) -> TableSchema:
        table = self.schemas.get(number)
        if table is None:
            select = f"SELECT name, body FROM {SCHEMAS} WHERE id = ?"
            name, body = self.run(select, number).fetchone()
            table = self.schemas[number] = TableSchema.from_body(name, body)
        return table

    def new_schema(self, table: TableSchema) -> int:
        insert = f"INSERT INTO {SCHEMAS} (name, body) VALUES (?, ?)"
        schema = self.run(insert, table.name, table.body()).lastrowid or 0
        self.schemas[schema] = table
        return schema

    def note(self, schema: int, op: str, *, void: bool = False) -> None:
        """Log that a table's rows have to be read, or that the table was dropped."""
        snapshot = None
        if op == START:
            name = self.schema(schema).name
            self.run(f"DELETE FROM {SNAPSHOTS} WHERE name = ?", name)
            insert = f"INSERT INTO {SNAPSHOTS} (name, schema) VALUES (?, ?)"
            snapshot = self.run(insert, name, schema).lastrowid
        self.run(
            f"INSERT INTO {LOG} (schema, op, ts_ms, o_rowid, n_rowid) VALUES (?, ?, ?, ?, ?)",
            schema, op, now_ms(), snapshot, int(void),
        )  # fmt: skip

    def next_position(self) -> tuple[int, int]:
        """Return a position above all earlier ones, and below the log's next entry."""
        major = self.read_to
        above = self.floor[1] if major == self.floor[0] else 1
        self._minor = max(self._minor, above) + 1
        self.floor = (major, self._minor)
        return self.floor


@contextlib.contextmanager
def naming_damage(file: CapturedFile, table: TableSchema) -> Iterator[None]:
    """Raise `SourceError` with the table's name if its pages are damaged."""
    try:
        yield
    except sqlite3.OperationalError:
        raise
    except sqlite3.DatabaseError as error:
        raise SourceError(
            f"SQLite cannot read table {table.name!r} of {file.name}: {error}."
            " Fix it, or leave it out (exclude=[…])."
        ) from error
