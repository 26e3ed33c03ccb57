"""Reads the rows of tables between the transactions of the binary log's stream.

A *snapshot* sends all rows of a table, and its chunks are in the feed's marks. A *pass* reads a
*stale* table, whose rows have changed without the log, and sends only what differs from the rows
that were sent (`sent_rows`). After a start these are unknown, so a first pass only learns them. A
table that is stale before that is emptied and gets a snapshot.

Such changes come from cascading foreign keys, whose tables are the schema's `children`. Its
`doubted` tables had another key in the log than in the catalog.
"""

from __future__ import annotations

import tempfile
from collections.abc import Collection, Generator, Iterable, Sequence
from dataclasses import dataclass, field
from typing import IO, TYPE_CHECKING, Any, Final

from aegis_cluster.cdc.envelope import SNAPSHOT_OP, RowChange, encode_row_key
from aegis_cluster.cdc.mysql.progress import ALL_TABLES, SentChunk
from aegis_cluster.cdc.mysql.sent_rows import SentRows, packed, unpacked
from aegis_cluster.cdc.progress import SnapshotProgress
from aegis_cluster.cdc.source import CHUNK_BYTES, CHUNK_ROWS_MAX
from aegis_cluster.host import system

if TYPE_CHECKING:
    from aegis_cluster.cdc.mysql.output import Output
    from aegis_cluster.cdc.mysql.progress import CaptureProgress, LogPosition
    from aegis_cluster.cdc.mysql.schema import Schema
    from aegis_cluster.cdc.mysql.system_catalog import TableDefinition
    from aegis_cluster.cdc.mysql.tables import TableReader

ROWS_AT_FIRST: Final = 200
QUEUED_MAX: Final = 50
"""The most tables that wait for snapshots. If there are more, all tables are read."""
REST_S: Final = 1.0
REST_FACTOR: Final = 2.0
"""After a stale table was read, it rests for so many times as long, and at least `REST_S`."""


@dataclass(slots=True)
class _Pass:
    """A pass over a table.

    after: the last key that it has read, in SQL.
    """

    name: str
    sent: SentRows
    after: list[str] | None = None


@dataclass(slots=True)
class _PendingChunk:
    """Rows that wait until the stream reaches their position (place) in the binary log.

    only: the partitions that get the rows; None: all.
    changed: keys that the stream changed meanwhile, whose rows are left out; None: the place is
        exact, so there are none.
    file: has the rows of a table without a key.
    of_pass: None: they belong to a snapshot.
    """

    name: str
    table: TableDefinition
    position: LogPosition
    rows: list[dict[str, Any]] = field(default_factory=list)
    chunk: SentChunk | None = None
    is_last: bool = True
    only: frozenset[int] | None = None
    changed: set[bytes | None] | None = None
    file: IO[bytes] | None = None
    of_pass: _Pass | None = None


@dataclass(slots=True)
class LogEnd:
    """Where the log ended when a checkpoint was requested.

    stale: the tables that were stale at `passed_at`, when the stream had got there; None: it has
        not.
    """

    position: LogPosition
    stale: set[str] | None = None
    passed_at: float = 0.0


