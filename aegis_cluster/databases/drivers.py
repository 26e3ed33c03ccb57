"""Connections and transactions with any driver of PEP 249, for SQL that a program has written."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, nullcontext, suppress
from functools import partial
from time import monotonic
from typing import Any, Final

from aegis_cluster.client.user_functions import call_sync, keep_result
from aegis_cluster.databases import postgres, watch
from aegis_cluster.databases.address import Address, DatabaseLocation
from aegis_cluster.databases.errors import is_unavailable
from aegis_cluster.databases.values import converted, for_psycopg2, for_sqlite
from aegis_cluster.host import owners, system

_POSTGRES_NAME: Final = "SELECT system_identifier, current_database() FROM pg_control_system()"
_NAMES: Final = {
    "psycopg": _POSTGRES_NAME, "psycopg2": _POSTGRES_NAME, "pg8000": _POSTGRES_NAME,
    "sqlite3": "SELECT file FROM pragma_database_list WHERE name = 'main'",
    **dict.fromkeys(("pymysql", "MySQLdb", "mysql", "mariadb"), "SELECT DATABASE()"),
}  # fmt: skip
"""The query for a database's identity, by driver."""


class Connector:
    """Opens one connection at a time, by a program's function or for an address. Its transactions
    are real ones, also in autocommit mode."""

    def __init__(self, given: Callable[[], Any] | DatabaseLocation) -> None:
        self._connect: Any = partial(call_sync, keep_result, given) if callable(given) else None
        self._settings = dict(postgres.IDLE_LIMIT)
        if (address := Address.of(given)) is not None and address.is_postgres:
            database = postgres.Postgres(address, "aegis sink", {})
            self._connect = database.connect
            self._settings = database.settings
        elif address is not None:
            self._connect = partial(_connect_to_file, address.place)
        self._watch = watch.ConnectionWatchdog(self._connect)
        self.is_postgres = self._by_sql = False
        self.is_file = False
        """Whether the last connection was to SQLite."""
        self.connection: Any = None

    @contextmanager
    def connected(self) -> Iterator[None]:
        """A program's function may have no timeout. Other drivers' connections may be bound to the
        thread that has opened them."""
        connect_with_timeout = partial(watch.call_with_timeout, watch.QUIET_S, self._connect)
        with closing(
            connect_with_timeout() if self.is_postgres else self._connect()
        ) as self.connection:
            self._drivers = {
                base.__module__.partition(".")[0] for base in type(self.connection).__mro__
            }
            version = getattr(getattr(self.connection, "info", None), "server_version", 0)
            self.is_postgres = bool(self._drivers & {"psycopg", "psycopg2"}) and version >= 100_000
            self.is_file = "sqlite3" in self._drivers
            self._watch.since = monotonic()
            if "pymysql" in self._drivers and (handle := getattr(self.connection, "_sock", None)):
                system.probe_connection(handle, postgres.TIMEOUTS["tcp_user_timeout"])
            with self._watch.over(self.connection) if self.is_postgres else nullcontext():
                yield

    def identity(self) -> str:
        """Return what a database has in common with its standbys and restored copies, and with no
        other; empty if that cannot be asked."""
        for driver in self._drivers & _NAMES.keys():
            try:
                self.begin()
                return "/".join(map(str, self.execute(_NAMES[driver])[0]))
            except Exception as error:
                if is_unavailable(error):
                    raise
            finally:
                with suppress(Exception):
                    self.rollback()
        return ""

    def adapted(self, rows: list[Any]) -> list[Any]:
        """Return rows with the forms of their values that the driver can write."""
        if not self._drivers & {"sqlite3", "psycopg2"}:
            return rows
        return [converted(row, for_sqlite if self.is_file else for_psycopg2) for row in rows]

    def execute(self, sql: str) -> list[tuple[Any, ...]]:
        """Run a statement without placeholders, which differ by driver, and return its rows."""
        cursor = self.connection.cursor()
        cursor.execute(sql)
        rows = cursor.fetchall() if cursor.description else []
        return [tuple(row.values() if hasattr(row, "values") else row) for row in rows]

    def begin(self) -> None:
        connection = self.connection
        mode = getattr(connection, "get_autocommit", lambda: getattr(connection, "autocommit", 0))
        self._by_sql = not connection.in_transaction if self.is_file else mode() is True
        self._watch.since = monotonic()
        self._watch.pid = 0
        if self._by_sql:
            self.execute("BEGIN")
        if self.is_postgres:
            self._watch.began(
                self.execute(postgres.set_local_sql(self._settings))[0][0], connection
            )

    def commit(self) -> None:
        if self._by_sql:
            self.execute("COMMIT")
        else:
            self.connection.commit()

    def rollback(self) -> None:
        if self._by_sql and getattr(self.connection, "in_transaction", True):
            self.execute("ROLLBACK")
        else:
            self.connection.rollback()


def _connect_to_file(path: str) -> sqlite3.Connection:
    with owners.creating(path):
        return sqlite3.connect(path)
