"""The database of one run on a PostgreSQL server, as its usual driver reads it."""

from __future__ import annotations

import json
import re
from contextlib import closing
from datetime import date, datetime, time
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Final
from uuid import UUID

from aegis_cluster.cdc import PostgresSource
from chaos.cdc.generated.capture import FEED
from chaos.cdc.generated.postgres.schema import DATABASE, PUBLICATION, quoted
from chaos.cdc.generated.statements import MARKS, Column, Contents, Refused, Table

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from aegis_cluster.testing.postgres_server import PostgresServer

SETTINGS: Final = {
    "logical_decoding_work_mem": "64kB", "max_prepared_transactions": "2", "autovacuum": "off",
    "shared_buffers": "16MB", "deadlock_timeout": "100ms", "jit": "off",
}  # fmt: skip
"""Transactions of some size are sent before they end."""
_SESSION: Final = "-c timezone=UTC -c lock_timeout=20s"
_OUR_FAULT: Final = re.compile("cannot (update|delete from) table|deadlock detected|lock timeout")
"""`SET UNLOGGED` fails too, as `aegis cdc check` says."""
_FOR_SUPERUSERS: Final = frozenset({"publications", "unpublished", "settings"})
_TABLES: Final = f"""
SELECT c.oid, n.nspname, c.relname, c.relkind = 'r', c.relpersistence = 'u'
    OR c.relreplident = 'f' AND EXISTS (
        SELECT FROM pg_attribute WHERE attrelid = c.oid AND attgenerated = 'v' AND NOT attisdropped)
    OR c.relreplident <> 'f'
    AND NOT EXISTS (
        SELECT FROM pg_index i WHERE i.indrelid = c.oid AND i.indimmediate AND CASE c.relreplident
            WHEN 'd' THEN i.indisprimary WHEN 'i' THEN i.indisreplident END
        AND NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = c.oid AND attnum = ANY (i.indkey)
            AND (attgenerated <> '' OR EXISTS (SELECT FROM pg_publication_rel
                WHERE prrelid = c.oid AND attnum <> ALL (prattrs)))))
FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
WHERE c.oid >= 16384 AND c.relkind IN ('r', 'p') AND c.relpersistence <> 't'
    AND c.relname <> '{MARKS}' ORDER BY 2, 3
"""
"""Each table, whether it has rows of its own, and whether the server cannot publish its changes."""
_COLUMNS: Final = """
SELECT attrelid, attname, t.typname, attgenerated <> '' FROM pg_attribute JOIN pg_type t
ON t.oid = atttypid WHERE attrelid >= 16384 AND attnum > 0 AND NOT attisdropped ORDER BY attnum
"""
_READERS: Final[dict[str, Callable[[str], Any]]] = {
    **dict.fromkeys(("int2", "int4", "int8", "positive"), int),
    "float4": float, "float8": float, "numeric": Decimal, "bool": "t".__eq__, "uuid": UUID,
    "json": json.loads, "jsonb": json.loads, "bytea": lambda text: bytes.fromhex(text[2:]),
    "date": date.fromisoformat, "time": time.fromisoformat, "timestamp": datetime.fromisoformat,
    "timestamptz": datetime.fromisoformat,
}  # fmt: skip
"""Makes the values that docs/reference/cdc.md promises from the server's texts."""


