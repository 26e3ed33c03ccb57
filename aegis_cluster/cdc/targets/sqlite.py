"""Writes a mirror's changes to SQLite."""

from __future__ import annotations

import contextlib
import json
import math
import os
import sqlite3
from collections.abc import Iterator, Mapping, Sequence
from datetime import date, datetime, time
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from uuid import UUID

from aegis_cluster.cdc.names import quoted, without_case
from aegis_cluster.cdc.sqlite.schema import (
    ROWID_NAMES,
    describe,
    placeholders_for,
    unique_constraints,
)
from aegis_cluster.cdc.sqlite.table_rows import chunks_of, text_of
from aegis_cluster.cdc.targets.target import OFFSETS, PLACEHOLDER, Target
from aegis_cluster.cdc.values import JsonText
from aegis_cluster.databases.address import Address, HasAddress, sqlite_path
from aegis_cluster.databases.sqlite import SQLite
from aegis_cluster.errors import SourceError

if TYPE_CHECKING:
    from pathlib import Path

_STORED: Final = "temp.aegis_cdc_stored"
_CREATED: Final = "/* created by Aegis */ "
"""SQLite keeps this comment with the statement of a table."""
_INTEGERS: Final = range(-(2**63), 2**63)


class _TargetTable(NamedTuple):
    """A table of the target, with names as SQLite compares them."""

    columns: set[str]
    key: frozenset[str]


class _Column(NamedTuple):
    """A column.

    kind: its declared type, or empty.
    position_in_key: in the primary key, from 1; 0: it is not in the key.
    """

    name: str
    kind: str
    position_in_key: int


