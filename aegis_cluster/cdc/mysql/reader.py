"""Captures MySQL or MariaDB: finds the change feed's place in the log, and reads on from there.

The reader detects a log that was deleted or reset, or that belongs to another server. Between two
transactions, it writes marks (`output`) and lets rows of tables be read (`snapshots`).

The `overlap` is the part of a new server's log that the feed already has. The schema is settled
once the stream has reached the place at which the catalog was read, and `pending` has the tables to
read again.
"""

from __future__ import annotations

import contextlib
import json
import logging
import time
import zlib
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.concurrency.backoff import Backoff, RetryDelays
from aegis_cluster.cdc import consistency
from aegis_cluster.cdc.mysql import binlog
from aegis_cluster.cdc.mysql.connection import (
    BUSY,
    CATALOG_WAIT_S,
    HEARTBEAT_NS,
    NO_SUCH_TABLE,
    Address,
    CharacterSets,
    LogReader,
    LostLog,
    connect,
    drop,
    error_of,
    fetch_rows,
    import_driver,
    is_mariadb,
)
from aegis_cluster.cdc.mysql.gtids import MariaDBGtidSet, MySQLGtidSet
from aegis_cluster.cdc.mysql.log_search import (
    FIRST_OFFSET,
    check_contains,
    find_prepared,
    gtids_at_end,
)
from aegis_cluster.cdc.mysql.output import Output
from aegis_cluster.cdc.mysql.progress import ALL_TABLES, STEP, CaptureProgress, LogPosition
from aegis_cluster.cdc.mysql.retention import (
    MySQLLag,
    bytes_behind,
    kept_seconds,
    short_retention_warning,
)
from aegis_cluster.cdc.mysql.schema import Schema
from aegis_cluster.cdc.mysql.scope import scope_of
from aegis_cluster.cdc.mysql.services import service_of
from aegis_cluster.cdc.mysql.settings import (
    applied_position,
    check_filters,
    check_replication,
    check_server,
    log_end,
    log_files,
)
from aegis_cluster.cdc.mysql.snapshots import QUEUED_MAX, LogEnd, SnapshotRequest, Snapshots
from aegis_cluster.cdc.mysql.stream import ChangeStream
from aegis_cluster.cdc.mysql.tables import ColumnTypeMismatch, TableReader
from aegis_cluster.cdc.mysql.takeover import Overlap
from aegis_cluster.cdc.mysql.upgrades import wrong_tables
from aegis_cluster.cdc.names import hint
from aegis_cluster.cdc.source import (
    CHUNK_BYTES,
    NEW_FEED_ADVICE,
    RESNAPSHOT_ADVICE,
    BatchBoundary,
    not_captured,
    replace_warnings,
)
from aegis_cluster.cdc.table_choice import TableChoice
from aegis_cluster.errors import SourceError, SourceUnavailable
from aegis_cluster.host import system

if TYPE_CHECKING:
    from aegis_cluster.cdc.envelope import RowChange
    from aegis_cluster.cdc.mysql.scope import Scope
    from aegis_cluster.cdc.mysql.tokens import Name
    from aegis_cluster.cdc.names import Tables
    from aegis_cluster.cdc.progress import SnapshotProgress
    from aegis_cluster.cdc.source import PartitionResumeState, SourceBatch

MARK_S: Final = 5.0
"""The interval between marks. After a crash, at most this much of the log is read again."""
QUIET_S: Final = 0.5
"""A feed without changes for this time gets a mark."""
LATER: Final = Backoff(1.0, 30.0)
"""The pauses between attempts to read a table that is being altered. An attempt may wait a second
for a lock, and other sessions may wait behind it."""
STUCK_S: Final = 0.5
"""After waiting this long for events that the log has, the server is taken to send another log."""
WATCH_S: Final = 1.0
"""The interval between checks that the server still logs to where the stream reads."""
CATALOG_INTERVAL_S: Final = 30.0
"""The interval between looks at a quiet server's catalog, for changes that it did not log."""

log = logging.getLogger(__name__)


