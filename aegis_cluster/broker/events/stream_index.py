"""Finds the frames that hold a stream's events, with one SQLite file for all partitions of a shard.

The idea: the index only repeats what the log contains, so it may be lost. Rows and the progress of
each partition are written in one transaction, without a sync. After a crash, entries are compared
with the log when they are used, and the index is rebuilt if they do not match.

Only the shard's helper thread uses this index, because its calls block.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster import versions
from aegis_cluster.broker.index_file import IndexFile

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from aegis_cluster.ids import LogId

FORMAT: Final = versions.STREAM_INDEX.newest
CACHE_KIB: Final = 8 * 1024
"""The limit for the memory of the index, whatever its size."""
_PRAGMAS: Final = f"""
PRAGMA journal_mode = WAL; PRAGMA synchronous = OFF; PRAGMA cache_size = -{CACHE_KIB};
"""
_TABLES: Final = """
CREATE TABLE spans (
    grp INTEGER, stream TEXT, first INTEGER, count INTEGER, frame INTEGER, offset INTEGER,
    PRIMARY KEY (grp, stream, first)
) WITHOUT ROWID;
CREATE TABLE progress (grp INTEGER PRIMARY KEY, frame INTEGER);
"""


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


class StreamIndex:
    """The index of streams.

    path: the file; None keeps the index in memory, for tests and simulations.
    """

    def __init__(self, path: str | None) -> None:
        self.file = IndexFile(path, pragmas=_PRAGMAS, tables=_TABLES, version=FORMAT)

    def progress(self, log_id: LogId) -> int:
        """Return the last indexed frame of a partition, or 0."""
        with self.file.opened() as connection:
            row = connection.execute("SELECT frame FROM progress WHERE grp = ?", (log_id,))
            stored = row.fetchone()
            return 0 if stored is None else int(stored[0])

    def add(self, log_id: LogId, spans: Iterable[Span], *, upto: int) -> None:
        """Add the spans of the frames up to `upto`, in one transaction."""
        rows = [(log_id, *span) for span in spans]
        with self.file.opened() as connection, connection:
            connection.execute("BEGIN")
            connection.executemany("INSERT OR REPLACE INTO spans VALUES (?, ?, ?, ?, ?, ?)", rows)
            connection.execute("INSERT OR REPLACE INTO progress VALUES (?, ?)", (log_id, upto))

    def spans(
        self, log_id: LogId, stream: str, low: int, high: int, *, backwards: bool
    ) -> Iterator[Span]:
        """Yield the spans of versions low … high (inclusive), in this order or backwards."""
        order = "DESC" if backwards else "ASC"
        with self.file.opened() as connection:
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
        with self.file.opened() as connection, connection:
            connection.execute("BEGIN")
            connection.executemany(
                "DELETE FROM spans WHERE grp = ? AND stream = ? AND first <= ? AND frame <= ?",
                [(log_id, *row) for row in removed],
            )

    def remove_before(self, log_id: LogId, frame: int) -> None:
        """Delete the spans in the frames below `frame`. This reads all spans of the partition."""
        with self.file.opened() as connection:
            connection.execute("DELETE FROM spans WHERE grp = ? AND frame < ?", (log_id, frame))

    def forget(self, log_id: LogId) -> None:
        """Delete the entries of a partition."""
        with self.file.opened() as connection, connection:
            connection.execute("BEGIN")
            connection.execute("DELETE FROM spans WHERE grp = ?", (log_id,))
            connection.execute("DELETE FROM progress WHERE grp = ?", (log_id,))