class SQLiteTarget(HasAddress, Target):
    """A SQLite database file, which is created if it does not exist.

    Tables and later columns are created on demand, without types, so they store each value
    unchanged. Exact numbers, times, lists and integers above 2**63 - 1, for which SQLite has no
    type, are stored as text.

    Its methods are for this package.
    """

    def __init__(self, path: str | Path) -> None:
        self._path = sqlite_path(path)
        self._address = Address(self._path, False)
        self._database = SQLite(self._address.place, timeout=10, check_same_thread=False)
        self._known: dict[str, _TargetTable] = {}
        self._declared: Mapping[str, str] = {}
        """The types of columns that are created. Only a stream processor's table sink has any."""

    @property
    def _connection(self) -> Any:
        return self._database.connection

    def open(self) -> None:
        """See `Target`."""
        self._known.clear()
        with self._database.translating_errors():
            self._database.open()
            # Or a value that a mask replaces would stay in the file's free space.
            self._connection.execute("PRAGMA secure_delete = ON")
            self._create_offsets()

    def open_to_read(self) -> None:
        """Open a file that exists, and create nothing in it."""
        with self._database.translating_errors():
            self._database.open()

    def _create_offsets(self) -> None:
        self._connection.execute(
            f"CREATE TABLE IF NOT EXISTS {OFFSETS} (feed TEXT, partition INTEGER,"
            " next INTEGER NOT NULL, PRIMARY KEY (feed, partition))"
        )

    def close(self) -> None:
        """See `Target`."""
        self._database.close()

    @contextlib.contextmanager
    def transaction(self, feed: str) -> Iterator[None]:
        """See `Target`. It excludes all other writers."""
        try:
            with self._database.translating_errors(), self._database.transaction():
                self._create_offsets()  # a restore may have removed it
                yield
        except BaseException:
            self._known.clear()
            raise

    def prepare(self, table: str, columns: Sequence[str], key: Sequence[str]) -> None:
        """See `Target`."""
        left_out = (name for name in key if name not in columns and name not in ROWID_NAMES)
        columns = [*columns, *left_out]
        alike = {without_case(column): column for column in columns}
        for column in columns:
            if alike[without_case(column)] != column:
                raise SourceError(
                    f"{table} has the columns {column} and {alike[without_case(column)]}, which are"
                    " equal to SQLite. Leave one out of the feed, or mirror only other tables."
                )
        # SQLite's rowid is part of the key if there is no other key, or if that one is NULL.
        key = [column for column in key if column in columns]
        names = frozenset(map(without_case, key))
        known = self._known.get(table)
        if known is None or known.key != names:
            known = self._known[table] = self._made(table, columns, key)
        for column in columns:
            if without_case(column) not in known.columns:
                self._connection.execute(f"ALTER TABLE {quoted(table)} ADD {self._column(column)}")
                known.columns.add(without_case(column))

    def _column(self, name: str) -> str:
        return f"{quoted(name)} {self._declared.get(name, '')}".rstrip()

    def _made(self, table: str, columns: Sequence[str], key: Sequence[str]) -> _TargetTable:
        """Create a table with this key. An existing one keeps its columns."""
        names = frozenset(map(without_case, key))
        there = self._columns(table)
        if not there:
            self._create(table, columns, key, _CREATED)
        elif names not in self.unique_keys(table):
            self._remake(table, columns, key)
        return _TargetTable({without_case(column.name) for column in self._columns(table)}, names)

    def key_of(self, table: str) -> list[str] | None:
        """See `Target`."""
        columns = sorted(self._columns(table), key=lambda column: column.position_in_key)
        return [column.name for column in columns if column.position_in_key] if columns else None

    def row(self, table: str, where: str, values: Sequence[Any]) -> dict[str, Any]:
        """See `Target`."""
        names = self.writable_columns(table)
        listed = ", ".join(map(quoted, names))
        rows = self.ask(f"SELECT {listed} FROM {quoted(table)} WHERE {where}", *values)
        return dict(zip(names, rows[0], strict=True)) if rows else {}

    def _columns(self, table: str) -> list[_Column]:
        rows = self._connection.execute(f"PRAGMA table_info({quoted(table)})")
        return [_Column(name, kind, in_key) for _, name, kind, _, _, in_key in rows]

    def unique_keys(self, table: str) -> list[frozenset[str]]:
        """Return the primary key, which may be empty, and other unique constraints."""
        primary = [column.name for column in self._columns(table) if column.position_in_key]
        others = [
            [name for name, _ in unique] for unique in unique_constraints(self._connection, table)
        ]
        return [frozenset(map(without_case, key)) for key in (primary, *others)]

    def _create(self, table: str, columns: Sequence[str], key: Sequence[str], mark: str) -> None:
        listed = [*map(self._column, columns)]
        if key:
            listed.append(f"PRIMARY KEY ({', '.join(map(quoted, key))})")
        self._connection.execute(f"CREATE TABLE {quoted(table)} ({mark}{', '.join(listed)})")

    def _statements_of(self, table: str) -> list[str]:
        """Return those that create a table, and then its indexes and triggers."""
        found = self._connection.execute(
            "SELECT sql FROM sqlite_master WHERE tbl_name = ? COLLATE NOCASE AND sql IS NOT NULL"
            " ORDER BY type <> 'table'",
            (table,),
        )
        return [sql for (sql,) in found]

    def change_key(self, table: str, columns: Sequence[str], key: Sequence[str]) -> None:
        """Create an empty table of its own again, with more columns and another key."""
        old = self.key_of(table) or []
        self.prepare(table, [*dict.fromkeys((*columns, *key))], old)
        create, *others = self._statements_of(table)
        before, after = (
            f"PRIMARY KEY ({', '.join(map(quoted, key_columns))})" for key_columns in (old, key)
        )
        self._known.pop(table, None)
        for sql in (f"DROP TABLE {quoted(table)}", create.replace(before, after), *others):
            self._connection.execute(sql)

    def drop_column(self, table: str, column: str) -> None:
        self._known.pop(table, None)
        self._connection.execute(f"ALTER TABLE {quoted(table)} DROP COLUMN {quoted(column)}")

    def writable_columns(self, table: str) -> list[str]:
        """See `Target`."""
        return [column.name for column in self._columns(table)]

    def untyped_columns(self, table: str) -> list[str]:
        """Return the columns that a mirror may have added to a table that it has created."""
        columns = self._columns(table) if self.has_created(table) else []
        return [column.name for column in columns if not column.kind]

    def drop_own_column(self, table: str, column: str) -> bool:
        """Drop one of `untyped_columns`. Returns False if it is none, or if an index, a view or a
        trigger needs it."""
        if column not in self.untyped_columns(table):
            return False
        try:
            self.drop_column(table, column)
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode != sqlite3.SQLITE_ERROR:
                raise
            return False
        return True

    def has_created(self, table: str) -> bool:
        """Whether a mirror or a sink has created a table. Releases up to 0.5 do not say so."""
        select = "SELECT sql FROM sqlite_schema WHERE type = 'table' AND name = ? COLLATE NOCASE"
        return any(_CREATED in sql for (sql,) in self._connection.execute(select, (table,)))

    def _remake(self, table: str, columns: Sequence[str], key: Sequence[str]) -> None:
        """Create a table again, since the source's table has another key and was emptied. A table
        with declared types was not created by a mirror, and is kept."""
        there = {without_case(column.name): column for column in self._columns(table)}
        has_rows = self._connection.execute(f"SELECT 1 FROM {quoted(table)} LIMIT 1").fetchone()
        if not has_rows and not any(column.kind for column in there.values()):
            _, *others = self._statements_of(table)
            new = (column for column in columns if without_case(column) not in there)
            mark = _CREATED if self.has_created(table) else ""
            self._connection.execute(f"DROP TABLE {quoted(table)}")
            self._create(table, [*(column.name for column in there.values()), *new], key, mark)
            for sql in others:
                self._connection.execute(sql)
        elif key:
            raise SourceError(
                f"The target's table {table} has no primary key on {', '.join(key)}; add a unique"
                " index on that, and start again."
            )

    @property
    def name(self) -> str:
        """See `Target`."""
        return str(self._path)

    def clone(self) -> SQLiteTarget:
        """See `Target`."""
        if not os.path.isfile(self._path):
            raise SourceError(f"There is no mirror at {self._path}.")
        return SQLiteTarget(self._path)

    def reading(self) -> contextlib.AbstractContextManager[object]:
        """See `Target`. Each query is a transaction of its own."""
        self._connection.text_factory = text_of
        return self._database.translating_errors()

    def present(self, table: str, columns: Sequence[str]) -> list[str]:
        """See `Target`."""
        names = {without_case(column.name) for column in self._columns(table)}
        return [name for name in columns if names and without_case(name) in {*names, *ROWID_NAMES}]

    def stored(self, table: str, rows: Sequence[Mapping[str, Any]]) -> list[Sequence[Any]]:
        """See `Target`. The rows pass through a table whose columns have the same affinities."""
        columns = ", ".join(f"{quoted(name)} AS c{number}" for number, name in enumerate(rows[0]))
        self.ask(f"CREATE TEMP TABLE {_STORED} AS SELECT {columns} FROM {quoted(table)} LIMIT 0")
        self.ask("BEGIN")
        try:
            for row in rows:
                bound, values = self.bound(table, row)
                self.execute(f"INSERT INTO {_STORED} VALUES ({', '.join(bound)})", values)
            return self.ask(f"SELECT * FROM {_STORED} ORDER BY rowid")
        finally:
            self._connection.rollback()
            self.ask(f"DROP TABLE {_STORED}")

    def pieces(
        self, table: str, columns: Sequence[str], rows_max: int
    ) -> Iterator[Sequence[Sequence[Any]] | None]:
        """See `Target`."""
        ((name,),) = self.ask(f"SELECT name FROM pragma_table_list({PLACEHOLDER})", table)
        described = describe(self._connection, name)
        indexes = {without_case(column): 1 + n for n, column in enumerate(described.columns)}
        wanted = [indexes.get(without_case(column), 0) for column in columns]  # 0: the rowid
        for rows in chunks_of(self._connection, described, rows_max):
            yield rows and [[row[index] for index in wanted] for row in rows]

    # Normalizes a name for comparisons.
    def spelled(self, name: str) -> str:
        """See `Target`."""
        return without_case(name)

    def empty(self, tables: Sequence[str]) -> None:
        """See `Target`."""
        for table in tables:
            if self._connection.execute(f"PRAGMA table_info({quoted(table)})").fetchone():
                self._connection.execute(f"DELETE FROM {quoted(table)}")

    # Returns the SQL placeholders and the parameters for a row.
    def bound(self, table: str, row: Mapping[str, Any]) -> tuple[list[str], list[Any]]:
        """See `Target`."""
        return placeholders_for([_for_sqlite(value) for value in row.values()], PLACEHOLDER)

    def ask(self, sql: str, *values: Any) -> list[Any]:
        """See `Target`."""
        return list(self._connection.execute(sql.replace(PLACEHOLDER, "?"), values))

    def execute(self, sql: str, values: Sequence[Any]) -> int:
        """See `Target`."""
        return int(self._connection.execute(sql.replace(PLACEHOLDER, "?"), values).rowcount)


def _for_sqlite(value: Any) -> Any:
    if isinstance(value, (Decimal, UUID)) or (type(value) is int and value not in _INTEGERS):
        return str(value)
    if isinstance(value, (datetime, date, time)):
        return value.isoformat()
    if isinstance(value, list):
        return json.dumps(_read(value), ensure_ascii=False, default=str)
    if isinstance(value, float) and math.isnan(value):
        return "NaN"  # SQLite would store NULL
    return value


def _read(value: Any) -> Any:
    """Parse the documents in a list."""
    if isinstance(value, list):
        return [_read(item) for item in value]
    return json.loads(value) if isinstance(value, JsonText) else value
