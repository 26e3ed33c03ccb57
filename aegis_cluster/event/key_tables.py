"""The table with the encryption keys of subjects, in a SQLite file or in PostgreSQL.

A destroyed key leaves a row without a secret, which distinguishes it from a key that is missing.
"""

from __future__ import annotations

import os
import sqlite3
import weakref
from typing import Any, Final, Protocol

from aegis_cluster.databases.address import Address
from aegis_cluster.databases.postgres import Postgres
from aegis_cluster.errors import SourceUnavailable
from aegis_cluster.host import owners

TABLE: Final = "aegis_subject_key"


class KeyTable(Protocol):
    """Runs statements, in which `{table}` and `?` stand for the table and the values."""

    name: str

    def execute(self, sql: str, *values: object) -> list[tuple[Any, ...]]:
        """Commit one statement that is safe to repeat, and return its rows."""

    def close(self) -> None: ...


def open_key_table(place: str | os.PathLike[str]) -> KeyTable:
    address = Address.of(place)
    if address is not None and address.is_postgres:
        return _PostgresKeys(address)
    return _SQLiteKeys(os.fspath(place))


class _SQLiteKeys:
    def __init__(self, path: str) -> None:
        self.name = path
        # Under root, a new file is given to the owner of its directory.
        with owners.creating(path):
            os.close(os.open(path, os.O_CREAT | os.O_RDWR, 0o600))
        self._db = sqlite3.connect(path, check_same_thread=False, isolation_level=None)
        weakref.finalize(self, self._db.close).atexit = False  # programs need not close their keys
        self._db.execute("PRAGMA secure_delete = ON")
        self._db.execute("PRAGMA synchronous = FULL")
        self._db.execute("PRAGMA fullfsync = ON")  # on macOS, past the drive's cache
        self.execute("CREATE TABLE IF NOT EXISTS {table} (subject TEXT PRIMARY KEY, secret BLOB)")

    def execute(self, sql: str, *values: object) -> list[tuple[Any, ...]]:
        return self._db.execute(sql.format(table="subject_key"), values).fetchall()

    def close(self) -> None:
        self._db.close()


class _PostgresKeys:
    """Connects at its first statement, and again in a forked process."""

    def __init__(self, address: Address) -> None:
        self._address = address
        self._databases: dict[int, Postgres] = {}
        """By process id. Closing an inherited connection would end the parent's session."""
        self._has_table = False
        self.name = f"PostgreSQL {self._database.name}"

    @property
    def _database(self) -> Postgres:
        if (pid := os.getpid()) not in self._databases:
            # A key that is lost in a crash would take its committed events with it.
            settings = {"synchronous_commit": "on"}
            self._databases[pid] = Postgres(self._address, "aegis subject keys", settings)
        return self._databases[pid]

    def execute(self, sql: str, *values: object) -> list[tuple[Any, ...]]:
        sql = sql.format(table=TABLE).replace("?", "%s")
        try:
            return self._execute(sql, values)
        except SourceUnavailable:  # the server may only have closed an idle connection
            return self._execute(sql, values)

    def _execute(self, sql: str, values: tuple[object, ...]) -> list[tuple[Any, ...]]:
        database = self._database
        with database.translating_errors(), database.transaction():
            if not self._has_table:
                self._create_table()
            cursor = database.execute(sql, values)
            rows: list[tuple[Any, ...]] = cursor.fetchall() if cursor.description else []
        self._has_table = True
        return rows

    def _create_table(self) -> None:
        """A user who may not create tables can use one that exists."""
        database = self._database
        if not database.execute("SELECT to_regclass(%s)", [TABLE]).fetchone()[0]:
            database.execute("SELECT pg_advisory_xact_lock(hashtext(%s))", [TABLE])
            columns = "subject text PRIMARY KEY, secret bytea"
            database.execute(f"CREATE TABLE IF NOT EXISTS {TABLE} ({columns})")

    def close(self) -> None:
        self._database.close()
