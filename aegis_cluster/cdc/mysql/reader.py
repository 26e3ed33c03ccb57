"""Captures a MySQL or MariaDB database: reads its log, makes snapshots and writes marks.

A mark is written only between transactions, and after all changes that it covers. The reader
detects a log that was deleted, or that belongs to another server.
"""

from __future__ import annotations

import contextlib
import json
import logging
import tempfile
import time
import zlib
from collections import deque
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.basics import system
from aegis_cluster.cdc.envelope import SNAPSHOT_OP, RowChange, encode_row_key
from aegis_cluster.cdc.events import ChangeSource
from aegis_cluster.cdc.mysql.binlog import BEGINS, FORMAT, HEARTBEAT, HEARTBEAT_2, is_rows
from aegis_cluster.cdc.mysql.connection import (
    Address,
    CharacterSets,
    LogReader,
    LostLog,
    ask,
    check_server,
    connect,
    is_mariadb,
    library,
    literal,
)
from aegis_cluster.cdc.mysql.gtids import UNKNOWN, Domains, Ranges
from aegis_cluster.cdc.mysql.progress import Chunk, Place, Progress
from aegis_cluster.cdc.mysql.retention import MySQLLag, bytes_behind, kept_seconds
from aegis_cluster.cdc.mysql.stream import CONNECTOR, ChangeStream, file_number
from aegis_cluster.cdc.mysql.tables import Table, TableReader, log_end, tables_of
from aegis_cluster.cdc.mysql.values import named
from aegis_cluster.cdc.names import Tables, hint
from aegis_cluster.cdc.progress import SnapshotProgress
from aegis_cluster.cdc.source import (
    CHUNK_BYTES,
    CHUNK_ROWS_MAX,
    READ_AGAIN,
    SourceBatch,
    not_captured,
)
from aegis_cluster.cdc.table_choice import TableChoice
from aegis_cluster.cdc.values import decode_value, encode_value
from aegis_cluster.errors import SourceError, SourceUnavailable

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from aegis_cluster.cdc.mysql.binlog import TableMap
    from aegis_cluster.cdc.mysql.gtids import Gtids
    from aegis_cluster.cdc.source import PartitionPoint

MARK_S: Final = 5.0
"""The interval between marks. After a crash, at most this much of the log is read again."""
QUIET_S: Final = 0.5
"""A feed without changes for this time gets a mark, so that it can continue there on another
server."""
LATER_S: Final = 1.0
LATER_S_MAX: Final = 30.0
"""The shortest and the longest pause before another attempt to read a table that is being altered.
An attempt may wait a second for a lock, and other sessions may wait behind it."""
ROWS_AT_FIRST: Final = 200
ASKED_MAX: Final = 50
"""The most tables that wait for snapshots. If there are more, all tables are read."""
_ALTERED: Final = frozenset({1054, 1146, 1205, 1213, 1412})
"""The server's error codes for an unknown column, an unknown table, a lock timeout, a deadlock, and
an altered table."""

log = logging.getLogger(__name__)


class Request:
    """A requested snapshot of a table. number: the mark that records it in the feed."""

    def __init__(self, table: str) -> None:
        self.table, self.number = table, 0


class _Piece(NamedTuple):
    """Rows of a snapshot that wait until the stream reaches their place. changed: keys that the
    stream changed meanwhile, whose rows are left out; None: the place is exact, so there are
    none."""

    table: Table
    place: Place
    rows: list[dict[str, Any]]
    before: list[str] | None
    end: list[str] | None
    is_last: bool
    only: frozenset[int] | None
    changed: set[bytes | None] | None


