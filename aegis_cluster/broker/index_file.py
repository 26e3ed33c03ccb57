"""A SQLite file that only repeats what logs contain, so that it can be built again.

Only the shard's helper thread uses one, because its calls block.
"""

from __future__ import annotations

import contextlib
import os
import sqlite3
from collections.abc import Iterator
from typing import Final

from aegis_cluster.host import owners
from aegis_cluster.limits import MIB

_DISK_ERRORS: Final = ("SQLITE_FULL", "SQLITE_IOERR", "SQLITE_CANTOPEN", "SQLITE_READONLY")
"""Errors that come from the disk, and not from the contents of the file."""
_OPENED_BY: Final[dict[str, int]] = {}
"""The process of each open file. After a fork, that is the parent."""
_PRAGMAS: Final = f"""
PRAGMA auto_vacuum = INCREMENTAL; PRAGMA secure_delete = FAST;
PRAGMA journal_mode = WAL; PRAGMA journal_size_limit = {MIB};
"""
"""With these, a deletion does not write the pages that it frees, so it needs hardly any space."""
SHRINK_PAGES: Final = 64
CHECKPOINT_PAGES: Final = 512
"""Only a checkpoint shortens the file, and SQLite counts written pages, not freed ones."""


class IndexDamaged(Exception):
    """The file is damaged, or it does not match the log."""


class IndexUnavailable(Exception):
    """The disk refuses an operation; it may work later."""


class _InMemory(sqlite3.Connection):
    """It holds no file, so a shard that is dropped need not close it."""

    def __del__(self) -> None:
        self.close()


class IndexFile:
    """A SQLite file that can be rebuilt.

    path: None keeps it in memory, for tests and simulations.
    pragmas: run at each opening.
    tables: creates those of an empty file, which then has this version.
    """

    def __init__(self, path: str | None, *, pragmas: str, tables: str, version: int) -> None:
        self._path = path
        self._pragmas = pragmas
        self._tables = tables
        self._version = version
        self._connection: sqlite3.Connection | None = None
        self._freed_pages = 0

    @contextlib.contextmanager
    def opened(self) -> Iterator[sqlite3.Connection]:
        """Turn SQLite's errors into `IndexDamaged` or `IndexUnavailable`."""
        try:
            if self._connection is None:
                self._connection = self._open()
            yield self._connection
        except OSError as error:
            raise IndexUnavailable(str(error)) from error
        except sqlite3.Error as error:
            name = getattr(error, "sqlite_errorname", None) or ""
            if name.startswith(_DISK_ERRORS):
                self._empty_wal()  # it keeps the space that a failed transaction has taken
                raise IndexUnavailable(str(error)) from error
            raise IndexDamaged(str(error)) from error

    def shrink(self, *, at_once: bool) -> None:
        """Give free pages back to the disk, in transactions that need little space themselves.

        at_once: shorten the file now, however little was freed.
        """
        with self.opened() as db:
            (free,) = db.execute("PRAGMA freelist_count").fetchone()
            for _ in range(free // SHRINK_PAGES):
                db.executescript(f"PRAGMA incremental_vacuum({SHRINK_PAGES})")
                self._freed_pages += SHRINK_PAGES
        if at_once or self._freed_pages >= CHECKPOINT_PAGES:
            self._freed_pages = 0
            self._empty_wal()

    def _empty_wal(self) -> None:
        if self._connection is not None:
            with contextlib.suppress(sqlite3.Error):
                self._connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()

    def delete(self) -> None:
        """Delete the file. Raises `IndexUnavailable` if that fails."""
        self.close()
        if self._path:
            for suffix in ("", "-wal", "-shm", "-journal"):
                try:
                    os.unlink(f"{self._path}{suffix}")
                except FileNotFoundError:
                    continue
                except OSError as error:
                    raise IndexUnavailable(str(error)) from error

    def close(self) -> None:
        """Close the file. The next call opens it again."""
        connection = self._connection
        self._connection = None
        if connection is not None:
            with contextlib.suppress(sqlite3.Error):
                connection.close()
            _OPENED_BY.pop(self._path or "", None)

    def _open(self) -> sqlite3.Connection:
        if self._path is not None:
            if _OPENED_BY.get(self._path, os.getpid()) != os.getpid():
                self.delete()  # SQLite would go on with the parent's outdated view of this file
            _OPENED_BY[self._path] = os.getpid()
            owners.make_folders(os.path.dirname(self._path))
        # Only one thread uses it at a time, but another one may close it.
        connection = sqlite3.connect(
            self._path or ":memory:",
            check_same_thread=False,
            isolation_level=None,
            factory=sqlite3.Connection if self._path else _InMemory,
        )
        if self._path is not None:
            # A chown if this runs as root; SQLite gives its other files the same owner.
            owners.give(self._path)
        try:
            connection.executescript(_PRAGMAS + self._pragmas)
            (version,) = connection.execute("PRAGMA user_version").fetchone()
            if version == 0:
                create = f"BEGIN; {self._tables} PRAGMA user_version = {self._version}; COMMIT"
                connection.executescript(create)
            elif version != self._version:
                raise IndexDamaged(
                    f"it has format {version}, and this release writes {self._version}"
                )
        except BaseException:
            connection.close()
            raise
        return connection
