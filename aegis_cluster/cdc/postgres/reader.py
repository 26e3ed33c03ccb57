"""Captures a PostgreSQL database: reads its stream of changes, and makes snapshots of its tables.

Slot and publication are created on demand. The stream begins first, and existing rows are read in
chunks between its transactions. The slot is confirmed up to the last commit in the feed, or up to
the end of the server's log while tables are quiet, so that the server keeps no more log than
needed.

The output is settled once the stream is past all that the feed has. The table watch compares the
catalog with the `basis`, the definitions that the feed's rows match.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.cdc.checks import require
from aegis_cluster.cdc.consistency import ALL_TABLES, ConsistentPoint
from aegis_cluster.cdc.pace import AdaptiveLinger
from aegis_cluster.cdc.postgres.checks import preconditions
from aegis_cluster.cdc.postgres.chunks import Snapshots
from aegis_cluster.cdc.postgres.confirming import SlotConfirmer
from aegis_cluster.cdc.postgres.connection import (
    LOCK_MS,
    connect_reader,
    import_driver,
    lsn_of,
    query_runner,
    rows_encoding,
)
from aegis_cluster.cdc.postgres.output import MarkToken, Output
from aegis_cluster.cdc.postgres.publication import Publication
from aegis_cluster.cdc.postgres.retention import (
    PostgresLag,
    RetainedLog,
    dropped_slot_message,
    retained_log,
    retention_warning,
)
from aegis_cluster.cdc.postgres.slot import SlotStream
from aegis_cluster.cdc.postgres.snapshot import (
    ANNOUNCED,
    DONE,
    READING,
    SnapshotProgress,
    behind,
    unseen,
)
from aegis_cluster.cdc.postgres.stream import PREFIX, ChangeStream, PutBack
from aegis_cluster.cdc.postgres.system_catalog import SystemCatalog
from aegis_cluster.cdc.postgres.table_watch import CATALOG_INTERVAL_S, TableWatch
from aegis_cluster.cdc.source import (
    CHUNK_BYTES,
    NEW_FEED_ADVICE,
    RESNAPSHOT_ADVICE,
    BatchBoundary,
    SourceBatch,
    replace_warnings,
)
from aegis_cluster.errors import SourceError, SourceUnavailable
from aegis_cluster.host import system

if TYPE_CHECKING:
    from aegis_cluster.cdc.envelope import EncodedChange
    from aegis_cluster.cdc.names import Tables
    from aegis_cluster.cdc.postgres.options import Options
    from aegis_cluster.cdc.source import PartitionResumeState

WAIT_S: Final = 0.05
"""The longest wait for changes, in seconds."""
LINGER_S: Final = 0.001
"""The time for which a batch waits for further changes, in seconds."""
BEHIND_MS = 20
CATCH_UP_S = 0.002
"""If the server sends a transaction more than `BEHIND_MS` after its commit, more of them follow
soon. The reader then waits `CATCH_UP_S` for them."""
WITH_FAILOVER: Final = 17_00_00
"""From this version on, standbys may copy a slot and continue with it."""
TWO_COMMITS_BYTES: Final = 80
"""The least that two commits take in the log. A slot that is nearer to the feed's last commit has
passed no other."""
GUARD_S: Final = 0.4
"""The interval between checks that no migration has made the application's writes fail."""
GUARD_SHARE: Final = 0.01
"""With many tables, these checks take at most this share of the time."""
_WAITING: Final = """
SELECT backend_xid::text FROM pg_stat_activity
WHERE wait_event = 'SyncRep' AND backend_xid IS NOT NULL
UNION SELECT own.transactionid::text FROM pg_locks own
    JOIN pg_locks written USING (virtualtransaction)
    LEFT JOIN pg_stat_activity a ON a.pid = own.pid
WHERE current_setting('synchronous_standby_names') <> '' AND a.state IS NULL
    AND own.locktype = 'transactionid' AND own.mode = 'ExclusiveLock'
    AND written.mode IN ('RowExclusiveLock', 'AccessExclusiveLock')
    AND written.database = (SELECT oid FROM pg_database WHERE datname = current_database())
    AND written.relation IN (SELECT relid FROM pg_get_publication_tables(%s))
"""
"""Selects the transactions whose commits may be waiting for a standby. The server hides that for
the sessions of other users, so each of those counts if it has written to a published table."""

log = logging.getLogger(__name__)