class Reader:
    """Reads changes and snapshots. Only the source's thread uses it, except for `progress` and
    `confirmed`."""

    def __init__(
        self,
        address: Address,
        name: str,
        feed: str,
        tables: TableChoice,
        on_tables: Callable[[Tables], None],
        *,
        again_if_lost: bool,
        rows_max: int,
    ) -> None:
        self._address, self._name, self._wanted = address, name, tables
        self._on_tables, self._again_if_lost, self._rows_max = on_tables, again_if_lost, rows_max
        # All connectors of a feed have the same id, so the server closes the previous one's
        # connection.
        self._server_id = zlib.crc32(feed.encode()) | 1 << 31
        self._connections: list[Any] = []
        self._control = self._connect()
        self._is_mariadb = is_mariadb(self._control)
        self._reader = TableReader(self._connect(), self._connect())
        self._sets = CharacterSets(self._control)
        self._dump: Any = None
        self._log: LogReader
        self._stream: ChangeStream
        self._progress: Progress
        self._there: dict[str, Table] = {}
        self._maps: dict[str, tuple[str, ...]] = {}
        """The columns in the stream's last map of each table."""
        self._batches: deque[SourceBatch] = deque()
        self._requests: deque[Request] = deque()
        self._position = (0, 0)
        """The highest position that was used, or that the feed has."""
        self._marked_at = self._changed_at = 0.0
        self._marked = Place(0, 0)
        self._piece: _Piece | None = None
        self._stop: Place | None = None
        """The place in the log of the rows that wait."""
        self._whole: Iterator[SourceBatch | None] | None = None
        self._lacking: frozenset[int] = frozenset()
        self._rows_next = min(ROWS_AT_FIRST, rows_max)
        self._done = 0
        self._later, self._pause_s = 0.0, LATER_S
        self._added: list[str] = []
        """Newly captured tables, whose rows have to be read."""
        self._is_new = False
        """Whether the feed contains only what this connector has read."""
        self._read_at = 0.0
        """The Unix time of the last event; 0: there was none."""
        self.confirmed = 0
        """The number of the newest mark that is committed to the feed."""

    def _connect(self) -> Any:
        connection = connect(self._address)
        self._connections.append(connection)
        return connection

    # ---- starting

    def start(self, points: Sequence[PartitionPoint]) -> None:
        """Continue the stream and snapshots, or begin at the end of the log."""
        check_server(self._control)
        self._position = max((point.position for point in points), default=(0, 0))
        found, self._lacking = Progress.found(points)
        self._look({})
        self._is_new = found is None
        if found is None:
            self._check_tables()
            self._begin_now()
            return
        if found.wanted is not None:
            before = TableChoice.from_stored(found.wanted)
            wanted = filter(self._is_wanted, self._there)
            self._added = [name for name in wanted if not before.has(self._source(name))]
        found.wanted = self._wanted.stored()
        self._progress = found
        try:
            self._continue_at(found)
        except LostLog as lost:
            try:
                self._continue_elsewhere(found)
            except LostLog:
                self._start_over(str(lost))

    def _begin_now(self, number: int = 0) -> None:
        """Begin with a snapshot of all tables, and with the end of the log. number: the newest
        mark's number."""
        name, offset = log_end(self._control)
        at = Place(file_number(name), offset)
        if self._is_mariadb:
            ((gtids,),) = ask(self._control, f"SELECT BINLOG_GTID_POS({literal(name)}, {offset})")
        else:
            ((gtids, mode),) = ask(
                self._control, "SELECT @@GLOBAL.gtid_executed, @@GLOBAL.gtid_mode"
            )
        progress = Progress("", at, number=number, gtids=gtids or "", wanted=self._wanted.stored())
        if not self._is_mariadb and gtids and mode == "ON":
            # The end of the log may have transactions that are not in `gtid_executed` yet.
            self._continue_by_gtids(progress)
            return
        progress.base = self._base_above(at.file)
        self._continue_at(progress)

    def _continue_at(self, progress: Progress) -> None:
        """Read the log from the place in the feed's mark. Raises `LostLog`."""
        name, _ = self._files().get(progress.at.file, ("", 0))
        if not name:
            raise LostLog(f"The server has no file {progress.at.file} of its log any more.")
        self._open_log(progress, name)
        if progress.identity not in ("", self._stream.identity):
            raise LostLog("This is the log of another server, or the server has started a new one.")
        progress.identity = self._stream.identity

    def _files(self) -> dict[int, tuple[str, int]]:
        """Return the names and sizes of the log's files, by their numbers."""
        rows = ask(self._control, "SHOW BINARY LOGS")
        return {file_number(name): (name, int(size)) for name, size, *_ in rows}

    def _continue_elsewhere(self, progress: Progress) -> None:
        """Continue with the log of another server, which has the same transactions at other places.
        Raises `LostLog`."""
        if progress.gtids in ("", UNKNOWN) or self._position != progress.position:
            raise LostLog("The feed has changes of which this server's log does not say where.")
        ((server,),) = ask(self._control, "SELECT @@GLOBAL.server_id")
        if progress.identity.endswith(f"-{server}") and progress.at.file >= min(self._files()):
            raise LostLog("The server has started a new log with new GTIDs.")
        if not self._is_mariadb:  # MariaDB checks this itself
            ours = literal(progress.gtids)
            sql = f"SELECT GTID_SUBSET({ours}, @@GLOBAL.gtid_executed)"
            if ask(self._control, sql) != [("1",)]:
                raise LostLog("This server does not have all transactions that the feed has.")
        self._continue_by_gtids(progress)

    def _continue_by_gtids(self, progress: Progress) -> None:
        """Read the log from the first transaction that the feed does not have. The server finds its
        place."""
        progress.at = Place(0, 0)
        self._open_log(progress, "")
        progress.identity = self._stream.identity
        progress.base = self._base_above(self._stream.at.file)
        kind = None
        while kind not in (*BEGINS, HEARTBEAT):  # these events contain their offset
            event = self._log.next()
            self._stream.take(event)
            kind = event.type

    def _open_log(self, progress: Progress, file: str) -> None:
        self._progress = progress
        if self._dump is not None:
            self._dump._force_close()
        self._dump = self._connect()
        gtids: Gtids = (Domains if self._is_mariadb else Ranges)(progress.gtids)
        offset = progress.at.offset if file else 4
        self._log = LogReader(self._dump, file, offset, self._server_id, gtids)
        self._stream = ChangeStream(
            self._name, self._address.database, progress.at, gtids, progress.first,
            self._sets.decoder, self._is_wanted, self._mapped,
        )  # fmt: skip
        while not self._stream.identity:
            self._stream.take(self._log.next())

    def _base_above(self, file: int) -> int:
        """Return the `Progress.base` that puts positions in a file above all positions in the
        feed."""
        return max(0, (self._position[0] >> 32) + 1 - file)

    def _start_over(self, why: str) -> None:
        """Truncate all tables in the feed, and read all rows again. Raises `SourceError` if the
        source's settings do not allow this."""
        if not self._again_if_lost:
            raise SourceError(f"{why} So changes are missing. {READ_AGAIN}")
        check_server(self._control)  # otherwise the same would soon happen again
        log.warning("All rows of %s are read again: %s", self._name, why)
        self._added.clear()
        self._piece = self._stop = None
        self._begin_now(self._progress.number)
        self._lacking = frozenset()
        for name in filter(self._is_wanted, self._there):
            self._batches.append(SourceBatch([self._truncated(name)]))
        self._mark()

    # ---- tables

    def _is_wanted(self, name: str) -> bool:
        return self._wanted.has(self._source(name))

    def _check_tables(self) -> None:
        missing = sorted(set(self._wanted.named) - self._there.keys())
        if missing or not self._there:
            which = f"no table {missing[0]!r}" if missing else "no table that could be captured"
            end = f"; {hint(missing[0], self._there)}" if missing else "."
            raise SourceError(f"The database {self._address.database} has {which}{end}")

    def _look(self, renamed: dict[str, str]) -> None:
        """Read the list of tables, and compare the settings with them."""
        self._read_tables({name: table.names for name, table in self._there.items()}, renamed)

    def _read_tables(self, before: dict[str, tuple[str, ...]], renamed: dict[str, str]) -> None:
        source, there = self._source, tables_of(self._control, self._address.database)
        self._there = there
        self._on_tables(
            Tables(
                {source(name): table.names for name, table in there.items()},
                {source(name): [columns] for name, columns in before.items()},
                {source(new): source(old) for new, old in renamed.items()},
            )
        )

    def _mapped(self, table: TableMap) -> TableMap:
        """Note the columns of the following rows, which may differ from the table's current
        ones."""
        names = tuple(column.name for column in table.columns)
        if self._maps.get(table.name) != names:
            self._maps[table.name] = names
            self._compare(table.name, names)
        now = self._there.get(table.name)
        kinds = {} if now is None else dict(now.columns)
        columns = [
            column._replace(read=named(column.read, kinds.get(column.name, "")))
            for column in table.columns
        ]
        return replace(table, columns=tuple(columns))

    def _compare(self, name: str, names: tuple[str, ...]) -> None:
        """Compare the settings with the columns of older rows."""
        now = self._there.get(name)
        if now is None or now.names != names:
            self._read_tables({name: names}, {})

    def _source(self, table: str) -> ChangeSource:
        return ChangeSource(self._name, "", table, CONNECTOR)

    # ---- reading

    def read(self) -> SourceBatch | None:
        """Return the next batch, or None if nothing arrived for a moment."""
        if not self._connections:
            raise SourceUnavailable("MySQL has ended its connections.")
        if not self._batches:
            self._step()
        return self._batches.popleft() if self._batches else None

    @property
    def is_busy(self) -> bool:
        """See `LogReader.is_busy`."""
        return self._progress.reading is not None or bool(self._progress.asked)

    @property
    def _is_settled(self) -> bool:
        """Whether the stream is past all changes in the feed, so that positions of snapshots may
        follow."""
        stream = self._stream
        return stream.is_between and self._progress.first(stream.at) >= self._position[0]

    def _step(self) -> None:
        try:
            if self._whole is not None:
                with contextlib.suppress(StopIteration):
                    batch = next(self._whole)
                    if batch is not None:
                        self._batches.append(batch)
                    return
                self._whole = None
            if self._is_settled:
                self._between()
        except library().MySQLError as error:
            if error.args[0] not in _ALTERED:
                raise
            # The table is being altered, so it is read again later.
            self._whole = self._piece = self._stop = None
            self._later = time.monotonic() + self._pause_s
            self._pause_s = min(2 * self._pause_s, LATER_S_MAX)
            self._look({})
        if self._batches or self._whole is not None:
            return
        changes = self._streamed()
        if changes:
            self._changed_at = time.monotonic()
            self._batches.append(SourceBatch(changes))
            if self._piece is not None and self._piece.changed is not None:
                name = self._piece.table.name
                mine = (change for change in changes if change.source.table == name)
                self._piece.changed.update(change.record_key for change in mine)

    def _streamed(self) -> list[RowChange]:
        """Return the next changes of the log, up to a size limit or to the place of rows that
        wait."""
        stream, size = self._stream, 0
        while len(stream.out) <= self._rows_max and size < CHUNK_BYTES:
            if stream.is_between and self._stop is not None and stream.at >= self._stop:
                break
            event = self._log.next()
            stream.take(event)
            self._read_at = event.seconds or time.time()
            size += event.size if is_rows(event) else 0
            if event.type == FORMAT:
                self._progress.identity = stream.identity
            if event.type in (HEARTBEAT, HEARTBEAT_2):
                break
            if stream.is_between and (stream.has_altered or stream.unread or stream.lost):
                break
            if stream.is_between and stream.out and not self._has_more():
                break
        # A change is held back until it is known whether it is the last of its transaction.
        keep = 0 if stream.is_between else 1
        taken = stream.out[: len(stream.out) - keep]
        stream.out = stream.out[len(taken) :]
        if taken:
            self._position = max(self._position, taken[-1].position)
        return taken

    def _has_more(self) -> bool:
        return system.is_readable(self._dump._sock)

    def _between(self) -> None:
        """Do the work that is possible only between two transactions, once the stream is past the
        feed."""
        stream, progress = self._stream, self._progress
        if stream.has_altered:
            renamed, stream.renamed, stream.has_altered = stream.renamed, {}, False
            self._look(renamed)
        if stream.lost is not None:
            why, stream.lost = stream.lost, None
            self._start_over(f"Changes are not in the server's log row by row: {why}.")
            return
        for name in self._added:
            self._batches.append(SourceBatch([self._truncated(name)]))
        stream.unread += self._added
        self._added.clear()
        is_news = bool(stream.unread)
        progress.asked += [name for name in stream.unread if name not in progress.asked[1:]]
        stream.unread.clear()
        if len(progress.asked) > ASKED_MAX:
            progress.reading, progress.chunk = "", None
            progress.asked.clear()
            self._piece = self._stop = None
        while self._requests and len(progress.asked) < ASKED_MAX:
            request = self._requests.popleft()
            progress.asked.append(request.table)
            request.number = progress.number + 1
            is_news = True
        due_at = min(self._marked_at + MARK_S, self._changed_at + QUIET_S)
        if is_news or (stream.needed > self._marked and time.monotonic() >= due_at):
            self._mark()
        elif self._piece is not None:
            if stream.at >= self._piece.place:
                self._arrive(self._piece)
        elif time.monotonic() >= self._later:
            self._read_on()

    # ---- positions and marks

    def _next(self) -> tuple[int, int]:
        """Return a position after all that were used, and before the next transaction."""
        first = self._progress.first(self._stream.at)
        second = self._position[1] + 1 if first == self._position[0] else 1
        self._position = (first, second)
        return self._position

    def _next_mark(self) -> bytes:
        """Return the next mark, which covers all changes before it."""
        progress, stream = self._progress, self._stream
        progress.at, progress.gtids = stream.needed, stream.gtids_needed
        # Another server would repeat changes after a prepared transaction that is still open.
        progress.position = self._position if progress.at == stream.at else (0, 0)
        self._marked, self._marked_at = progress.at, time.monotonic()
        return progress.mark()

    def _mark(self) -> None:
        """Write a mark to every partition."""
        position = self._next()
        self._batches.append(
            SourceBatch(mark=self._next_mark(), position=position, token=self._progress.number)
        )

    # ---- snapshots

    def ask_for(self, table: str) -> Request:
        """See `LogReader.ask_for`."""
        known = list(filter(self._is_wanted, self._there))
        if table not in known:
            raise not_captured(self._name, table, hint(table, known))
        request = Request(table)
        self._requests.append(request)
        return request

    def has_asked(self, request: Request) -> bool:
        """See `LogReader.has_asked`."""
        return 0 < request.number <= self.confirmed

    def _turn(self) -> str | None:
        """Return the table to read next, or None."""
        progress = self._progress
        if progress.reading is not None:
            names = (n for n in self._there if self._is_wanted(n) and n > (progress.reading or ""))
            name = min(names, default=None)
            if name is not None:
                return name
            progress.reading, progress.chunk = None, None
            self._mark()
        return progress.asked[0] if progress.asked else None

    def _read_on(self) -> None:
        """Read the next rows of a snapshot."""
        name = self._turn()
        if name is None or self._batches:
            return
        table = self._there.get(name)
        if table is None:
            self._finish(name)
            return
        if not table.key:
            self._whole = self._all_of(table)
            return
        chunk, only, after, upto = self._progress.chunk, None, None, None
        if chunk is not None and (chunk.table, chunk.key) == (name, list(table.key)):
            after = chunk.end
            if self._lacking:
                only, after, upto = self._lacking, chunk.before, chunk.end
        rows, end, size = [], after, 0
        is_last = upto is None
        limit = None if upto is not None else self._rows_next
        with self._reader.piece(table, str(self._stream.gtids)) as (known, ending):
            if known is not None and known < self._stream.at:
                return  # the snapshot does not see a transaction that the stream had
            for row, key in self._reader.rows(
                table, after=after, upto=upto, limit=limit, ending=ending
            ):
                rows.append(row)
                end = key
                size += sum(len(v) if isinstance(v, (str, bytes)) else 8 for v in row.values())
                if upto is None and size > CHUNK_BYTES:
                    is_last = False
                    break
            place = known or self._reader.end()
        self._pause_s = LATER_S
        is_last = is_last and len(rows) < self._rows_next
        if rows:
            fit = CHUNK_BYTES * len(rows) // (size + 1)
            most = min(self._rows_max, CHUNK_ROWS_MAX)
            self._rows_next = max(1, min(most, fit, 4 * self._rows_next))
        self._stop, self._lacking = place, frozenset()
        changed: set[bytes | None] | None = None if known else set()
        self._piece = _Piece(table, place, rows, after, upto or end, is_last, only, changed)

    def _arrive(self, piece: _Piece) -> None:
        """Send the rows that waited, now that the stream has reached their place."""
        self._piece = self._stop = None
        name, rows = piece.table.name, piece.rows
        if piece.changed:
            keys = (encode_row_key({name: row[name] for name in piece.table.key}) for row in rows)
            rows = [row for row, key in zip(rows, keys, strict=True) if key not in piece.changed]
        changes = self._read_changes(piece.table, rows)
        self._done += len(changes)
        if piece.end is not None:
            self._progress.chunk = Chunk(name, list(piece.table.key), piece.before, piece.end)
        if changes:
            mark = self._next_mark()
            self._batches.append(SourceBatch(changes, mark, piece.only, self._progress.number))
        if piece.is_last:
            self._finish(name)

    def _read_changes(self, table: Table, rows: Sequence[dict[str, Any]]) -> list[RowChange]:
        source, now_ms = self._source(table.name), time.time_ns() // 1_000_000
        changes = [
            RowChange(
                source, SNAPSHOT_OP, self._next(), now_ms, {name: row[name] for name in table.key},
                None, row,
            )
            for row in rows
        ]  # fmt: skip
        if changes:
            changes[-1] = changes[-1].as_last()
        return changes

    def _all_of(self, table: Table) -> Iterator[SourceBatch | None]:
        """Yield all rows of a table without a key, as they were at one place in the log. A truncate
        precedes them if the feed may already have some. The rows are stored in a file first, so
        that the server's snapshot is short even if the feed is slow."""
        with tempfile.TemporaryFile() as file:
            with self._reader.snapshot(table) as place:
                if place < self._stream.at:
                    return  # the snapshot does not see a transaction that the stream had
                for number, (row, _) in enumerate(self._reader.rows(table), 1):
                    values = [encode_value(value) for value in row.values()]
                    file.write(json.dumps(values).encode() + b"\n")
                    if number % self._rows_max == 0:
                        yield None  # the thread can do other work
            self._pause_s, self._stop = LATER_S, place
            while self._stream.at < place or not self._stream.is_between:
                yield SourceBatch(self._streamed())
            self._stop = None
            if not self._is_new or table.name in self._maps or self._progress.reading is None:
                yield SourceBatch([self._truncated(table.name)])
            file.seek(0)
            while lines := file.readlines(CHUNK_BYTES):
                for at in range(0, len(lines), self._rows_max):
                    piece = lines[at : at + self._rows_max]
                    rows = [_row(table, json.loads(line)) for line in piece]
                    self._done += len(rows)
                    yield SourceBatch(self._read_changes(table, rows))
        # `_between` finishes the table, since the next mark has to have what the stream found
        # meanwhile.
        self._piece = _Piece(table, place, [], None, None, True, None, None)

    def _truncated(self, name: str) -> RowChange:
        """Return a truncate, which removes the feed's earlier rows of a table."""
        now_ms = time.time_ns() // 1_000_000
        return RowChange(self._source(name), "t", self._next(), now_ms, None, is_last=True)

    def _finish(self, name: str) -> None:
        """Finish the snapshot of a table."""
        progress = self._progress
        progress.chunk, self._done = None, 0
        self._rows_next = min(ROWS_AT_FIRST, self._rows_max)
        if progress.reading is not None:
            progress.reading = name
        else:
            progress.asked.pop(0)
        self._mark()

    def progress(self) -> SnapshotProgress | None:
        """See `Source.progress`. Another thread calls this."""
        progress, there = self._progress, dict(self._there)
        asked = list(progress.asked)
        if progress.reading is not None:
            reached = progress.reading
            asked = sorted(n for n in there if self._is_wanted(n) and n > reached) + asked
        if not asked:
            return None
        table = there.get(asked[0])
        estimate = None if table is None else max(table.rows, self._done)
        return SnapshotProgress(asked[0], self._done, estimate, len(asked) - 1)

    def is_left(self) -> bool:
        """See `LogReader.is_left`. A server that is shutting down reports it only in reply to a
        request."""
        try:
            self._control.ping(reconnect=False)
        except library().MySQLError:
            self.close()
            return True
        return False

    def lag(self) -> MySQLLag:
        """See `MySQLSource.lag`."""
        sizes = {number: size for number, (_, size) in self._files().items()}
        behind = bytes_behind(sizes, self._stream.needed)
        since = self._stream.waits_since or self._read_at
        seconds = max(0.0, time.time() - since) if behind and since else 0.0
        return MySQLLag(behind, seconds, kept_seconds(self._control))

    def close(self) -> None:
        """Disconnect from the server."""
        if self._whole is not None:
            with contextlib.suppress(library().MySQLError):
                self._whole.close()  # type: ignore[attr-defined]
        while self._connections:
            self._connections.pop()._force_close()


def _row(table: Table, values: list[list[Any]]) -> dict[str, Any]:
    """Return a row from its encoded values."""
    decoded = (decode_value(value, tag, json_as_text=True) for value, tag in values)
    return dict(zip(table.names, decoded, strict=True))
