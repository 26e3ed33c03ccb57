"""Maps event streams to frames, in one SQLite file for all partitions of a shard.

The idea: the index only repeats what the log contains, so it may be lost. Rows and the progress of
each partition are written in one transaction, which a crash may undo. Entries are compared
with the log when they are used, and the index is rebuilt if they do not match.

Only the shard's helper thread uses this index, because its calls block.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster import versions
from aegis_cluster.broker.index_file import IndexFile
from aegis_cluster.limits import STREAM_NAME_CHARS_MAX
from aegis_cluster.wire.event_frames import SYSTEM_PREFIX

if TYPE_CHECKING:
    from aegis_cluster.ids import LogId

FORMAT: Final = versions.STREAM_INDEX.newest
CACHE_KIB: Final = 8 * 1024
"""The limit for the memory of the index, whatever its size."""
_PRAGMAS: Final = f"""
PRAGMA synchronous = NORMAL; PRAGMA cache_size = -{CACHE_KIB};
CREATE TABLE IF NOT EXISTS chains (grp INTEGER PRIMARY KEY, frame INTEGER, chain BLOB);
"""
"""A read by prefix cannot notice a missing stream. So SQLite syncs at its checkpoints, and `chains`
records which history of a log was indexed: a chain is the log's running hash at a frame. Files of
earlier releases lack that table."""
FRAMES_AT_ONCE = 10_000
# The column `grp` is the id of the partition's log (its Raft group).
_NAMES: Final = "grp = :log AND stream >= :low AND stream < :high"
_TABLES: Final = """
CREATE TABLE spans (
    grp INTEGER, stream TEXT, first INTEGER, count INTEGER, frame INTEGER, offset INTEGER,
    PRIMARY KEY (grp, stream, first)
) WITHOUT ROWID;
CREATE TABLE progress (grp INTEGER PRIMARY KEY, frame INTEGER);
"""


class VersionSpan(NamedTuple):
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

    def chain(self, log_id: LogId, frame: int) -> bytes | None:
        """Return the chain of the last indexed frame, if it is known."""
        with self.file.opened() as connection:
            sql = "SELECT chain FROM chains WHERE grp = ? AND frame = ?"
            stored = connection.execute(sql, (log_id, frame)).fetchone()
            return None if stored is None else bytes(stored[0])

    def add(self, log_id: LogId, spans: Iterable[VersionSpan], *, upto: int, chain: bytes) -> None:
        """Add the spans of the frames up to `upto`, in one transaction."""
        rows = [(log_id, *span) for span in spans]
        with self.file.opened() as connection, connection:
            connection.execute("BEGIN")
            connection.executemany("INSERT OR REPLACE INTO spans VALUES (?, ?, ?, ?, ?, ?)", rows)
            connection.execute("INSERT OR REPLACE INTO progress VALUES (?, ?)", (log_id, upto))
            connection.execute("REPLACE INTO chains VALUES (?, ?, ?)", (log_id, upto, chain))

    def names(self, log_id: LogId, prefix: str, after: str, limit: int) -> list[str]:
        """Return the next names of users' streams, with one search for each."""
        names: list[str] = []
        low = max(prefix, after + "\0")
        high = _above(prefix)
        sql = f"SELECT stream FROM spans WHERE {_NAMES} ORDER BY stream LIMIT 1"
        with self.file.opened() as connection:
            while len(names) < limit:
                row = connection.execute(sql, {"log": log_id, "low": low, "high": high}).fetchone()
                if row is None:
                    break
                if row[0].startswith(SYSTEM_PREFIX):
                    low = _above(SYSTEM_PREFIX)
                else:
                    names.append(row[0])
                    low = row[0] + "\0"
        return names

    def frames(
        self, log_id: LogId, prefix: str, is_name: bool, start: int, end: int
    ) -> tuple[int, list[int]]:
        """Return an offset up to `end`, and the frames with these streams from `start` to there.
        It is `start` if the streams have so many spans that reading the log costs less."""
        high = prefix + "\0" if is_name else _above(prefix)
        most = (end - start) // 4
        asked = {"log": log_id, "low": prefix, "high": high, "start": start, "end": end}
        with self.file.opened() as connection:
            sql = f"SELECT 1 FROM spans WHERE {_NAMES} LIMIT 1 OFFSET {most}"
            if connection.execute(sql, asked).fetchone():
                return start, []
            rows = connection.execute(
                f"SELECT frame, min(offset) FROM spans WHERE {_NAMES} AND offset + count > :start"
                f" AND offset < :end GROUP BY frame ORDER BY frame LIMIT {FRAMES_AT_ONCE + 1}",
                asked,
            ).fetchall()
        if len(rows) > FRAMES_AT_ONCE:
            end = rows.pop()[1]
        return end, [row[0] for row in rows]

    def spans(
        self, log_id: LogId, stream: str, low: int, high: int, *, backwards: bool
    ) -> Iterator[VersionSpan]:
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
                yield VersionSpan(*row)

    def remove(self, log_id: LogId, removed: Sequence[tuple[str, int, int]]) -> None:
        """Delete the oldest spans of streams, each up to the one with this version and frame."""
        with self.file.opened() as connection, connection:
            connection.execute("BEGIN")
            connection.executemany(
                "DELETE FROM spans WHERE grp = ? AND stream = ? AND first <= ? AND frame <= ?",
                [(log_id, *row) for row in removed],
            )
        self.file.shrink(at_once=True)

    def remove_before(self, log_id: LogId, frame: int) -> None:
        """Delete the spans in the frames below `frame`. This reads all spans of the partition."""
        with self.file.opened() as connection:
            connection.execute("DELETE FROM spans WHERE grp = ? AND frame < ?", (log_id, frame))
        self.file.shrink(at_once=True)

    def forget(self, log_id: LogId) -> None:
        """Delete the entries of a partition."""
        with self.file.opened() as connection, connection:
            connection.execute("BEGIN")
            connection.execute("DELETE FROM spans WHERE grp = ?", (log_id,))
            connection.execute("DELETE FROM chains WHERE grp = ?", (log_id,))
            connection.execute("DELETE FROM progress WHERE grp = ?", (log_id,))
        self.file.shrink(at_once=True)


def _above(prefix: str) -> str:
    """Return a text above all names with this prefix, and below all later ones."""
    return prefix + "\U0010ffff" * (STREAM_NAME_CHARS_MAX + 2)
