"""Reads the rows of SQLite tables in chunks, each at the end of the log.

Each chunk has a mark with its range of keys, which the change feed stores with the rows, so that a
snapshot resumes after a crash.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import msgpack

from aegis_cluster.cdc.envelope import SNAPSHOT_OP, RowChange, RowImage
from aegis_cluster.cdc.progress import SnapshotProgress
from aegis_cluster.cdc.source import (
    CHUNK_ROWS_MAX,
    SourceBatch,
)
from aegis_cluster.cdc.sqlite.file import NEW_ENTRIES_SQL, CapturedFile, naming_damage
from aegis_cluster.cdc.sqlite.schema import (
    SNAPSHOTS,
    TableSchema,
)
from aegis_cluster.cdc.sqlite.table_rows import (
    estimate,
    image_of,
    order_of,
    rows_between,
)
from aegis_cluster.client.message import now_ms
from aegis_cluster.limits import FEED_MARK_BYTES_MAX

if TYPE_CHECKING:
    from aegis_cluster.cdc.source import PartitionResumeState


@dataclass(slots=True)
class _SnapshotChunk:
    """Rows of a table after the key `after`, up to the key `end`; None: as many as fit."""

    snapshot: int
    number: int
    after: list[Any] | None
    end: list[Any] | None = None

    def mark(self) -> bytes:
        values = [self.snapshot, self.number, self.after, self.end]
        data: bytes = msgpack.packb(values, unicode_errors="surrogateescape")
        return data


@dataclass(frozen=True, slots=True)
class ConfirmToken:
    """Confirms a batch: the log up to an id, and snapshots up to a number. The last token of merged
    batches confirms all of them."""

    upto: int
    snapshots_done: int = 0


def _marks_in(points: Sequence[PartitionResumeState]) -> dict[int, list[Any]]:
    return {
        partition: msgpack.unpackb(point.mark, unicode_errors="surrogateescape")
        for partition, point in enumerate(points)
        if point.mark
    }


def without_keys(batch: SourceBatch, tables: Collection[str]) -> SourceBatch:
    """Return a batch whose mark has no key of these tables, which are then read from their
    beginning after a crash."""
    if batch.mark is None or not batch.changes or batch.changes[-1].source.table not in tables:
        return batch
    snapshot, number, *_ = msgpack.unpackb(batch.mark, unicode_errors="surrogateescape")
    # With a position, it also replaces the mark of a partition that gets no row.
    position = batch.changes[-1].position
    return replace(batch, mark=_SnapshotChunk(snapshot, number, None).mark(), position=position)


class Snapshots:
    """The snapshots that the log of one file has requested."""

    def __init__(self, file: CapturedFile, rows_max: int) -> None:
        self._file = file
        self._rows_max = rows_max
        self.signal_tables: Collection[str] = ()
        self._done = 0
        """Snapshots up to this number are complete, since they are made in order."""
        self.pending: list[tuple[int, TableSchema]] = []
        """Snapshots that are still to be made, with their tables."""
        self._rows_of_snapshot = 0
        self._rows_done = 0
        self._rows_estimate: int | None = None
        self._chunk: _SnapshotChunk | None = None
        """The last chunk that was returned."""
        self._lacking: frozenset[int] = frozenset()
        """Partitions that lack the last chunk."""

    def number_after(self, points: Sequence[PartitionResumeState]) -> None:
        """Give new snapshots higher numbers than those in the feed's marks. In a restored file, or
        after a removal, one would otherwise continue behind the last chunk of another."""
        numbers = [mark[0] for mark in _marks_in(points).values() if type(mark[0]) is int]
        last = self._file.one("SELECT seq FROM sqlite_sequence WHERE name = ?", SNAPSHOTS)
        if max(numbers, default=0) > (last or 0):
            self._file.run("DELETE FROM sqlite_sequence WHERE name = ?", SNAPSHOTS)
            self._file.run("INSERT INTO sqlite_sequence VALUES (?, ?)", SNAPSHOTS, max(numbers))

    def resume(self, points: Sequence[PartitionResumeState]) -> None:
        """Find the unfinished snapshots in the file, and the last chunk in the feed's marks."""
        rows = self._file.run(
            f"SELECT id, schema FROM {SNAPSHOTS} WHERE NOT done AND started ORDER BY id"
        )
        self.pending = [(number, self._file.schema(schema)) for number, schema in rows.fetchall()]
        marks = _marks_in(points)
        if not marks:
            return
        newest = max(marks.values(), key=lambda values: values[:2])
        if not self._is_open(newest[0]):
            return  # that snapshot is complete, or belongs to another file
        self._chunk = _SnapshotChunk(*newest)
        self._lacking = frozenset(
            partition for partition in range(len(points)) if marks.get(partition) != newest
        )

    def begin(self, snapshot: int | None, table: TableSchema) -> None:
        """Begin a snapshot that the log requests."""
        if snapshot is None or any(number == snapshot for number, _ in self.pending):
            return
        if self._is_open(snapshot):
            self.pending.append((snapshot, table))

    def _is_open(self, snapshot: int) -> bool:
        """Whether a snapshot is incomplete, and not replaced by a newer one of its table."""
        select = f"SELECT 1 FROM {SNAPSHOTS} WHERE id = ? AND NOT done"
        return self._file.one(select, snapshot) is not None

    def next_chunk(self) -> SourceBatch | None:
        """Return the next rows of the table that is being read."""
        snapshot, table = self.pending[0]
        last = self._chunk
        is_signal = table.name in self.signal_tables and not self._lacking
        again = False
        only = None
        if last is not None and last.snapshot == snapshot:
            again = bool(self._lacking)
            only = self._lacking or None
            chunk = last if again else _SnapshotChunk(snapshot, last.number + 1, last.end)
        else:
            chunk = _SnapshotChunk(snapshot, 0, None)
        with self._file.transaction("BEGIN"):
            if self._is_behind():
                return SourceBatch()
            if not self._is_open(snapshot):  # the table was altered or dropped
                self.pending.pop(0)
                return SourceBatch()
            with naming_damage(self._file, table):
                end = chunk.end if again else None
                most = 1 if is_signal else min(self._rows_max, CHUNK_ROWS_MAX)
                selected, more = rows_between(self._file.connection, table, chunk.after, end, most)
        more = more and not is_signal
        rows = [image_of(table, columns, number) for number, *columns in selected]
        self._lacking = frozenset()
        if rows and not again:
            chunk.end = order_of(table, selected[-1])
        done = None if more or again else snapshot
        if done is not None:
            self.pending.pop(0)
            self._done = done
        if rows:
            self._chunk = chunk
        changes = [self._read_change(table, row) for row in rows]
        if changes:
            changes[-1] = replace(changes[-1], is_last=True)
        if self._rows_of_snapshot != snapshot:
            self._rows_of_snapshot = snapshot
            self._rows_done = 0
            self._rows_estimate = estimate(self._file.connection, table)
        self._rows_done += len(rows)
        mark = chunk.mark()
        # Without a mark, the table is read from its beginning after a crash.
        fits = bool(rows) and len(mark) <= FEED_MARK_BYTES_MAX
        return SourceBatch(
            changes,
            mark if fits else None,
            only,
            self.token(),
            more=again or bool(self.pending) or more,
        )

    def _is_behind(self) -> bool:
        """Whether tables or rows have changed since the end of the log was read."""
        is_changed = (
            self._file.one(f"{NEW_ENTRIES_SQL} LIMIT 1", self._file.last_read_id) is not None
        )
        return is_changed or self._file.pragma("schema_version") != self._file.schema_version

    def _read_change(self, table: TableSchema, row: RowImage) -> RowChange:
        """Return the change for a row of a snapshot."""
        source = self._file.source(table.name)
        return RowChange(
            source, SNAPSHOT_OP, self._file.next_position(), now_ms(), row.key, None, row.values
        )

    def progress(self) -> SnapshotProgress | None:
        """See `Source.progress`. Another thread calls this."""
        pending = list(self.pending)
        if not pending:
            return None
        number, table = pending[0]
        begun = self._rows_of_snapshot == number
        done, estimate = (self._rows_done, self._rows_estimate) if begun else (0, None)
        return SnapshotProgress(table.name, done, estimate, len(pending) - 1)

    def token(self) -> ConfirmToken:
        return ConfirmToken(self._file.last_read_id, self._done)