class MySQLReader:
    """Reads changes and snapshots. Only the source's thread uses it, except for `progress` and
    `confirmed`.

    warnings: kept up to date with the problems that last.
    """

    def __init__(
        self,
        address: Address,
        name: str,
        feed: str,
        tables: TableChoice,
        on_tables: Callable[[Tables], None],
        warnings: dict[str, str],
        *,
        again_if_lost: bool,
        rows_max: int,
    ) -> None:
        self._address = address
        self._warnings = warnings
        self._resnapshot_if_lost = again_if_lost
        self._rows_max = rows_max
        # All connectors of a feed have the same id, so the server closes the previous one's
        # connection.
        self._server_id = zlib.crc32(feed.encode()) | 1 << 31
        self._connections: list[Any] = []
        self._control = self._connect()
        fetch_rows(self._control, f"SET SESSION lock_wait_timeout = {CATALOG_WAIT_S}")
        self._service = service_of(self._control)
        self._sets = CharacterSets(self._control)
        self._scope = scope_of(self._control, address, name, tables)
        self._schema = Schema(self._control, self._scope, on_tables)
        self._output = Output(self._complete)
        rows = TableReader(self._connect(), self._connect())
        self._snapshots = Snapshots(rows, self._schema, self._output, rows_max)
        self._dump: Any = None
        self._log: LogReader
        self._overlap = Overlap()
        self._requests: deque[SnapshotRequest] = deque()
        self._filter_warning: str | None = None
        self._retention_warning: str | None = None
        self._is_live = False
        """Whether the stream has been past all changes in the feed."""
        self._is_behind = False
        """Whether the server had sent more at the end of the last transaction."""
        self._changed_at = self._later = 0.0
        self._watched_at = self._looked_at = system.monotonic()
        self._pauses = RetryDelays(LATER)
        self._waited_s = 0.0
        """The wait for heartbeats since `_stuck`. Those that were there already may be older."""
        self._stuck: LogPosition | None = None
        """Where the stream was when the server had nothing for it, though its log was longer."""
        self._read_at = 0.0
        """The Unix time of the last event; 0: there was none."""
        self.confirmed = 0
        """The number of the newest mark that is committed to the feed."""

    def _connect(self) -> Any:
        connection = connect(self._address)
        self._connections.append(connection)
        return connection

    @property
    def _stream(self) -> ChangeStream:
        return self._output.stream

    # ---- starting

    def share_signal_tables(self, names: Collection[str]) -> None:
        """See `SourceThread.signal_tables`."""
        self._snapshots.signal_tables = names

    def start(self, points: Sequence[PartitionResumeState]) -> None:
        """Continue the stream and snapshots, or begin at the end of the log."""
        check_server(self._control)
        self._filter_warning = check_filters(self._control, self._scope)
        self._retention_warning = short_retention_warning(self._control, self._service)
        replicated = check_replication(self._control)
        self._output.position = max((point.position for point in points), default=(0, 0))
        progress, self._snapshots.lacking = CaptureProgress.stored(points)
        if progress is None:
            self._begin_now(0)
            self._snapshots.begin_empty(self._schema.captured)
        else:
            self._continue(progress, points)
        self._schema.check_names(is_new=progress is None)
        self._output.progress.notes.replicated = replicated
        for table in self._schema.captured.values():
            if (
                table.engine.lower() == "memory"
            ):  # the server logs a restart's loss at the first use
                error_of(self._control, f"SELECT 1 FROM {table.sql} LIMIT 0")
        self._show_warnings()

    def _continue(self, progress: CaptureProgress, points: Sequence[PartitionResumeState]) -> None:
        notes = progress.notes
        if bool(notes.databases) != self._scope.has_schemas:
            how = "with" if notes.databases else "without"
            raise SourceError(
                f"The feed began {how} `databases`, which names its tables. {NEW_FEED_ADVICE}"
            )
        try:
            try:
                self._continue_at(progress)
            except LostLog as lost:
                self._take_over(progress, points, lost)
            else:
                if notes.replicated not in ("", applied_position(self._control)):
                    raise LostLog("The server has been a replica without log_slave_updates.")
        except LostLog as lost:
            self._start_over(str(lost), progress)
        else:
            _resume_tables(self._scope, self._schema, self._address.database, progress)

    def _begin_now(self, number: int) -> None:
        """Begin with a snapshot of all tables, and with the end of the log.

        number: the newest mark's number.
        """
        at = log_end(self._control)
        gtids, is_on = gtids_at_end(self._control, at)
        progress = CaptureProgress("", at, number=number, gtids=gtids)
        if gtids and is_on:
            # The end of the log may have transactions that are not in `gtid_executed` yet.
            self._continue_by_gtids(progress)
        else:
            progress.base = self._base_above(at.file)
            self._continue_at(progress)
        self._schema.begin(None)

    def _continue_at(self, progress: CaptureProgress) -> None:
        """Read the log from the place in the feed's mark. Raises `LostLog`."""
        files = log_files(self._control)
        check_contains(files, progress, self._output.position[0])
        self._open_log(progress, files[progress.at.file][0])
        if progress.identity not in ("", self._stream.identity):
            raise LostLog("This is the log of another server, or the server has started a new one.")
        progress.identity = self._stream.identity

    def _take_over(
        self, progress: CaptureProgress, points: Sequence[PartitionResumeState], lost: LostLog
    ) -> None:
        """Continue with the log of another server. Raises `lost`, with the reason if this fails."""
        ((server,),) = fetch_rows(self._control, "SELECT @@GLOBAL.server_id")
        is_same = progress.identity.endswith(f"-{server}")
        if is_same and progress.at.file >= min(log_files(self._control)):
            raise lost  # its new log gives the same GTIDs to other transactions
        try:
            overlap = Overlap.of(self._control, progress.gtids, points)
            progress.notes.read = None
            self._continue_by_gtids(progress)
        except LostLog as error:
            raise (lost if is_same else LostLog(f"{lost} {error}")) from error
        self._overlap = overlap

    def _continue_by_gtids(self, progress: CaptureProgress) -> None:
        """Read the log from the first transaction that the feed does not have. The server finds its
        place."""
        progress.at = LogPosition(0, 0)
        self._open_log(progress, "")
        progress.base = self._base_above(self._stream.at.file)
        while (event := self._log.next()).type not in binlog.BEGINS:
            self._take(event)
            if event.type == binlog.HEARTBEAT:  # it has the offset
                break
        else:
            self._stream.come_to(event)
            self._log.push_back(event)
        progress.identity = self._stream.identity

    def _open_log(self, progress: CaptureProgress, file: str) -> None:
        ((now,),) = fetch_rows(self._control, "SELECT UNIX_TIMESTAMP()")
        self._open_file(progress, file)
        # A log is known by the second in which it began, so a reset within that second would go
        # unnoticed. Nothing is read before it is over.
        if self._stream.identity.startswith(f"{now}-") and len(log_files(self._control)) == 1:
            sleep = f"SELECT SLEEP(GREATEST(0, {now} + 1.01 - UNIX_TIMESTAMP(NOW(6))))"
            fetch_rows(self._control, sleep)
            self._open_file(progress, file)

    def _open_file(self, progress: CaptureProgress, file: str) -> None:
        self._close_log()
        gtids = (MariaDBGtidSet if is_mariadb(self._control) else MySQLGtidSet)(progress.gtids)
        offset = progress.at.offset if file else FIRST_OFFSET
        stream = ChangeStream(
            self._schema, progress.at, gtids, progress.first, self._sets.decoder,
            self._prepared_earlier, self._resnapshot_if_lost,
        )  # fmt: skip
        self._output.begin(progress, stream)
        self._dump = self._connect()
        self._log = LogReader(self._dump, file, offset, self._server_id, gtids)
        while not stream.identity:
            stream.take(self._log.next())

    def _close_log(self) -> None:
        if self._dump is not None:
            drop(self._dump)
            self._stream.close()

    def _base_above(self, file: int) -> int:
        """Return the `CaptureProgress.base` that puts positions in a file above all positions in
        the feed."""
        return max(0, self._output.position[0] // STEP + 1 - file)

    def _start_over(self, why: str, progress: CaptureProgress) -> None:
        """Truncate all tables in the feed, and read all rows again. Raises `SourceError` if the
        source's settings do not allow this.

        progress: the newest one.
        """
        if not self._resnapshot_if_lost:
            raise SourceError(f"{why} So changes are missing. {RESNAPSHOT_ADVICE}")
        check_server(self._control)  # otherwise the same would soon happen again
        log.warning("All rows of %s are read again: %s", self._scope.feed, why)
        notes = progress.notes
        names = self._schema.known | {
            *self._scope.wanted(filter(None, [*(notes.tables or ()), *notes.stale]))
        }
        if not self._is_live and notes.tables is None:
            log.warning(
                "Tables that were dropped meanwhile keep their rows in %s.", self._scope.feed
            )
        self._snapshots.close()
        self._overlap = Overlap()
        self._begin_now(progress.number)
        self._output.progress.notes.replicated = check_replication(self._control)
        self._snapshots.truncate(sorted(names | self._schema.captured.keys()))
        self._output.mark()

    def _prepared_earlier(self, transaction: str, commit: LogPosition) -> set[Name] | None:
        """Return the tables of a transaction that was prepared before the stream began."""
        if commit < (self._output.progress.notes.read or commit):
            return set()  # an earlier connector has sent its changes
        return find_prepared(self._control, self._address, self._server_id ^ 1, transaction, commit)

    # ---- reading

    def read(self) -> SourceBatch | None:
        """Return the next batch, or None if nothing arrived for a moment."""
        if not self._connections:
            raise SourceUnavailable("MySQL has ended its connections.")
        batches = self._output.batches
        if not batches:
            self._step()
        return batches.popleft() if batches else None

    @property
    def is_busy(self) -> bool:
        """See `LogReader.is_busy`."""
        is_settled = self._stream.is_between_transactions and self._schema.is_settled
        if self._is_behind or not is_settled:
            return True
        return self._output.progress.reading is not None or self.progress() is not None

    @property
    def _is_settled(self) -> bool:
        """Whether the stream is past all changes in the feed, so that positions of snapshots may
        follow."""
        output = self._output
        stream = self._stream
        is_past = output.progress.first(stream.at) >= output.position[0]
        is_named = stream.at.file in stream.identities  # otherwise a new file has just begun
        return stream.is_between_transactions and is_past and is_named and not self._overlap

    def _step(self) -> None:
        snapshots = self._snapshots
        self._watch(is_idle=False)
        if snapshots.work is None and self._is_settled:
            self._between()
        if snapshots.work is not None:
            with self._postponing_altered_tables():
                if next(snapshots.work, True):
                    snapshots.work = None
        elif not self._output.batches:
            self._send(self._streamed())

    @contextlib.contextmanager
    def _postponing_altered_tables(self) -> Iterator[None]:
        """A table that is being altered is read later."""
        try:
            yield
        except import_driver().MySQLError as error:
            if error.args[0] not in BUSY | NO_SUCH_TABLE:
                raise
            self._read_later()
        except ColumnTypeMismatch as error:
            self._read_later()
            if error.table in self._schema.captured.values():
                raise

    def _read_later(self) -> None:
        self._snapshots.work = None
        self._snapshots.drop_pending()
        self._later = system.monotonic() + self._pauses.next_s()
        self._schema.read_catalog()

    def _send(self, changes: list[RowChange]) -> None:
        stream = self._stream
        needs = self._schema.pending
        if self._is_live:
            self._snapshots.begin_empty(needs.created)
            self._snapshots.note(changes)
        needs.created.clear()
        if self._overlap:
            first = stream.released - len(stream.out) - len(changes)
            for share, lacking in self._overlap.shares(stream.gtid, changes, first):
                self._output.send(share, lacking)
            if stream.is_between_transactions:
                self._overlap.passed(stream.gtid)
        elif changes:
            self._changed_at = system.monotonic()
            self._output.send(changes)

    def _streamed(self) -> list[RowChange]:
        """Return the next changes of the log, up to a size limit or to the place of rows that
        wait."""
        stream = self._stream
        stop = self._snapshots.stop
        size = 0
        stream.saw_ddl = False
        while len(stream.out) <= self._rows_max and size < CHUNK_BYTES:
            if stream.committed_changes is not None:
                size += next(stream.committed_changes, 0)
            elif stream.is_between_transactions and stop is not None and stream.at >= stop:
                break
            else:
                asked_at = system.monotonic()
                event = self._log.next()
                self._take(event)
                if event.type in binlog.HEARTBEATS:
                    self._waited_s += min(system.monotonic() - asked_at, HEARTBEAT_NS / 1e9)
                    self._is_behind = False
                    self._watch(is_idle=stream.is_between_transactions)
                    break
            if stream.is_between_transactions and self._has_work():
                break
        # A change is held back until it is known whether it is the last of its transaction.
        is_open = stream.committed_changes is not None and stream.released > 0
        taken = stream.out[: len(stream.out) - is_open]
        stream.out = stream.out[len(taken) :]
        return taken

    def _take(self, event: binlog.Event) -> None:
        self._stream.take(event)
        self._read_at = event.seconds or time.time()

    def _has_work(self) -> bool:
        """Whether the reader should not wait for the next transaction."""
        if self._stream.saw_ddl or self._overlap or (not self._is_live and self._is_settled):
            return True
        self._is_behind = system.is_readable(self._dump._sock)  # noqa: SLF001
        return not self._is_behind or system.monotonic() >= self._watched_at + 2 * WATCH_S

    def _watch(self, *, is_idle: bool) -> None:
        """Notice changes that the log will never have.

        is_idle: whether the server has just said that it has nothing more.
        """
        now = system.monotonic()
        stream = self._stream
        if now < self._watched_at + (WATCH_S if is_idle else 2 * WATCH_S) or stream.out:
            return
        self._watched_at = now
        replicated = check_replication(self._control)
        if replicated != self._output.progress.notes.replicated:
            raise SourceUnavailable(
                "The server has applied changes of another without logging them."
            )
        end = log_end(self._control)
        if not is_idle or self._stuck != stream.at:
            self._stuck = stream.at if end > stream.at else None
            self._waited_s = 0.0
        if end < stream.at or self._waited_s >= STUCK_S:  # as after RESET MASTER
            raise LostLog("it has started a new one")
        if is_idle and end == stream.at and now >= self._looked_at + CATALOG_INTERVAL_S:
            self._schema.read_catalog()
            self._looked_at = system.monotonic()

    def _between(self) -> None:
        """Do the work that is possible only between two transactions, once the stream is past the
        feed."""
        stream = self._stream
        output = self._output
        snapshots = self._snapshots
        progress = output.progress
        self._is_live = True
        if self._schema.pending.lost is not None:
            self._start_over(self._schema.pending.lost, progress)
            return
        self._schema.settle(stream.at)
        self._show_warnings()
        for request in [request for request in self._requests if request.empties]:
            self._requests.remove(request)
            self._schema.pending.rebuilt.append(request.table)
            request.number = progress.number + 1
        has_changed = snapshots.take_needs() or self._schema.has_new_tables
        while self._requests and len(progress.asked) < QUEUED_MAX:
            request = self._requests.popleft()
            progress.asked.append(request.table)
            request.number = progress.number + 1
            has_changed = True
        now = system.monotonic()
        due_at = min(output.marked_at + MARK_S, self._changed_at + QUIET_S)
        if has_changed or (stream.restart_at > output.marked and now >= due_at):
            output.mark()
        elif snapshots.stop is not None or now >= self._later:
            with self._postponing_altered_tables():
                snapshots.step()
                if snapshots.stop is not None:
                    self._pauses.reset()

    def _complete(self, progress: CaptureProgress) -> None:
        progress.wanted = self._scope.choice.stored()
        progress.notes.databases = self._scope.databases if self._scope.has_schemas else []
        self._schema.note(progress.notes)
        self._snapshots.complete(progress)

    def _show_warnings(self) -> None:
        of_server = {"filters": self._filter_warning, "retention": self._retention_warning}
        shown = {subject: text for subject, text in of_server.items() if text}
        replace_warnings(self._warnings, self._schema.warnings | shown, log)

    # ---- requests of the source

    def ask_for(self, table: str, *, empties: bool = False) -> SnapshotRequest:
        """Request a snapshot of a table."""
        request = SnapshotRequest(self._scope.named(table), empties=empties)
        known = self._schema.captured
        if request.table not in known:
            raise not_captured(self._scope.feed, table, hint(table, known))
        self._requests.append(request)
        return request

    def has_asked(self, request: SnapshotRequest) -> bool:
        """Whether the feed has recorded a request for a snapshot."""
        return 0 < request.number <= self.confirmed

    def progress(self) -> SnapshotProgress | None:
        """See `Source.progress`. Another thread calls this."""
        return self._snapshots.progress() if self._dump is not None else None

    def consistency(self) -> consistency.ConsistentPoint | None:
        """Return which tables are incomplete after the last transaction; None if unknown."""
        output = self._output
        schema = self._schema
        is_known = self._is_live and schema.is_settled and not schema.pending.lost
        if output.progress.reading is not None:
            tables = [consistency.ALL_TABLES]
        elif is_known and not any(batch.changes for batch in output.batches):
            tables = self._snapshots.waiting
        else:
            return None
        in_transaction = not self._stream.is_between_transactions
        return consistency.ConsistentPoint(frozenset(tables), in_transaction)

    def log_end(self) -> LogEnd:
        """See `Database.log_end`."""
        return LogEnd(log_end(self._control))

    def first_number(self, place: LogPosition) -> int:
        """Return the first number of the feed position for a place in the log. Thread-safe."""
        return self._output.progress.first(place)

    def room_after(self, end: LogEnd, count: int) -> BatchBoundary | None:
        """Reserve `count` positions once all changes up to `end` were returned; else None."""
        stream = self._stream
        output = self._output
        schema = self._schema
        if output.batches or stream.out or stream.at < end.position or not self._is_settled:
            return None
        if not schema.is_settled or schema.pending.lost or not self._snapshots.has_read(end):
            return None
        position = output.position
        if count:
            self._snapshots.forget_rows()
            position = output.reserve(count)
        return BatchBoundary(
            position, json.dumps([stream.at, str(stream.gtids)]), {**self._snapshots.scan_times}
        )

    def is_left(self) -> bool:
        """Whether the server is shutting down, which it reports only in reply to a
        request."""
        try:
            self._control.ping(reconnect=False)
        except import_driver().MySQLError:
            self.close()
            return True
        return False

    def lag(self) -> MySQLLag:
        """See `MySQLSource.lag`."""
        if self._retention_warning is not None:
            self._retention_warning = short_retention_warning(self._control, self._service)
        sizes = {number: size for number, (_, size) in log_files(self._control).items()}
        behind = bytes_behind(sizes, self._stream.restart_at)
        since = self._stream.waits_since or self._read_at
        seconds = max(0.0, time.time() - since) if behind and since else 0.0
        return MySQLLag(behind, seconds, kept_seconds(self._control, self._service))

    def close(self) -> None:
        """Disconnect from the server."""
        with contextlib.suppress(import_driver().MySQLError):
            self._snapshots.close()
        self._close_log()
        while self._connections:
            drop(self._connections.pop())


def _resume_tables(scope: Scope, schema: Schema, database: str, progress: CaptureProgress) -> None:
    """Find the tables that have to be read again because of what an earlier connector did."""
    notes = progress.notes
    before = scope.with_choice(notes.databases, TableChoice.from_stored(progress.wanted))
    if (before.databases, progress.wanted) != (scope.databases, scope.choice.stored()):
        notes.catalogue = 0
    schema.begin(notes)
    rebuilt = schema.pending.rebuilt
    captured = schema.captured
    rebuilt += captured if ALL_TABLES in notes.stale else scope.wanted(notes.stale)
    rebuilt += sorted(captured.keys() - before.wanted(captured))
    # Release 0.1 or 0.2 has stored this progress, and has captured some tables wrongly.
    if progress.is_old:
        for name, why in wrong_tables(database, schema).items():
            log.info("The table %s is read again once: %s.", name, why)
            rebuilt.append(name)
