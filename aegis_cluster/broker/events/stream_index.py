"""Finds the frames that hold a stream's events, with one SQLite file for all partitions of a shard.

The idea: the index only repeats what the log contains, so it may be lost. Rows and the progress of
each partition are written in one transaction, without a sync. After a crash, entries are compared
with the log when they are used, and the index is rebuilt if they do not match.

Only the shard's helper thread uses this index, because its calls block.
"""

from __future__ import annotations

import contextlib
import os
import sqlite3
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster import versions

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from aegis_cluster.ids import LogId

FORMAT: Final = versions.STREAM_INDEX.newest
CACHE_KIB: Final = 8 * 1024
"""The limit for the memory of the index, whatever its size."""
_TABLES: Final = """
CREATE TABLE spans (
    grp INTEGER, stream TEXT, first INTEGER, count INTEGER, frame INTEGER, offset INTEGER,
    PRIMARY KEY (grp, stream, first)
) WITHOUT ROWID;
CREATE TABLE progress (grp INTEGER PRIMARY KEY, frame INTEGER);
"""
_TROUBLE: Final = ("SQLITE_FULL", "SQLITE_IOERR", "SQLITE_CANTOPEN", "SQLITE_READONLY")
"""Errors that come from the disk, and not from the contents of the file."""


class Span(NamedTuple):
    """`count` versions of one stream from `first` on, in one frame from `offset` on."""

    stream: str
    first: int
    count: int  # type: ignore[assignment]  # hides tuple.count
    frame: int
    offset: int

    @property
    def last(self) -> int:
        return self.first + self.count - 1


class IndexDamaged(Exception):
    """The file is damaged, or it does not match the log."""


class IndexUnavailable(Exception):
    """The disk refuses an operation; it may work later."""


class StreamIndex:
    """The index of streams.

    path: the file; None keeps the index in memory, for tests and simulations.
    """

    def __init__(self, path: str | None) -> None:
        self._path = path
        self._connection: sqlite3.Connection | None = None

    def progress(self, log_id: LogId) -> int:
        """Return the last indexed frame of a partition, or 0."""
        with self._guarded() as connection:
            row = connection.execute("SELECT frame FROM progress WHERE grp = ?", (log_id,))
            stored = row.fetchone()
            return 0 if stored is None else int(stored[0])

    def add(self, log_id: LogId, spans: Iterable[Span], *, upto: int) -> None:
        """Add the spans of the frames up to `upto`, in one transaction."""
        rows = [(log_id, *span) for span in spans]
        with self._guarded() as connection, connection:
            connection.execute("BEGIN")
            connection.executemany("INSERT OR REPLACE INTO spans VALUES (?, ?, ?, ?, ?, ?)", rows)
            connection.execute("INSERT OR REPLACE INTO progress VALUES (?, ?)", (log_id, upto))

    def spans(
        self, log_id: LogId, stream: str, low: int, high: int, *, backwards: bool
    ) -> Iterator[Span]:
        """Yield the spans of versions low … high (inclusive), in this order or backwards."""
        order = "DESC" if backwards else "ASC"
        with self._guarded() as connection:
            rows = connection.execute(
                "SELECT stream, first, count, frame, offset FROM spans WHERE grp = :log AND"
                " stream = :stream AND first <= :high AND first >= ifnull((SELECT max(first)"
                " FROM spans WHERE grp = :log AND stream = :stream AND first <= :low), :low)"
                f" ORDER BY first {order}",
                {"log": log_id, "stream": stream, "low": low, "high": high},
            )
            for row in rows:
                yield Span(*row)

    def remove(self, log_id: LogId, removed: Sequence[tuple[str, int, int]]) -> None:
        """Delete the oldest spans of streams, each up to the one with this version and frame."""
        with self._guarded() as connection, connection:
            connection.execute("BEGIN")
            connection.executemany(
                "DELETE FROM spans WHERE grp = ? AND stream = ? AND first <= ? AND frame <= ?",
                [(log_id, *row) for row in removed],
            )

    def remove_before(self, log_id: LogId, frame: int) -> None:
        """Delete the spans in the frames below `frame`. This reads all spans of the partition."""
        with self._guarded() as connection:
            connection.execute("DELETE FROM spans WHERE grp = ? AND frame < ?", (log_id, frame))

    def forget(self, log_id: LogId) -> None:
        """Delete the entries of a partition."""
        with self._guarded() as connection, connection:
            connection.execute("BEGIN")
            connection.execute("DELETE FROM spans WHERE grp = ?", (log_id,))
            connection.execute("DELETE FROM progress WHERE grp = ?", (log_id,))

    def start_over(self) -> None:
        """Delete the index file. Raises `IndexUnavailable` if that fails."""
        self.close()
        for suffix in ("", "-wal", "-shm", "-journal") if self._path else ():
            try:
                os.unlink(f"{self._path}{suffix}")
            except FileNotFoundError:
                continue
            except OSError as error:
                raise IndexUnavailable(str(error)) from error

    def close(self) -> None:
        """Close the file. The next call opens it again."""
        connection, self._connection = self._connection, None
        if connection is not None:
            with contextlib.suppress(sqlite3.Error):
                connection.close()

    @contextlib.contextmanager
    def _guarded(self) -> Iterator[sqlite3.Connection]:
        """Turn SQLite's errors into `IndexDamaged` or `IndexUnavailable`."""
        try:
            if self._connection is None:
                self._connection = self._open()
            yield self._connection
        except OSError as error:
            raise IndexUnavailable(str(error)) from error
        except sqlite3.Error as error:
            name = getattr(error, "sqlite_errorname", None) or ""
            if name.startswith(_TROUBLE):
                raise IndexUnavailable(str(error)) from error
            raise IndexDamaged(str(error)) from error

    def _open(self) -> sqlite3.Connection:
        if self._path is not None:
            os.makedirs(os.path.dirname(self._path), exist_ok=True)
        # Only one thread uses it at a time, but another one may close it.
        connection = sqlite3.connect(
            self._path or ":memory:", check_same_thread=False, isolation_level=None
        )
        try:
            connection.execute("PRAGMA journal_mode = WAL")
            connection.execute("PRAGMA synchronous = OFF")
            connection.execute(f"PRAGMA cache_size = -{CACHE_KIB}")
            (version,) = connection.execute("PRAGMA user_version").fetchone()
            if version == 0:
                connection.executescript(f"BEGIN; {_TABLES} PRAGMA user_version = {FORMAT}; COMMIT")
            elif version != FORMAT:
                raise IndexDamaged(f"it has format {version}, and this program writes {FORMAT}")
        except BaseException:
            connection.close()
            raise
        return connection
