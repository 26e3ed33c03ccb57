"""Makes snapshots of PostgreSQL's tables, chunk by chunk, between the stream's transactions.

As in DBLog, a chunk is sent when the stream reaches a message that was logged after the chunk was
read. Its `Window` has the rows that changed in between, and is torn if one lacked TOAST values.
This module selects the next table.

Progress is stored in numbered marks, which the change feed commits with its records. The output is
settled once the stream is past all that the feed has.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.concurrency.backoff import Backoff
from aegis_cluster.cdc.names import table_hint
from aegis_cluster.cdc.postgres.rows import parse_copy_line
from aegis_cluster.cdc.postgres.snapshot import (
    DONE,
    EMPTY,
    FORGET,
    QUEUED_MAX,
    READ,
    READING,
    PendingRows,
    RequestedTable,
    Window,
)
from aegis_cluster.cdc.postgres.stream import PREFIX
from aegis_cluster.cdc.postgres.table_reader import Altered, TableReader, key_of
from aegis_cluster.cdc.progress import SnapshotProgress
from aegis_cluster.cdc.source import SourceBatch, not_captured
from aegis_cluster.host import system

if TYPE_CHECKING:
    from aegis_cluster.cdc.envelope import EncodedChange
    from aegis_cluster.cdc.postgres.basis import Name
    from aegis_cluster.cdc.postgres.connection import RunQuery
    from aegis_cluster.cdc.postgres.output import Output
    from aegis_cluster.cdc.postgres.publication import Publication
    from aegis_cluster.cdc.postgres.snapshot import SnapshotTable
    from aegis_cluster.cdc.postgres.stream import ChangeStream
    from aegis_cluster.cdc.postgres.system_catalog import SystemCatalog

IN_USE: Final = Backoff(1.0, 1.0)
"""The pause before another attempt to publish or read a table that is in use."""
log = logging.getLogger(__name__)


@dataclass
class Snapshots:
    """Reads the tables one after the other."""

    _ask: RunQuery
    _system_catalog: SystemCatalog
    _publication: Publication
    _output: Output
    _stream: ChangeStream
    _on_published: Callable[[Name], None]
    """Is called with a table that was added to the publication."""
    is_first: bool = False
    """Whether the feed contains only what this connector has read."""
    partitions: int = 1
    lacking: frozenset[int] = frozenset()
    """Partitions that lack the last chunk of the previous connector."""
    signal_tables: Collection[str] = ()
    _reader: TableReader = field(init=False)
    _requests: deque[RequestedTable] = field(default_factory=deque)
    _target: SnapshotTable | None = None
    _whole: Iterator[SourceBatch] | None = None
    _chunk: PendingRows | None = None
    _alter_at: float = 0.0
    _writers: set[str] | None = None
    """Open transactions that had written to the next table when its turn came."""

    def begin(self, connection: Any, rows_max: int) -> None:
        """Prepare to read tables.

        connection: the connection that reads them.
        """
        self._reader = TableReader(connection, self._ask, self._system_catalog, rows_max)

    @property
    def is_busy(self) -> bool:
        """Whether rows are still to be read."""
        progress = self._output.progress
        return self._chunk is not None or progress.stage != DONE or bool(progress.asked)

    @property
    def is_reading_whole(self) -> bool:
        """Whether a table without a key is being read. No change of the stream may come in
        between."""
        return self._whole is not None

    # ---- requests

    def ask_for(self, table: str, *, empties: bool = False) -> RequestedTable:
        """Request a snapshot of a table."""
        published = self._publication.tables
        names = {f"{schema}.{name}": (schema, name) for schema, name in published}
        meant = names.get(table) or names.get(f"public.{table}")
        if (
            meant is None
            and len(others := [candidate for candidate in published if candidate[1] == table]) == 1
        ):
            meant = others[0]
        if meant is None:
            raise not_captured(self._system_catalog.database, table, table_hint(table, published))
        asked = RequestedTable(*meant, EMPTY if empties else READ, number=-1)
        self._requests.append(asked)
        return asked

    def has_asked(self, asked: RequestedTable) -> bool:
        """Whether the feed has recorded a request."""
        return asked.number >= 0 and self._output.is_committed(asked.number)

    def take_requests(self) -> None:
        """Record requests in the feed. It is called between two transactions."""
        progress = self._output.progress
        while self._requests and len(progress.asked) < QUEUED_MAX:
            request = self._requests.popleft()
            is_waiting = any(waiting.name == request.name for waiting in progress.asked[1:])
            if is_waiting and request.step == READ:
                request.number = progress.number
            else:
                self._output.ask_for(request)

    def read_torn(self) -> bytes | None:
        """Request a table again if the stream sent only a part of a row that got another key, and
        the feed may lack the rest: the row may have moved from the unread part of the table to the
        part that was already read, or to another partition.

        Returns the mark that records the request; the feed has to store it together with the row.
        """
        progress = self._output.progress
        torn = self._stream.partial
        if not torn:
            return None
        chunk = progress.chunk  # perhaps one that an earlier connector has read
        reading = chunk and chunk[:2] if self._target is None else self._target.name
        waiting = {request.name for request in progress.asked[1:]}
        names = [
            name
            for name, oid in self._publication.tables.items()
            if oid in torn and name not in waiting and (name == reading or self.partitions > 1)
        ]
        torn.clear()
        for name in names:
            progress.asked.append(RequestedTable(*name, READ, number=progress.number + 1))
            log.info(
                "Table %s.%s is read again: a row has changed its key, and its large values were"
                " not sent. REPLICA IDENTITY FULL avoids that.",
                *name,
            )
        return progress.mark() if names else None

    # ---- the next table

    def read_whole(self) -> bool:
        """Return the next rows of a table without a key to the output. Returns False if no such
        table is being read."""
        batch = None if self._whole is None else next(self._whole, None)
        if batch is None:
            self._whole = None
            return False
        self._output.batches.append(batch)
        return True

    @property
    def owes_rows(self) -> bool:
        """Whether some partitions still lack the last chunk from before a crash."""
        return self.is_busy and bool(self.lacking or (self._chunk and self._chunk.only))

    def begin_next(self) -> None:
        """Read the next chunk of the table whose turn it is."""
        progress = self._output.progress
        if self._chunk is not None:
            return  # the stream has not reached its place yet
        if not self._output.is_settled:
            self._announce(PendingRows(None, None))
        elif progress.stage == READING:  # the first snapshot takes the tables by name
            after = progress.reached or ("", "")
            name = min((table for table in self._publication.tables if table > after), default=None)
            if name is None:
                progress.stage = DONE
                progress.chunk = None
                self._target = None
                self._output.mark()
            else:
                self._read_on(name)
        elif progress.asked and self._output.is_committed(progress.asked[0].number):
            self._begin_asked(progress.asked[0])

    def _begin_asked(self, asked: RequestedTable) -> None:
        name = asked.name
        publication = self._publication
        # Both truncate the table in the feed: before it is read, or because it was dropped.
        if asked.step in (EMPTY, FORGET):
            self._announce(PendingRows(None, None))
            return
        if name not in publication.tables:
            if system.monotonic() < self._alter_at:
                return
            table = self._system_catalog.read_tables().get(name)
            if table is not None and name not in publication.tables:
                if not publication.add(table):
                    self._alter_at = system.monotonic() + IN_USE.pause_s(0)
                    return
                self._on_published(name)
        oid = publication.tables.get(name)
        if oid is None:
            self._finish(name)  # it was dropped while it waited
        elif self._target is not None or not self._is_written(oid):
            self._read_on(name)

    def _is_written(self, oid: int) -> bool:
        """Whether a transaction is still open that had written to a table when its turn came. The
        slot does not send what it wrote before the table was published, so the snapshot has to see
        it."""
        if system.monotonic() < self._alter_at:
            return True
        rows = self._ask(
            "SELECT virtualtransaction FROM pg_locks WHERE mode = 'RowExclusiveLock' AND relation ="
            " %s AND database = (SELECT oid FROM pg_database WHERE datname = current_database())",
            oid,
        )
        open_now = {xid for (xid,) in rows}
        self._writers = open_now if self._writers is None else self._writers & open_now
        if self._writers:
            self._alter_at = system.monotonic() + IN_USE.pause_s(0)
        return bool(self._writers)

    # ---- one table

    def _read_on(self, name: Name) -> None:
        """Read the next chunk of a table."""
        chunk = self._output.progress.chunk
        have = chunk if chunk is not None and chunk[:2] == name else None
        target = self._target
        if target is None or target.name != name:
            oid = self._publication.tables[name]
            after = have[3] if have else None
            target = self._target = self._reader.target(oid, name, after)
        try:
            if target.key:
                self._read_chunk(target, have)
            else:
                whole = self._all_of(target)
                if (first := next(whole, None)) is not None:
                    self._output.batches.append(first)
                    self._whole = whole
        except Altered:  # the next comparison of the tables finds the reason
            log.info(
                "Table %s.%s of %s has changed while it was read.",
                *name,
                self._system_catalog.database,
            )
            self._finish(name)

    def _read_chunk(
        self, target: SnapshotTable, have: tuple[str, str, list[str] | None, list[str]] | None
    ) -> None:
        """Read one chunk.

        have: the last chunk in the feed, which some partitions may lack.
        """
        only = None
        upto = None
        if self.lacking and have is not None:
            only = self.lacking
            upto = have[3]
            target.after = have[2]
        self.lacking = frozenset()
        before = target.after
        if is_signal := ".".join(target.name) in self.signal_tables:
            self._reader.rows_next = 1
        with self._reader.locked(target, self._stream.delivered_xids) as seen:
            lines = None if seen is None else self._reader.chunk(target, upto)
        if seen is None or lines is None:
            return
        end = upto
        if upto is None:
            end = key_of(target, lines[-1]) if lines else before
        is_last = upto is None and (is_signal or len(lines) < self._reader.rows_next)
        self._reader.adapt(target, lines)
        window = Window(target.oid, seen, keyless=False)
        self._announce(PendingRows(target, window, lines, before, end, is_last, only))

    def _all_of(self, target: SnapshotTable) -> Iterator[SourceBatch]:
        """Yield all rows of a table without a key, under one snapshot. They follow a truncate, and
        no change of the stream comes in between."""
        output = self._output
        with self._reader.locked(target, self._stream.delivered_xids) as seen:
            if seen is None:
                return
            is_first = self.is_first and target.oid not in self._stream.changed_tables
            if not is_first or output.progress.stage != READING:
                yield output.truncated([target.name])
            for lines in self._reader.pages(target):
                target.done += len(lines)
                changes = self._changes(target, lines, None)
                changes[-1].as_last()
                yield SourceBatch(changes)
        self._announce(PendingRows(target, Window(target.oid, seen, keyless=True)))

    def _announce(self, chunk: PendingRows) -> None:
        """Write a message into the server's log, which marks the chunk's place in the stream."""
        self._chunk = chunk
        self._stream.window = chunk.window
        token = chunk.token.decode()
        self._ask("SELECT pg_logical_emit_message(true, %s, %s::text)", PREFIX, token)

    def arrive(self, token: bytes, lsn: int) -> None:
        """Send a chunk, now that the stream has reached its place."""
        chunk = self._chunk
        output = self._output
        if chunk is None or chunk.token != token:
            return  # an earlier connector wrote the message
        self._chunk = self._stream.window = None
        output.position = (lsn, 0)
        if not output.is_settled:
            output.is_settled = True
        elif chunk.target is None or chunk.window is None:
            self._empty(output.progress.asked[0])
        elif chunk.window.is_torn:
            self._reader.rows_next = max(1, self._reader.rows_next // 2)
            self.lacking = chunk.only or frozenset()
        else:
            self._send_chunk(chunk, chunk.target, chunk.window)

    def _send_chunk(self, chunk: PendingRows, target: SnapshotTable, window: Window) -> None:
        progress = self._output.progress
        # Void: the table was truncated after the chunk was read.
        changes = [] if window.is_void else self._changes(target, chunk.lines, window)
        target.done = target.done + len(chunk.lines)
        target.after = chunk.end
        if chunk.before is not None or chunk.end is not None:
            progress.chunk = (*target.name, chunk.before, chunk.end or chunk.before or [])
        if changes:
            self._output.read(changes, chunk.only)
        if chunk.is_last:
            self._finish(target.name)

    def _changes(
        self, target: SnapshotTable, lines: Sequence[bytes], window: Window | None
    ) -> list[EncodedChange]:
        rows = target.rows
        output = self._output
        if window is not None and window.newer:
            keys = map(rows.record_key, map(parse_copy_line, lines))
            lines = [
                line for line, key in zip(lines, keys, strict=True) if not window.is_newer(key)
            ]
        changes = rows.snapshot(lines, output.position, output.moment())
        if changes:
            output.position = changes[-1].position
        return changes

    def _empty(self, asked: RequestedTable) -> None:
        """Truncate a table in the feed, before it is read or because it was dropped."""
        self._output.batches.append(self._output.truncated([asked.name]))
        if asked.step == FORGET:
            self._finish(asked.name)
        else:
            asked.step = READ
            asked.number = self._output.mark()

    def _finish(self, name: Name) -> None:
        """Finish the snapshot of a table."""
        progress = self._output.progress
        progress.chunk = self._target = self._writers = None
        if progress.stage == READING:
            progress.reached = name
        else:
            progress.asked.pop(0)
        self._output.mark()

    def progress(self) -> SnapshotProgress | None:
        """See `Source.progress`. Another thread calls this."""
        target = self._target
        progress = self._output.progress
        if target is None:
            return None
        waiting = len(progress.asked)
        if progress.stage == READING:
            reached = progress.reached or ("", "")
            waiting += sum(1 for name in list(self._publication.tables) if name > reached) - 1
        estimate = None if target.estimate < 0 else max(target.estimate, target.done)
        return SnapshotProgress(".".join(target.name), target.done, estimate, max(0, waiting))
