"""The databases that table sinks write to: a mirror's targets, which also alter their tables."""

from __future__ import annotations

import json
import logging
import os
from abc import abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final
from uuid import uuid4

from aegis_cluster.cdc.names import quoted
from aegis_cluster.cdc.targets.postgres import PostgresTarget
from aegis_cluster.cdc.targets.sqlite import SQLiteTarget
from aegis_cluster.cdc.targets.target import OFFSETS, PLACEHOLDER, Target
from aegis_cluster.databases.address import SEARCH_PATH, Address
from aegis_cluster.errors import SourceError
from aegis_cluster.stream.sinks import sql_types
from aegis_cluster.stream.stores.state import key_bytes
from aegis_cluster.stream.tables.column_types import Field, widest_type

if TYPE_CHECKING:
    from aegis_cluster.stream.sinks.table_sink import TableSink

Row = dict[str, Any]

LOG = logging.getLogger(__name__)
KEY_BYTES_MAX: Final = 2_000
"""A B-tree of PostgreSQL takes about 2,700 bytes for a key."""
_HASHED: Final = "An Aegis TableSink finds rows by the key "
"""Begins the comment of each hash index that takes the place of a table's unique constraint."""
_HASH_INDEXES: Final = f"""
SELECT indexrelid::regclass::text, description
FROM pg_index JOIN pg_description ON objoid = indexrelid AND classoid = 'pg_class'::regclass
    WHERE indrelid = to_regclass({PLACEHOLDER}) AND starts_with(description, {PLACEHOLDER})
"""
_FIRST_CONSTRAINT: Final = f"""
SELECT conname, ARRAY(SELECT attname::text FROM pg_attribute
        WHERE attrelid = conrelid AND attnum = ANY (conkey))
FROM pg_constraint WHERE conrelid = to_regclass({PLACEHOLDER}) AND contype IN ('u', 'p')
    ORDER BY oid LIMIT 1
"""


class SinkTarget(Target):
    """A target whose tables a sink can alter. The defaults suit a database without types."""

    defers_constraints = False
    """Whether `SET CONSTRAINTS` can move a check from the commit to the row that fails it."""

    @abstractmethod
    def open_to_read(self) -> None:
        """Connect, and create nothing."""

    def exists(self) -> bool:
        """Whether there is a database to open. Raises `SourceError` if none can be created."""
        return True

    # ---- rows

    def has_rows(self, table: str) -> bool:
        exists = self.key_of(table) is not None
        return exists and bool(self.ask(f"SELECT 1 FROM {self.named(table)} LIMIT 1"))

    def has_row(self, table: str, key: Mapping[str, Any]) -> bool:
        known = {name: value for name, value in key.items() if value is not None}
        placeholders, values = self.bound(table, known)
        equal = (f"{quoted(name)} = {it}" for name, it in zip(known, placeholders, strict=True))
        nulls = (f"{quoted(name)} IS NULL" for name in key if name not in known)
        where = " AND ".join([*equal, *nulls])
        return bool(self.ask(f"SELECT 1 FROM {self.named(table)} WHERE {where}", *values))

    # ---- columns

    def fit_table(
        self,
        sink: TableSink,
        rows: list[Row],
        key: Sequence[str],
        expected: Mapping[str, Field],
        more: Sequence[str] = (),
    ) -> Callable[[Row], Row]:
        """Create or alter a table for these rows. Returns a function that converts a row for it.

        expected: the captured columns that its own come from.
        more: columns that no row may have.
        """
        names = [*dict.fromkeys(name for row in (*rows, more, sink.columns) for name in row)]
        documents = {name for name, field in expected.items() if widest_type(field) == "jsonb"}
        types = self._fit_types(sink, rows, names, key, expected)
        self.prepare(sink.table, names, key)
        return lambda row: {
            name: sql_types.converted(name, value, types.get(name, ""), name in documents)
            for name, value in row.items()
        }

    @abstractmethod
    def _fit_types(
        self,
        sink: TableSink,
        rows: list[Row],
        names: Sequence[str],
        key: Sequence[str],
        expected: Mapping[str, Field],
    ) -> Mapping[str, str]:
        """Choose the types of the columns. Returns those to which values have to be converted."""

    def narrow_types(self, sink: TableSink, fields: Mapping[str, Field]) -> None:
        """Give the columns of a view their types. One whose type has changed is text while it has
        old and new values."""

    def require_columns(self, table: str, names: Sequence[str]) -> None:
        """Raise `SourceError` if a table lacks columns that a sink may not add."""

    def unfit_column(self, table: str, row: Mapping[str, Any]) -> str | None:
        """Return the column whose type rejects a row's value, if there is one."""
        return None

    def marked_columns(self, table: str) -> list[str]:
        """Return the columns that the database knows a sink to have added."""
        return []

    @abstractmethod
    def drop_column(self, table: str, column: str) -> None: ...

    # ---- keys

    @abstractmethod
    def is_managed(self, table: str) -> bool:
        """Whether a sink has created a table, and so may change its key and drop its columns."""

    @abstractmethod
    def unique_keys(self, table: str) -> list[frozenset[str]]: ...

    def managed_key(self, table: str) -> list[str]:
        """Return the key that a sink has given its table."""
        return self.key_of(table) or []

    @abstractmethod
    def replace_key(self, sink: TableSink, fields: Mapping[str, Field]) -> None:
        """Give an empty table the key of its sink."""

    def hashed_key(self, table: str) -> list[str] | None:
        """Return the key of a table that has hash indexes in the place of a unique constraint."""
        return None

    def hash_key_if_long(self, sink: TableSink, keys: Iterable[Any]) -> bool:
        """Replace a table's unique constraint with hash indexes if one of these keys is too long
        for it. Returns whether it did. The table's only writer then keeps its keys unique."""
        return False


