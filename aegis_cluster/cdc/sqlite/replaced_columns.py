"""Notices columns that were dropped and added again under their old names.

That resets their values without a trigger, and may leave the table's definition as it was. Added
columns come last, so it is enough to watch the last column that has had other values than its
default: while a row still has such a value from before a migration, nothing was lost.
"""

from __future__ import annotations

import sqlite3
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from aegis_cluster.cdc.names import quoted
from aegis_cluster.cdc.sqlite.file import naming_damage
from aegis_cluster.cdc.sqlite.schema import LOG, TableSchema, logged_key, row_order

if TYPE_CHECKING:
    from aegis_cluster.cdc.sqlite.file import CapturedFile

_STATE: Final = "columns"
_STATEMENTS_MIN: Final = 2
"""A drop and an addition each raise the schema version."""


class _Column(NamedTuple):
    position: int
    name: str
    default: Any


class _TableState(msgspec.Struct):
    """filled: the position of the last column that has had other values than its default; -1: none
    that can be dropped; None: the table has not been scanned yet."""

    declarations: list[str]
    filled: int | None = None


class _State(msgspec.Struct):
    """tables: by the ids of their schemas."""

    schema_version: int = 0
    tables: dict[int, _TableState] = {}


class ReplacedColumns:
    """Keeps what it needs for that in the file's state."""

    def __init__(self, file: CapturedFile) -> None:
        self._file = file
        self._state = _State()
        self._may_be_replaced = False

    def load(self) -> None:
        """Call it before the triggers are changed, in the same transaction."""
        self._state = msgspec.json.decode(self._file.state(_STATE) or "{}", type=_State)
        statements = self._file.pragma("schema_version") - self._state.schema_version
        self._may_be_replaced = not 0 <= statements < _STATEMENTS_MIN
        if self._may_be_replaced:
            self.note_log()

    def has_any(self, table: TableSchema, schema: int) -> bool:
        """Whether a table that has its old column names may have lost values."""
        known = self._state.tables.get(schema)
        if known is None or not self._may_be_replaced:
            return False
        if known.declarations != self._declarations(table):
            return True
        columns = self._droppable(table)
        watched = [each for each in columns if known.filled in (None, each.position)]
        if not watched:
            return False
        column = watched[0]
        key = ", ".join(row_order(table))
        written = (
            f"SELECT {', '.join(logged_key(table, LOG, 'n'))} FROM {LOG}"
            f" WHERE schema = {schema} AND op IN ('c', 'u') AND id > {self._file.read_to}"
        )
        is_kept = self._has_row(table, column, f"IS NOT ? AND ({key}) NOT IN ({written})")
        return not is_kept and self._has_row(table, column, "IS ?")

    def follow_tables(self) -> None:
        """Call it after the triggers were changed, in the same transaction."""
        tables = {}
        for schema in self._file.known_tables().values():
            declarations = self._declarations(self._file.schema(schema))
            tables[schema] = self._state.tables.get(schema) or _TableState(declarations)
            tables[schema].declarations = declarations
        self._state = _State(self._file.pragma("schema_version"), tables)
        self.save()

    def scan(self) -> None:
        """Find the column to watch in each new table. This may read all its rows, so it does not
        hold the write lock meanwhile."""
        if not (new := [n for n, table in self._state.tables.items() if table.filled is None]):
            return
        with self._file.transaction("BEGIN"):
            if self._file.pragma("schema_version") != self._state.schema_version:
                return
            for schema in new:
                table = self._file.schema(schema)
                columns = self._droppable(table)
                filled = (c.position for c in columns if self._has_row(table, c, "IS NOT ?"))
                self._state.tables[schema].filled = next(filled, -1)
        with self._file.transaction():
            self.save()

    def note_log(self) -> None:
        """Take the values in the log into account. Call `save` before the log is trimmed."""
        for (schema,) in self._file.run(f"SELECT DISTINCT schema FROM {LOG}").fetchall():
            known = self._state.tables.get(schema)
            if known is None or known.filled is None:
                continue
            for column in self._droppable(self._file.schema(schema)):
                if column.position > known.filled and self._file.one(
                    f"SELECT 1 FROM {LOG} WHERE schema = ? AND op IN ('c', 'u')"
                    f" AND n{column.position} IS NOT ? LIMIT 1", schema, column.default,
                ):  # fmt: skip
                    known.filled = column.position

    def save(self) -> None:
        if self._state.tables:
            self._file.set_state(_STATE, msgspec.json.encode(self._state).decode())

    def _has_row(self, table: TableSchema, column: _Column, condition: str) -> bool:
        where = f"{quoted(column.name)} COLLATE BINARY {condition}"
        select = f"SELECT 1 FROM {quoted(table.name)} WHERE {where} LIMIT 1"
        with naming_damage(self._file, table):
            return self._file.one(select, column.default) is not None

    def _declarations(self, table: TableSchema) -> list[str]:
        """SQLite has the expression of a generated column only in the table's statement."""
        rows = self._file.run(
            "SELECT printf('%s %s %s', c.type, dflt_value, iif(hidden, sql, ''))"
            " FROM sqlite_schema AS t, pragma_table_xinfo(t.name) AS c"
            " WHERE t.type = 'table' AND t.name = ?",
            table.name,
        )
        return [declaration for (declaration,) in rows]

    def _droppable(self, table: TableSchema) -> list[_Column]:
        """Return the stored columns that can be dropped and added in their place, from the last."""
        select = "SELECT name, dflt_value FROM pragma_table_xinfo(?) WHERE NOT hidden"
        defaults = dict(self._file.run(select, table.name).fetchall())
        columns = []
        for position, name in reversed([*enumerate(table.columns)]):
            if name in table.key:
                break
            if name in defaults:
                columns.append(_Column(position, name, self._value_of(defaults[name])))
        return columns

    def _value_of(self, default: str | None) -> Any:
        if default is None:
            return None
        try:
            return self._file.one(f"SELECT ({default}\n)")
        except sqlite3.OperationalError:  # SQLite takes a name for a text there
            return default.strip('"`[]')
