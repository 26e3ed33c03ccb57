"""Connections to SQLite files."""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from aegis_cluster.databases.errors import wrap_error
from aegis_cluster.errors import SourceUnavailable
from aegis_cluster.host import owners


class SQLite:
    """One connection to a target's file.

    options: those of `sqlite3.connect`.
    """

    def __init__(self, path: str, **options: Any) -> None:
        self.name = path
        self._options = options
        self.connection: Any = None
        self._file: int | None = None

    def open(self) -> Any:
        self.close()
        with owners.creating(self.name):
            self.connection = sqlite3.connect(self.name, isolation_level=None, **self._options)
        self.connection.execute("PRAGMA fullfsync = ON")  # on macOS, past the drive's cache
        self._file = self._file_there()
        return self.connection

    def close(self) -> None:
        connection = self.connection
        self.connection = None
        if connection is not None:
            connection.close()

    def check_file(self) -> None:
        """Raise `SourceUnavailable` if a restore has put another file in this one's place."""
        if self._file is not None and self._file_there() != self._file:
            with suppress(sqlite3.Error):  # or the other file would get this one's log
                self.connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
            self.close()
            raise SourceUnavailable(f"SQLite {self.name} was replaced; it is opened again.")

    def _file_there(self) -> int | None:
        try:
            return os.stat(self.name).st_ino
        except OSError:
            return None

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Commit at the block's end. It excludes all other writers."""
        self.check_file()
        run = getattr(self.connection, "transact", self.connection.execute)
        run("BEGIN IMMEDIATE")
        try:
            yield
            run("COMMIT")
        except BaseException:
            # SQLite ends it by itself if the disk is full.
            if self.connection is not None and self.connection.in_transaction:
                run("ROLLBACK")
            raise

    @contextmanager
    def translating_errors(self) -> Iterator[None]:
        """Raise the driver's errors as `SourceError` and `SourceUnavailable`."""
        try:
            yield
        except (sqlite3.Error, ValueError, OverflowError) as error:
            raise wrap_error(error, f"SQLite {self.name}") from error