class PostgresSinkTarget(PostgresTarget, SinkTarget):
    """See `SinkTarget`."""

    defers_constraints = True

    def _fit_types(
        self,
        sink: TableSink,
        rows: list[Row],
        names: Sequence[str],
        key: Sequence[str],
        expected: Mapping[str, Field],
    ) -> Mapping[str, str]:
        sql_types.PostgresTable(self, sink, rows).fit(names, key, expected)
        return self.types_of(sink.table)

    def narrow_types(self, sink: TableSink, fields: Mapping[str, Field]) -> None:
        types = self.types_of(sink.table)
        for column, field in fields.items():
            kind = field.column.type if field.is_exact else widest_type(field)
            if types.get(column) == "text" and kind not in ("", "text"):
                sql_types.PostgresTable(self, sink, []).narrow(column, kind)

    def require_columns(self, table: str, names: Sequence[str]) -> None:
        if not self.is_managed(table):
            self.prepare(table, names, ())

    def marked_columns(self, table: str) -> list[str]:
        return sql_types.marked_columns(self, table)

    def drop_column(self, table: str, column: str) -> None:
        sql_types.alter(self, table, f"DROP {quoted(column)}")
        self.types_of(table, is_fresh=True)

    def is_managed(self, table: str) -> bool:
        return sql_types.is_own(self, table)

    def managed_key(self, table: str) -> list[str]:
        constraints = self.ask(_FIRST_CONSTRAINT, self.named(table))
        return self.hashed_key(table) or next((names for _, names in constraints), [])

    def replace_key(self, sink: TableSink, fields: Mapping[str, Field]) -> None:
        self.fit_table(sink, [], (), fields, more=[*fields])  # the key may have new columns
        self._drop_key(sink.table)
        sql_types.alter(self, sink.table, f"ADD UNIQUE ({', '.join(map(quoted, sink.key))})")
        self.types_of(sink.table, is_fresh=True)

    def hashed_key(self, table: str) -> list[str] | None:
        for _, comment in self.ask(_HASH_INDEXES, self.named(table), _HASHED):
            return [*json.loads(comment.removeprefix(_HASHED))]
        return None

    def hash_key_if_long(self, sink: TableSink, keys: Iterable[Any]) -> bool:
        table = sink.table
        is_long = any(len(key_bytes(key)) > KEY_BYTES_MAX for key in keys)
        if not (is_long and self.is_managed(table)):
            return False
        name = self.named(table)
        self._drop_key(table)
        schema = name.removesuffix(quoted(table))
        comment = _HASHED + json.dumps([*sink.key])
        for column in sink.key:
            index = f"aegis_key_{uuid4().hex}"
            self.execute(f"CREATE INDEX {index} ON {name} USING hash ({quoted(column)})", ())
            self.execute(f"COMMENT ON INDEX {schema}{index} IS {PLACEHOLDER}", [comment])
        self.types_of(table, is_fresh=True)
        LOG.info("Table %s has a long key, so it gets hash indexes for its unique one.", table)
        return True

    def _drop_key(self, table: str) -> None:
        if indexes := self.ask(_HASH_INDEXES, self.named(table), _HASHED):
            self.execute(f"DROP INDEX {', '.join(name for name, _ in indexes)}", ())
            return
        for name, _ in self.ask(_FIRST_CONSTRAINT, self.named(table)):
            sql_types.alter(self, table, f"DROP CONSTRAINT {quoted(name)}")


class SQLiteSinkTarget(SQLiteTarget, SinkTarget):
    """See `SinkTarget`."""

    def exists(self) -> bool:
        path = self._address.place
        if not os.path.isdir(directory := os.path.dirname(path) or "."):
            raise SourceError(
                f"SQLite is unable to open it: there is no directory {directory}; create it."
            )
        return os.path.exists(path)

    def offsets(self, feed: str) -> dict[tuple[str, int], int]:
        # A file that was only opened to read may lack the table.
        return {} if self.key_of(OFFSETS) is None else super().offsets(feed)

    def _fit_types(
        self,
        sink: TableSink,
        rows: list[Row],
        names: Sequence[str],
        key: Sequence[str],
        expected: Mapping[str, Field],
    ) -> Mapping[str, str]:
        self._declared = sink.columns
        return {}

    def is_managed(self, table: str) -> bool:
        # Release 0.5 has left no mark in SQLite, and has declared no types.
        kinds = self.ask(f"SELECT type FROM pragma_table_info({PLACEHOLDER})", table)
        return self.has_created(table) or {*kinds} == {("",)}

    def replace_key(self, sink: TableSink, fields: Mapping[str, Field]) -> None:
        self.change_key(sink.table, [*fields], sink.key)


def target_of(address: Address) -> PostgresSinkTarget | SQLiteSinkTarget:
    if address.is_postgres:
        schema = address.schema or SEARCH_PATH
        return PostgresSinkTarget(address.place, schema=schema, triggers=True)
    return SQLiteSinkTarget(address.place)