class Snapshots:
    """Decides which rows are read next, and sends them."""

    def __init__(self, reader: TableReader, schema: Schema, output: Output, rows_max: int) -> None:
        self._reader = reader
        self._schema = schema
        self._output = output
        self._rows_max = rows_max
        self.lacking: frozenset[int] = frozenset()
        """The partitions that lack the last chunk."""
        self.signal_tables: Collection[str] = ()
        self.work: Generator[None] | None = None
        """Work in steps, between which the stream must stand still."""
        self._pending: _PendingChunk | None = None
        self._pass: _Pass | None = None
        self._stale: set[str] = set()
        self._sent: dict[str, SentRows] = {}
        self._empty: set[str] = set()
        """Tables without a key of which the feed is known to have no row."""
        self._began: dict[str, float] = {}
        self.scan_times: dict[str, float] = {}
        """When the last complete reading of each stale table began."""
        self._rests_until: dict[str, float] = {}
        self._rows_next = min(ROWS_AT_FIRST, rows_max)
        self._done = 0

    @property
    def stop(self) -> LogPosition | None:
        """The place in the log of the rows that wait."""
        return None if self._pending is None else self._pending.position

    @property
    def _unfinished(self) -> list[str]:
        """The stale tables, the one that is being read first."""
        current = self._pass
        first = [current.name] if current is not None and current.sent.is_complete else []
        return [*dict.fromkeys([*first, *sorted(self._stale | self._schema.pending.stale)])]

    def complete(self, progress: CaptureProgress) -> None:
        """Add to the progress for a mark what only this object knows."""
        stale = sorted({*self._unfinished, *self._schema.doubted, *self._schema.pending.rebuilt})
        progress.notes.stale = stale if len(stale) <= QUEUED_MAX else [ALL_TABLES]
        chunk = progress.chunk
        if self.lacking and chunk is not None:  # the mark goes to those partitions, too
            progress.chunk = None if chunk.before is None else chunk._replace(end=chunk.before)

    @property
    def waiting(self) -> list[str]:
        """The tables that are to be read again."""
        asked = self._output.progress.asked
        needs = self._schema.pending
        return [*asked, *self._unfinished, *needs.rebuilt, *needs.read, *self._schema.doubted]

    def progress(self) -> SnapshotProgress | None:
        """See `Source.progress`. Another thread calls this."""
        progress = self._output.progress
        tables = self._schema.captured
        waiting = self.waiting
        # The last table that the initial snapshot has finished; None once it is complete.
        reached = progress.reading
        if reached is not None:
            waiting[:0] = sorted(name for name in tables if name > reached)
        if not waiting:
            return None
        table = tables.get(waiting[0])
        estimate = None if table is None else max(table.rows, self._done)
        return SnapshotProgress(waiting[0], self._done, estimate, len(waiting) - 1)

    def has_read(self, end: LogEnd) -> bool:
        """Whether no snapshot is due, and the tables that were stale when the stream passed the
        end of the log were read since. They may be stale again: cascades need not ever cease."""
        progress = self._output.progress
        needs = self._schema.pending
        if end.stale is None:
            end.stale = {*self._unfinished}
            end.passed_at = system.monotonic()
        end.stale.intersection_update(self._unfinished)
        is_due = progress.asked or needs.read or needs.rebuilt or self._schema.doubted
        if is_due or progress.reading is not None or self.work is not None:
            return False
        return all(self.scan_times.get(name, 0.0) >= end.passed_at for name in end.stale)

    # ---- what the feed has

    def forget_rows(self) -> None:
        """Note that the feed gets rows from elsewhere, so that those it has must be learnt anew."""
        for name in [*self._sent]:
            self._forget(name)

    def begin_empty(self, names: Iterable[str]) -> None:
        """Note that the feed has no rows of these tables."""
        for name in names:
            self._forget(name)
            table = self._schema.captured.get(name)
            if table is not None and not table.key:
                self._empty.add(name)
            elif name in self._schema.children:
                self._sent[name] = SentRows(is_complete=True)

    def _forget(self, name: str) -> None:
        self._cancel_pass(name)
        if name in self._sent:
            self._sent.pop(name).close()

    def note(self, changes: Sequence[RowChange]) -> None:
        """Note changes that go to the feed."""
        pending = self._pending
        children = self._schema.children
        if not (children or self._sent or self._empty or pending):
            return
        for change in changes:
            name = change.source.full_name
            if change.op == "t":
                self.begin_empty([name])
                continue
            self._empty.discard(name)
            if pending is not None and pending.changed is not None and name == pending.name:
                pending.changed.add(change.record_key)
            if change.key and (sent := self._sent.get(name)) is not None:
                if change.after is None:
                    sent.remove(change.key)
                else:
                    sent.put(change.key, change.after)

    def _send(self, changes: list[RowChange], chunk_of: _PendingChunk | None = None) -> None:
        if changes:
            changes[-1] = changes[-1].as_last()
            self.note(changes)
            if chunk_of is None:
                self._output.send(changes)
            else:
                self._output.send_chunk(changes, chunk_of.only)

    def truncate(self, names: Iterable[str]) -> None:
        """Remove the feed's earlier rows of these tables."""
        for name in names:
            self._send([self._output.change(self._schema.scope.source(name), "t")])

    # ---- what is to be read

    def take_needs(self) -> bool:
        """Take over what the schema has found. Returns whether a mark has to record it."""
        needs = self._schema.pending
        progress = self._output.progress
        self._stale |= needs.stale
        needs.stale.clear()
        for name in self._sent.keys() - self._schema.children:
            if name not in self._unfinished:
                self._forget(name)
        rebuilt = [*dict.fromkeys(needs.rebuilt)]
        for name in (*needs.reordered, *rebuilt):
            self._cancel_pass(name)
            if progress.chunk is not None and progress.chunk.table == name:
                progress.chunk = None
            if self._pending is not None and self._pending.name == name:
                self.drop_pending()
        asked = [name for name in (*rebuilt, *needs.read) if name in self._schema.captured]
        for name in asked:
            if name not in progress.asked[1:]:
                progress.asked.append(name)
        if len(progress.asked) > QUEUED_MAX:
            progress.reading = ""
            progress.chunk = None
            progress.asked = []
            self.drop_pending()
        if rebuilt:
            self._output.mark()  # the next connector may not come to the same conclusion
            self.truncate(rebuilt)
        needs.read = []
        needs.rebuilt = []
        needs.reordered = []
        return bool(asked or rebuilt)

    def _cancel_pass(self, name: str) -> None:
        if self._pass is not None and self._pass.name == name:
            if self._pass.sent.is_complete:
                self._stale.add(name)
            self._pass = None

    def drop_pending(self) -> None:
        """Give up the rows that wait; they are read again."""
        pending = self._pending
        self._pending = None
        if pending is not None and pending.file is not None:
            pending.file.close()

    def close(self) -> None:
        """Give up all work, and delete the files."""
        if self.work is not None:
            self.work.close()
        self.drop_pending()
        self.forget_rows()
        self.work = None
        self.lacking = frozenset()
        self._stale.clear()

    def turn(self) -> str | None:
        """Return the table whose snapshot is next, or None."""
        progress = self._output.progress
        if progress.reading is not None:
            reached = progress.reading
            name = min((name for name in self._schema.captured if name > reached), default=None)
            if name is not None:
                return name
            progress.reading = None
            progress.chunk = None
            self._output.mark()
        return progress.asked[0] if progress.asked else None

    def step(self) -> None:
        """Send the rows that wait if the stream has reached their place, or read the next ones."""
        if self._pending is not None:
            if self._output.stream.at >= self._pending.position:
                self._arrive(self._pending)
            return
        name = self.turn()
        if self._output.batches:
            return
        if name is not None:
            self._read_snapshot(name)
            return
        self._choose_pass()
        if self._pass is not None:
            table = self._schema.captured.get(self._pass.name)
            if table is None or not table.key:
                self._forget(self._pass.name)
            elif pending := self._read(self._pass.name, table, self._pass.after):
                self._pending = pending
                pending.of_pass = self._pass

    def _choose_pass(self) -> None:
        """Begin to read a stale table that has rested, or else to learn the rows of a child."""
        if self._pass is not None and self._pass.sent.is_complete:
            return
        tables = self._schema.captured
        now = system.monotonic()
        self._stale &= tables.keys()
        rested = [name for name in sorted(self._stale) if self._rests_until.get(name, 0) <= now]
        if rested:
            name = min(rested, key=lambda name: self._rests_until.get(name, 0))
            self._stale.remove(name)
            sent = self._sent.get(name)
            self._began[name] = now
            if sent is not None and sent.is_complete:
                sent.begin_pass()
                self._pass = _Pass(name, sent)
            else:
                needs = self._schema.pending  # a table without a key is emptied once it is read
                (needs.rebuilt if tables[name].key else needs.read).append(name)
                self.take_needs()
                self._output.mark()
        elif self._pass is None:
            for name in sorted(self._schema.children - self._stale):
                if tables[name].key and not (name in self._sent and self._sent[name].is_complete):
                    self._forget(name)
                    self._sent[name] = SentRows(is_complete=False)
                    self._pass = _Pass(name, self._sent[name])
                    return

    # ---- reading

    def _read_snapshot(self, name: str) -> None:
        table = self._schema.captured.get(name)
        chunk = self._output.progress.chunk
        if table is None:
            self._finish(name)
        elif not table.key:
            self.work = self._read_whole(name, table)
        elif name in self.signal_tables and name not in self._schema.children:
            # The rows of a child are compared to find cascades, so it has to be read whole.
            self._rows_next = 1
            if pending := self._read(name, table, None):
                pending.is_last = True
                self._pending = pending
        elif chunk is None or (chunk.table, chunk.key) != (name, list(table.key)):
            self._pending = self._read(name, table, None)
        elif self.lacking:
            self._pending = self._read(name, table, chunk.before, chunk.end)
        else:
            self._pending = self._read(name, table, chunk.end)

    def _read(
        self,
        name: str,
        table: TableDefinition,
        after: list[str] | None,
        upto: list[str] | None = None,
    ) -> _PendingChunk | None:
        """Read the next rows after a key.

        upto: the last key of a chunk that is read once more.
        """
        rows = []
        end = after
        size = 0
        stream = self._output.stream
        limit = self._rows_next if upto is None else None
        with self._reader.reading_chunk(table, str(stream.gtids)) as (known, ending):
            if known is not None and known < stream.at:
                return None  # the snapshot does not see a transaction that the stream had
            for row, key in self._reader.rows(
                table, after=after, upto=upto, limit=limit, ending=ending
            ):
                rows.append(row)
                end = key
                size += sum(len(v) if isinstance(v, (str, bytes)) else 8 for v in row.values())
                if upto is None and size > CHUNK_BYTES:
                    break
            position = known or self._reader.end()
        is_last = upto is None and size <= CHUNK_BYTES and len(rows) < self._rows_next
        if rows:
            fit = CHUNK_BYTES * len(rows) // (size + 1)
            self._rows_next = max(1, min(self._rows_max, CHUNK_ROWS_MAX, fit, 4 * self._rows_next))
        end = upto or end
        chunk = None if end is None else SentChunk(name, [*table.key], after, end)
        only = None if upto is None else self.lacking
        changed = None if known else set[Any]()
        return _PendingChunk(name, table, position, rows, chunk, is_last, only, changed)

    def _read_whole(self, name: str, table: TableDefinition) -> Generator[None]:
        """Read all rows of a table without a key, as they were at one place in the log. They are
        stored in a file, so that the server's snapshot is short even if the feed is slow."""
        with self._reader.snapshot(table) as position:
            if position < self._output.stream.at:
                return  # the snapshot does not see a transaction that the stream had
            file = tempfile.TemporaryFile()  # noqa: SIM115 - it belongs to the pending chunk
            self._pending = _PendingChunk(name, table, position, file=file)
            for number, (row, _) in enumerate(self._reader.rows(table), 1):
                file.write(packed(row))
                if number % self._rows_max == 0:
                    yield  # the thread can do other work

    # ---- sending

    def _arrive(self, pending: _PendingChunk) -> None:
        """Send the rows that waited, now that the stream has reached their place."""
        is_outdated = self._schema.captured.get(pending.name) != pending.table
        if is_outdated or (pending.of_pass is not None and pending.of_pass is not self._pass):
            self.drop_pending()
            return
        if pending.file is not None:
            self.work = self._send_whole(pending, pending.file)
            return
        self._pending = None
        rows = [({name: row[name] for name in pending.table.key}, row) for row in pending.rows]
        if pending.changed:
            rows = [(key, row) for key, row in rows if encode_row_key(key) not in pending.changed]
        if pending.of_pass is not None:
            self._compare(pending, pending.of_pass, rows)
            return
        self._done = self._done + len(rows)
        self.lacking = frozenset()
        if pending.chunk is not None:
            self._output.progress.chunk = pending.chunk
        self._send(self._changes(pending, ((SNAPSHOT_OP, key, row) for key, row in rows)), pending)
        if pending.is_last:
            self._finish(pending.name)

    def _send_whole(self, pending: _PendingChunk, file: IO[bytes]) -> Generator[None]:
        if pending.name not in self._empty:
            self.truncate([pending.name])
        file.seek(0)
        while lines := file.readlines(CHUNK_BYTES):
            for start in range(0, len(lines), self._rows_max):
                rows = [*map(unpacked, lines[start : start + self._rows_max])]
                self._done += len(rows)
                self._send(self._changes(pending, ((SNAPSHOT_OP, {}, row) for row in rows)))
                yield
        self.drop_pending()
        self._finish(pending.name)

    def _compare(self, pending: _PendingChunk, current: _Pass, rows: list[tuple[Any, Any]]) -> None:
        sent = current.sent
        differing = []
        for key, row in rows:
            if not sent.is_complete:
                sent.put(key, row)
            elif op := sent.compare(key, row):
                differing.append((op, key, row))
        self._send(self._changes(pending, differing))
        if sent.is_complete:
            self._done += len(rows)
        current.after = None if pending.chunk is None else pending.chunk.end
        if pending.is_last and sent.is_complete:
            self.work = self._send_gone(pending, sent)
        elif pending.is_last:
            self._pass = None
            sent.is_complete = pending.name not in self._stale

    def _send_gone(self, pending: _PendingChunk, sent: SentRows) -> Generator[None]:
        last = None
        while keys := sent.gone(last, min(self._rows_max, CHUNK_ROWS_MAX)):
            self._send(self._changes(pending, (("d", key, None) for key in keys)))
            last = keys[-1]
            yield
        self._pass = None
        self._end(pending.name)

    def _changes(
        self, pending: _PendingChunk, rows: Iterable[tuple[str, Any, Any]]
    ) -> list[RowChange]:
        """Return changes of a pending chunk's table.

        rows: the operation, the key and the row of each.
        """
        source = self._schema.scope.source(pending.name)
        declared = pending.table.declared
        return [self._output.change(source, op, key, row, declared) for op, key, row in rows]

    def _finish(self, name: str) -> None:
        """Finish the snapshot of a table."""
        progress = self._output.progress
        progress.chunk = None
        self.lacking = frozenset()
        if progress.reading is not None:
            progress.reading = name
        else:
            progress.asked.pop(0)
        self._end(name)

    def _end(self, name: str) -> None:
        self._rows_next = min(ROWS_AT_FIRST, self._rows_max)
        self._done = 0
        if name in self._began:
            now = system.monotonic()
            began = self._began.pop(name)
            self.scan_times[name] = began
            self._rests_until[name] = now + max(REST_S, REST_FACTOR * (now - began))
        self._output.mark()


class SnapshotRequest:
    """A requested snapshot of a table.

    number: the mark that records it in the feed.
    """

    def __init__(self, table: str, *, empties: bool = False) -> None:
        self.table = table
        self.empties = empties
        self.number = 0
