"""Notices commits to a SQLite file, cheaply enough for an event loop to ask."""

from __future__ import annotations

import sqlite3
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path


class CommitWatcher:
    """A connection that only reads `PRAGMA data_version`, and never waits for a lock.

    Asking the source's thread instead would take three times the CPU time of an idle connector.
    """

    def __init__(self, path: Path) -> None:
        self._uri = f"{path.absolute().as_uri()}?mode=rw"  # never creates the file
        self._connection: sqlite3.Connection | None = None
        self._version: int | None = None

    def may_have_changed(self) -> bool:
        """Whether a transaction may have committed since the last call."""
        previous = self._version
        try:
            if self._connection is None:
                self._connection = sqlite3.connect(
                    self._uri, uri=True, timeout=0, check_same_thread=False
                )
            self._version = int(self._connection.execute("PRAGMA data_version").fetchone()[0])
        except sqlite3.Error:  # the source's own read waits for the lock, or reports the error
            return True
        return self._version != previous

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
        self._connection = None
        self._version = None