class Postgres:
    """See `Database`. The connector has a user with the rights that the manual lists, unless the
    run has an administrator's publications or settings."""

    def __init__(self, server: PostgresServer, features: Collection[str]) -> None:
        import psycopg2

        self._server, self._error = server, psycopg2.Error
        self._administer(f"CREATE DATABASE {DATABASE} STRATEGY file_copy")
        self._dsn = server.dsn.replace("/postgres?", f"/{DATABASE}?")
        self._reading, self._writing = (
            psycopg2.connect(self._dsn, options=_SESSION, application_name="story")
            for _ in range(2)
        )
        self._reading.autocommit = self._writing.autocommit = True
        if _FOR_SUPERUSERS.isdisjoint(features):
            self._ask(
                "DROP ROLE IF EXISTS cdc, app; CREATE ROLE app;"
                " CREATE ROLE cdc LOGIN REPLICATION IN ROLE app;"
                f" GRANT CREATE ON DATABASE {DATABASE} TO app; GRANT CREATE ON SCHEMA public TO app"
            )
            self.execute("SET ROLE app")
            self._dsn = self._dsn.replace("postgres@", "cdc@")

    def _administer(self, statement: str) -> None:
        with closing(self._server.connect()) as connection, connection.cursor() as cursor:
            cursor.execute(statement)

    def _ask(self, statement: str) -> list[Any]:
        with self._reading.cursor() as cursor:
            cursor.execute(statement)
            return list(cursor.fetchall()) if cursor.description else []

    def execute(self, statement: str) -> None:
        try:
            with self._writing.cursor() as cursor:
                cursor.execute(statement)
        except self._error as error:
            reason = str(error).partition("\n")[0]
            raise Refused(reason, is_our_fault=bool(_OUR_FAULT.search(str(error)))) from error

    def blocked(self) -> list[str]:
        blocked = []
        for table in filter(lambda table: table.name, self.tables()):
            try:
                self._ask(f"DELETE FROM ONLY {table.sql} WHERE false")
            except self._error:
                blocked.append(table.name)
        return blocked

    def mark(self, number: int) -> None:
        self._ask(f"INSERT INTO public.{MARKS} VALUES ({number})")

    def tables(self) -> list[Table]:
        return [table for table, _ in self._tables()]

    def _tables(self) -> list[tuple[Table, bool]]:
        columns: dict[int, list[Column]] = {}
        for oid, *column in self._ask(_COLUMNS):
            columns.setdefault(oid, []).append(Column(*column))
        tables = []
        for oid, schema, name, has_rows, is_unfit in self._ask(_TABLES):
            sql = f"{quoted(schema)}.{quoted(name)}"
            table = Table(sql, f"{schema}.{name}" if has_rows else "", columns.get(oid, []))
            tables.append((table, is_unfit))
        return tables

    def contents(self) -> dict[str, Contents]:
        return {
            table.name: self._contents(table, is_unfit)
            for table, is_unfit in self._tables()
            if table.name
        }

    def _contents(self, table: Table, is_unfit: bool) -> Contents:
        """The rows and columns that the publication lets through; other columns are NULL."""
        everything = [column.name for column in table.writable], None
        listed, condition = self._published().get(table.name, everything)
        columns = [c for c in table.columns if c.name in listed or not c.is_computed]
        selected = ", ".join(_selected(c) if c.name in listed else "NULL" for c in columns)
        query = f"SELECT {selected} FROM ONLY {table.sql} WHERE {condition or 'true'}"
        rows = [
            {column.name: _value(column, text) for column, text in zip(columns, row, strict=True)}
            for row in self._ask(query)
        ]
        return Contents([column.name for column in columns], rows, may_be_skipped=is_unfit)

    def _published(self) -> dict[str, tuple[list[str], str | None]]:
        rows = self._ask(
            "SELECT schemaname, tablename, attnames, rowfilter FROM pg_publication_tables"
        )
        return {f"{schema}.{table}": (names, where) for schema, table, names, where in rows}

    def source(self, on_lost_slot: str) -> PostgresSource:
        return PostgresSource(self._dsn, name=FEED, on_lost_slot=on_lost_slot)

    def disconnect_others(self) -> None:
        self._ask(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
            f" WHERE datname = '{DATABASE}' AND application_name <> 'story'"
        )

    def repair(self) -> None:
        self._ask(f"DROP PUBLICATION IF EXISTS {PUBLICATION}")

    def close(self) -> None:
        self._writing.close()
        self._reading.close()
        self._administer(
            "SELECT pg_terminate_backend(active_pid, 20000) FROM pg_replication_slots"
            " WHERE active_pid IS NOT NULL"
        )
        self._administer(f"DROP DATABASE {DATABASE} (FORCE)")


def _selected(column: Column) -> str:
    """Arrays are left to the driver; other values come as the server's text."""
    name = quoted(column.name)
    if column.type.startswith("_"):
        return name
    return f"CASE WHEN {name}::text IS NOT NULL THEN format('%s', {name}) END"


def _value(column: Column, text: Any) -> Any:
    if text is None or column.type not in _READERS:
        return text
    try:
        return _READERS[column.type](text)
    except ValueError:  # a time that Python does not have
        return text