class PostgresReader:
    """Reads changes and snapshots. Only the source's thread uses it, except for `confirm`,
    `progress` and `interrupt`.

    on_tables, warnings: those of the source.
    slot_ms: the timeout for creating a slot.
    blocked: gets a warning for each table whose updates fail because it is published.
    """

    def __init__(
        self,
        options: Options,
        on_tables: Callable[[Tables], None],
        warnings: dict[str, str],
        rows_max: int,
        slot_ms: int,
        blocked: dict[str, str],
    ) -> None:
        self._options = options
        self._slot = options.slot
        self._rows_max = rows_max
        self._slot_ms = slot_ms
        self._control = connect_reader(options.dsn)
        self._ask = query_runner(self._control)
        self._reading: Any = None
        self._slot_stream: SlotStream | None = None
        self._stream = ChangeStream(lambda relation: self._watch.described(relation))
        self._publication = Publication(self._ask, options.slot)
        system_catalog = SystemCatalog(
            self._ask, options.database, options.feed, options.tables, self._publication, warnings
        )
        self._output = Output(system_catalog)
        self._watch = TableWatch(
            system_catalog, self._publication, self._output, self._stream, on_tables
        )
        self._snapshots = Snapshots(
            self._ask,
            system_catalog,
            self._publication,
            self._output,
            self._stream,
            self._watch.published,
        )
        self.ask_for = self._snapshots.ask_for
        self.has_asked = self._snapshots.has_asked
        self.progress = self._snapshots.progress
        self._confirming = SlotConfirmer(self._output)
        self.confirm = self._output.confirm
        self._blocked = blocked
        self._guarded: object = None
        """The server's transactions at the last check of the application's writes."""
        self._guard_at = 0.0
        self._has_slot = False
        self._wal_end = 0
        self._pace = AdaptiveLinger()
        self._has_read_all = False
        self._failure: SourceUnavailable | None = None
        """The error that ended reading, or None."""

    # ---- starting

    def share_signal_tables(self, names: Collection[str]) -> None:
        """See `SourceThread.signal_tables`."""
        self._snapshots.signal_tables = names

    def start(self, points: Sequence[PartitionResumeState], *, is_stuck: bool = False) -> None:
        """Continue the stream and snapshots, or begin with a new slot.

        is_stuck: the server has refused to send a part of its log.
        """
        self._check_server()
        output = self._output
        slot = self._slot
        ((server,),) = self._ask("SELECT system_identifier::text FROM pg_control_system()")
        output.position = max((point.position for point in points), default=(0, 0))
        progress, self._snapshots.lacking = SnapshotProgress.stored(points, server)
        self._snapshots.partitions = len(points)
        ((end,),) = self._ask("SELECT pg_current_wal_lsn()::text")
        if lsn_of(end) < output.position[0]:
            raise SourceError(
                f"The server is an older copy: its log is at {end}, behind what the feed has."
                f" {NEW_FEED_ADVICE}"
            )
        rows = self._ask(
            "SELECT active_pid, wal_status, confirmed_flush_lsn::text FROM pg_replication_slots"
            " WHERE slot_name = %s",
            slot,
        )
        pid, status, confirmed = rows[0] if rows else (None, "lost", "")
        self._has_slot = bool(rows)
        if rows and progress is None:
            raise SourceError(
                f"The slot {slot} exists, and may be another feed's. Give the source another name"
                f" or slot, or drop it: SELECT pg_drop_replication_slot('{slot}'). Either way all"
                " rows are captured again, so an outbox may repeat messages. If the feed is in an"
                " application's directory, `aegis cluster up --from DIRECTORY` keeps its position."
            )
        if pid is not None:
            raise SourceUnavailable(
                f"The slot {slot} is in use by the server's process {pid}. If its connector is"
                " frozen or cut off, the server frees it after wal_sender_timeout."
            )
        is_ours = self._publication.load()
        self._guard_writes()
        is_lost = not is_ours or status == "lost" or is_stuck
        # `ANNOUNCED`: the slot was about to be created, and nothing was read.
        is_new = progress is None or progress.stage == ANNOUNCED
        if not is_new and is_lost and not self._options.again_if_lost:
            raise SourceError(
                f"The slot or the publication {slot} is lost (dropped or renamed, or it kept more"
                " than keeps_max or the server allows), so changes are missing."
                f" {RESNAPSHOT_ADVICE}"
            )
        if not is_new and not is_lost:
            is_lost = self._has_passed_feed(points, lsn_of(confirmed))
        self._watch.start()
        if progress is not None and not is_new and not is_lost:
            output.progress = progress
            progress.number = max(progress.number, lsn_of(confirmed))
            if lsn_of(confirmed) <= output.position[0]:
                # The stream expects the slot to send the feed's last commit again.
                self._stream.awaited = output.position[0]
            self._begin_stream()
            return
        if not is_new:
            log.warning("Changes of the slot %s are lost, so all rows are read again.", slot)
        output.progress = SnapshotProgress(
            server, number=0 if progress is None else progress.number
        )
        self._snapshots.is_first = progress is None
        output.mark()  # the slot is created once the feed has this mark

    def _has_passed_feed(self, points: Sequence[PartitionResumeState], confirmed: int) -> bool:
        """Whether the slot has given up changes that the feed lacks. Raises `SourceError` then,
        unless all rows may be read again."""
        passed = behind(points, confirmed)
        has_passed = bool(passed)
        may_have_lost = any(point.may_have_lost for point in passed)
        cause = "was restored or recovered" if may_have_lost else ""
        if all(point.is_restored for point in points):  # which may be that of any release
            is_far = confirmed - self._output.position[0] >= TWO_COMMITS_BYTES
            # Also count partitions that a release up to 0.3 has written (`is_inherited`).
            marked = [point._replace(is_inherited=False) for point in points]
            has_passed = is_far and bool(behind(marked, confirmed))
            cause = "is from a backup"
        if has_passed and not self._options.again_if_lost:
            why = f"Another client has moved the slot {self._slot}"
            if cause:
                why = (
                    f"The feed {cause}, and the slot {self._slot} has advanced since, or another"
                    " client has moved it"
                )
            raise SourceError(f"{why}. So changes may be missing. {RESNAPSHOT_ADVICE}")
        return has_passed

    def _check_server(self) -> None:
        if self._ask("SELECT pg_is_in_recovery()") == [(True,)]:
            raise SourceUnavailable("The server is a standby; waiting until it leads.")
        require(preconditions(self._ask, self._options))

    def _create_slot(self) -> None:
        """Create the slot, truncate the feed's tables, and begin to read."""
        if self._has_slot:
            self._ask("SELECT pg_drop_replication_slot(%s)", self._slot)
        # This waits for all open transactions, and counts as waiting for locks, but blocks no other
        # session.
        self._ask(f"SET statement_timeout = {self._slot_ms}; SET lock_timeout = 0")
        options = ", failover => true" if self._control.server_version >= WITH_FAILOVER else ""
        ((point,),) = self._ask(
            f"SELECT lsn::text FROM pg_create_logical_replication_slot(%s, 'pgoutput'{options})",
            self._slot,
        )
        self._ask(f"SET statement_timeout = 0; SET lock_timeout = {LOCK_MS}")
        output = self._output
        output.position = (lsn_of(point) - 1, 0)  # below the commit of every later change
        output.is_settled = True
        if not self._snapshots.is_first:
            names = sorted(self._publication.tables.keys() | self._watch.basis.keys())
            output.batches.append(output.truncated(names))
        self._watch.reset()
        output.progress.stage = READING
        output.mark(lsn_of(point))
        self._begin_stream()

    def _begin_stream(self) -> None:
        options = {
            "proto_version": "2",
            "publication_names": self._publication.quoted,
            "streaming": "true",
            "messages": "true",
        }
        replication = connect_reader(
            self._options.dsn,
            connection_factory=import_driver().extras.LogicalReplicationConnection,
            client_encoding=rows_encoding(self._control),
        )
        self._slot_stream = SlotStream(replication, self._slot, options)
        self._check_slot(self._slot_stream)
        # The feed may have these transactions, while other readers do not see them yet.
        self._stream.delivered_xids.update(
            (int(xid), None) for (xid,) in self._ask(_WAITING, self._slot)
        )
        self._reading = connect_reader(self._options.dsn)
        self._snapshots.begin(self._reading, self._rows_max)

    # ---- reading

    def read(self) -> SourceBatch | None:
        """Return the next batch, or None if there is none yet."""
        batches = self._output.batches
        if self._failure is not None:
            raise self._failure
        if batches:
            return batches.popleft()
        if self._slot_stream is not None:
            self._slot_stream.confirm(self._confirming.lsn)
            try:
                self._step(self._slot_stream)
            except PutBack:
                self._start_over(self._slot_stream)
        elif self._output.is_committed(self._output.progress.number):
            self._create_slot()
        else:
            time.sleep(LINGER_S)  # until the feed has the first mark
        return batches.popleft() if batches else None

    def _step(self, slot: SlotStream) -> None:
        """Read rows of a snapshot or changes of the stream."""
        stream = self._stream
        output = self._output
        snapshots = self._snapshots
        if snapshots.read_whole():  # a table without a key is read whole, not in chunks
            return
        if stream.is_between_transactions:
            if output.is_settled:
                snapshots.take_requests()
                self._watch.check_if_due()
            snapshots.begin_next()
            if snapshots.is_reading_whole:
                return
        changes = self._streamed(slot)
        is_behind = bool(changes) and slot.sent_ms - changes[-1].ts_ms > BEHIND_MS
        self._has_read_all = not (is_behind or slot.is_awaited or stream.has_stopped_early)
        # Request a snapshot if a row has changed its key without its TOAST values.
        mark = snapshots.read_torn() if changes else None
        if changes:
            output.position = max(output.position, changes[-1].position)
        elif stream.is_between_transactions:
            # All changes that were sent have been returned. The rest of the server's log has none
            # for this slot.
            stream.passes(slot.server_lsn)
            self._wal_end = max(stream.end_lsn, slot.server_lsn)
        upto = max(stream.end_lsn, self._wal_end)
        more = bool(changes) or self.is_busy
        if changes:
            token = MarkToken(0 if mark is None else output.progress.number)
            output.batches.append(SourceBatch(changes, mark, token=token, more=more))
        if self._is_mark_due(slot):
            self._confirming.mark(upto, more=more)
        # The stream has reached the watermark message of a snapshot's chunk.
        if stream.reached is not None:
            reached = stream.reached
            stream.reached = None
            snapshots.arrive(*reached)

    def _is_mark_due(self, slot: SlotStream) -> bool:
        """A mark must follow all that any partition has, and must not hide that one lacks rows."""
        stream = self._stream
        output = self._output
        if not stream.is_between_transactions or self._snapshots.owes_rows:
            return False
        is_past = output.is_settled or stream.end_lsn > output.position[0]
        upto = max(stream.end_lsn, self._wal_end)
        # Awaited: the server's commits wait for this slot, as for a synchronous standby.
        return is_past and self._confirming.is_due(upto, is_awaited=slot.is_awaited)

    def _streamed(self, slot: SlotStream) -> list[EncodedChange]:
        """Return the changes that the slot has sent, up to a size limit or to the place of a chunk.
        The call is limited in time, since a server whose log others write to may send keepalives
        without end."""
        stream = self._stream
        size = 0
        until = system.monotonic() + WAIT_S
        gather_s = 0.0 if self.is_busy or slot.is_awaited else self._pace.gather_s
        out = stream.out
        seen = held = len(out)
        while len(out) <= self._rows_max and size < CHUNK_BYTES and stream.reached is None:
            if stream.is_replaying:
                size += stream.replay(self._rows_max, CHUNK_BYTES - size)
                continue
            if stream.is_between_transactions and out and self._is_mark_due(slot):
                break
            taken = stream.take_from(slot.read(), self._rows_max, CHUNK_BYTES - size)
            size += taken
            if not taken:
                if (
                    len(out) > seen
                    and gather_s > LINGER_S
                    and system.monotonic() < until + gather_s
                ):
                    is_behind = slot.sent_ms - out[-1].ts_ms > BEHIND_MS
                    if is_behind or seen == held:
                        time.sleep(CATCH_UP_S if is_behind else gather_s)
                        seen = len(out)
                        continue
                left_s = until - system.monotonic()
                wait_s = min(LINGER_S, left_s) if len(out) > held else left_s
                if self._output.batches or left_s <= 0 or not slot.wait(wait_s):
                    break
        stream.write()
        self._pace.read(len(out) - held)
        # A change is held back until it is known whether it is the last of its transaction. One of
        # a complete transaction is not, since `end_lsn` already confirms it.
        keep = 1 if out and not out[-1].is_last else 0
        stream.out = out[len(out) - keep :]
        return out[: len(out) - keep]

    # ---- the slot

    def _start_over(self, slot: SlotStream) -> None:
        """Handle a server that was restored from an older copy and has new changes since. The feed
        has changes that the server does not have, and would skip new ones."""
        if not self._options.again_if_lost:
            raise SourceError(
                "The server is an older copy of the one that filled the feed, and has new changes."
                f" {RESNAPSHOT_ADVICE}"
            )
        self._drop_slot(slot)
        raise SourceUnavailable("The server is an older copy; all rows are read again.")

    def _drop_slot(self, slot: SlotStream) -> None:
        slot.close(0)
        self._ask(
            "SELECT pg_terminate_backend(active_pid, 5000) FROM pg_replication_slots WHERE"
            " slot_name = %s AND active_pid IS NOT NULL", self._slot,
        )  # fmt: skip
        self._ask("SELECT pg_drop_replication_slot(%s)", self._slot)

    def _check_slot(self, slot: SlotStream) -> RetainedLog | None:
        have = retained_log(self._ask, self._slot)
        slot.is_awaited = have is not None and have.is_standby
        return have

    def tend(self, keeps_max: int | None) -> str | None:
        """Drop the slot if it retains more WAL than `keeps_max`, or return a warning, if any."""
        have = None if self._slot_stream is None else self._check_slot(self._slot_stream)
        if self._slot_stream is None or have is None:
            return None
        if not have.is_above(keeps_max):
            return retention_warning(self._slot, have, keeps_max)
        self._drop_slot(self._slot_stream)
        self._failure = SourceUnavailable(dropped_slot_message(self._slot, have))
        log.warning(str(self._failure))
        return None

    def lag(self) -> PostgresLag:
        """See `PostgresSource.lag`."""
        have = retained_log(self._ask, self._slot)
        now_ms = time.time_ns() // 1_000_000
        since_ms = self._stream.commit_ms or now_ms
        size = 0 if have is None else have.size
        return PostgresLag(max(0, size), max(0.0, (now_ms - since_ms) / 1000))

    # ---- for the source

    @property
    def is_busy(self) -> bool:
        """See `LogReader.is_busy`."""
        return self._snapshots.is_busy

    @property
    def may_pause(self) -> bool:
        """Whether it has returned all that the server has sent, and no commit waits for it."""
        is_done = self._stream.is_between_transactions and not self._output.batches
        return self._has_read_all and is_done and not self.is_busy

    def consistency(self) -> ConsistentPoint | None:
        """Return which tables are incomplete after the last transaction; None if unknown."""
        output = self._output
        is_open = not self._stream.is_between_transactions
        if output.progress.stage != DONE:
            return ConsistentPoint(frozenset([ALL_TABLES]), is_open)
        if not output.is_settled or any(batch.changes for batch in output.batches):
            return None
        # Check for new partitions and enum members, which the stream does not report.
        self._watch.doubt()
        if not is_open and not self._snapshots.is_reading_whole:
            self._watch.make_sure()
        tables = frozenset(".".join(asked.name) for asked in output.progress.asked)
        return ConsistentPoint(tables, is_open) if self._watch.is_sure else None

    def log_end(self) -> int:
        """See `Database.log_end`. The message makes the server send all that precedes it."""
        ((lsn,),) = self._ask("SELECT pg_logical_emit_message(true, %s, '')::text", PREFIX)
        self._watch.look_at = 0.0  # the stream does not show all that was altered
        return lsn_of(lsn)

    def room_after(self, end: int, count: int) -> BatchBoundary | None:
        """Reserve `count` positions once all changes up to `end` were returned; else None."""
        stream = self._stream
        output = self._output
        is_past = stream.end_lsn >= end and stream.is_between_transactions and output.is_settled
        if not is_past or output.batches or self.is_busy or not self._watch.look_at:
            return None
        positions = [output.next() for _ in range(count)]
        return BatchBoundary(
            positions[0] if positions else output.position, unseen(self._ask, stream.delivered_xids)
        )

    def is_left(self) -> bool:
        """Whether the server is shutting down, and so has closed its connections.

        This is called all the while, even if the feed is unavailable, so it also guards the writes.
        """
        try:
            # This fails once the connection has ended. Data may also arrive without a request.
            if system.is_readable(self._control):
                self._ask("SELECT 1")
            if self._slot_stream is not None and system.monotonic() >= self._guard_at:
                self._guard_writes()
        except import_driver().Error:
            if not self._control.closed:  # the check has met a migration
                return False
            if self._slot_stream is not None:
                self._slot_stream.close(self._confirming.lsn)
            return True
        return False

    def _guard_writes(self) -> None:
        """Repair or name the published tables that the application cannot update."""
        begun = system.monotonic()
        transactions = self._ask("SELECT pg_current_snapshot()::text")
        if transactions != self._guarded or self._blocked:
            left = self._publication.repair()
            remedies = {t.name: f"{t.problem} {t.remedy(self._publication.quoted)}." for t in left}
            replace_warnings(self._blocked, remedies, log)
            self._guarded = transactions
        now = system.monotonic()
        self._guard_at = now + max(GUARD_S, min((now - begun) / GUARD_SHARE, CATALOG_INTERVAL_S))

    def interrupt(self) -> None:
        """Cancel a statement that may take long. Another thread calls this."""
        self._control.cancel()

    def close(self) -> None:
        """Confirm the changes that the feed has, and disconnect."""
        with contextlib.ExitStack() as parts:  # in reverse order, even if some of them raise
            for connection in (self._control, self._reading):
                if connection is not None:
                    parts.callback(connection.close)
            parts.callback(self._stream.close)
            if self._slot_stream is not None:
                parts.callback(self._slot_stream.close, self._confirming.lsn)
