"""Captures SQLite: reads and trims the log that the triggers of `schema` write.

The ids of the log are the positions. They rise with commits, since SQLite has one writer at a time.
A read transaction sees the log and the tables at the same moment. So a snapshot reads a chunk after
the end of the log, and the chunk includes exactly the changes before it.

`PRAGMA schema_version` shows whether tables have changed. Then missing or outdated triggers are
created again, and the table's rows are read again, since changes may have been missed. A *truncate*
comes first if deletes may have been missed.

A change is trimmed only once it is in the change feed. All transactions are short, so that writers
need not wait. A file that is older than its feed, such as a restored copy, is detected and read
again: its log lacks the ids that the feed has, or has given them to later changes.

In the feed, a position is a pair: an id of the log, and a counter within that id. `floor` is the
feed's highest position. Candidates are log entries for rows that OR REPLACE might have deleted, and
are skipped.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import shlex
import sqlite3
import uuid
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.cdc.consistency import ConsistentPoint
from aegis_cluster.cdc.edits.decision import SourceDefinition
from aegis_cluster.cdc.envelope import RowChange, changes_of_row
from aegis_cluster.cdc.names import Tables, hint, without_case
from aegis_cluster.cdc.source import (
    CHUNK_BYTES,
    BatchBoundary,
    Installation,
    SourceBatch,
    not_captured,
)
from aegis_cluster.cdc.source_thread import SourceThread
from aegis_cluster.cdc.sqlite.checks import check_database
from aegis_cluster.cdc.sqlite.commits import CommitWatcher
from aegis_cluster.cdc.sqlite.file import (
    BUSY_TIMEOUT_S,
    CANDIDATE,
    GONE,
    NEW_ENTRIES_SQL,
    START,
    CapturedFile,
)
from aegis_cluster.cdc.sqlite.probe import SQLiteInspector
from aegis_cluster.cdc.sqlite.removal import installation_in, uninstall_from
from aegis_cluster.cdc.sqlite.schema import (
    LOG,
    SETUP,
    SNAPSHOTS,
    log_columns,
)
from aegis_cluster.cdc.sqlite.snapshots import ConfirmToken, Snapshots, without_keys
from aegis_cluster.cdc.sqlite.table_rows import (
    image_of,
    size_of,
)
from aegis_cluster.cdc.sqlite.triggers import Triggers
from aegis_cluster.cdc.table_choice import TableChoice
from aegis_cluster.databases.address import sqlite_path
from aegis_cluster.errors import AegisError, SourceError, SourceUnavailable
from aegis_cluster.host import system
from aegis_cluster.schemas.catalog import SQLITE

if TYPE_CHECKING:
    from aegis_cluster.cdc.checks import CaptureCheck
    from aegis_cluster.cdc.progress import SnapshotProgress
    from aegis_cluster.cdc.source import PartitionResumeState

POLL_S: Final = 0.02
"""The interval between checks of a database that has changed recently."""
POLL_S_MAX: Final = 0.1
"""The interval after a longer time without changes."""
BACKOFF: Final = 0.01
"""Between these two, the interval is this share of the time without changes."""
IDLE_S: Final = 0.5
"""A `read` without changes returns after this time, in seconds."""
QUIET_S: Final = 0.3
TRIM_S: Final = 5.0
TRIM_WAIT_MS: Final = 50
TRIM_ROWS: Final = 20_000
TRIM_BYTES: Final = 16 << 20
"""Confirmed changes are deleted from the log after QUIET_S without a write, or once they reach
TRIM_ROWS or TRIM_BYTES, and at most every TRIM_S. Trimming is rare because a writer without a busy
timeout fails meanwhile."""
_ID_MAX: Final = 2**63 - 1
_POSITIONS: Final = "positions"
"""The key of the positions that the feed's partitions had when the file last gave something up."""
_READ_TO: Final = "read_to"
"""The state that holds the position at which the last snapshot had ended."""
log = logging.getLogger(__name__)


class SQLiteSource(SourceThread["_Database"]):
    """A SQLite database file. Changes of all processes that write to it are captured.

    tables: names or patterns; None: all.
    exclude: names or patterns of tables to leave out.
    name: the feed's name; None: the file's name without its suffix.

    The file gets tables and triggers whose names begin with `_aegis_cdc`. Only one feed at a time
    can capture it. `PRAGMA journal_mode = WAL` is not needed, but lets writers and readers work at
    the same time.

    Its methods are for this package.
    """

    def __init__(
        self,
        path: str | Path,
        *,
        tables: str | Sequence[str] | None = None,
        exclude: str | Sequence[str] = (),
        name: str | None = None,
    ) -> None:
        self._path = Path(sqlite_path(path))
        self._place = self._path.name
        super().__init__(name or self._path.stem)
        self._choice = TableChoice.of(tables, exclude)
        self.definition = SourceDefinition.of(SQLITE, self._choice)
        self._commits = CommitWatcher(self._path)
        self._active_at = 0.0
        """The time of the start, or of the last batch."""
        self._has_read = self._is_current = False

    last_change: tuple[int, int] | None = None
    """The id and the time of the feed's newest change. The connector sets it before `open`."""

    async def open(self, feed: str, points: Sequence[PartitionResumeState], rows_max: int) -> None:
        """See `Source.open`."""
        self._has_read = self._is_current = False
        self._active_at = system.monotonic()

        def start() -> None:
            self._database = _Database(
                self._path,
                self._choice,
                feed,
                points,
                rows_max,
                self.on_tables,
                self.warnings,
                self.last_change,
            )
            self._database.share_signal_tables(self.signal_tables)

        await self._begin(start)

    async def read(self) -> SourceBatch:
        """See `Source.read`."""
        database = self._opened()
        until = system.monotonic() + IDLE_S
        if self._is_current:
            await self._wait_for_commit(until)  # changes during a pause are in one batch
        while True:
            batch = await self._run(database.read)
            if batch is not None:
                self._active_at = system.monotonic()
            if batch is not None or not self._has_read or self._is_over(until):
                self._has_read = True
                self._is_current = batch is None or not batch.more
                return batch or SourceBatch(more=False)
            await self._wait_for_commit(until)

    async def _wait_for_commit(self, until: float) -> None:
        """Pause once, and go on pausing while an idle database stays unchanged."""
        while True:
            idle_s = system.monotonic() - self._active_at
            pause_s = max(POLL_S, min(BACKOFF * idle_s, POLL_S_MAX))
            await asyncio.sleep(pause_s)
            if pause_s == POLL_S or self._thread is None or self._is_over(until):
                return
            if self._commits.may_have_changed():
                return

    def _is_over(self, until: float) -> bool:
        return system.monotonic() >= until or self.is_checkpoint_wanted()

    async def _interrupt(self) -> None:
        self._commits.close()  # the last connection checkpoints, which is the thread's work

    feed_positions: Sequence[tuple[int, int]] = ()
    """The connector sets them before it confirms a batch."""

    async def confirm(self, token: Any) -> None:
        """See `Source.confirm`."""
        if isinstance(token, ConfirmToken):
            await self._run(lambda: self._opened().confirm(token, self.feed_positions))

    without_keys = staticmethod(without_keys)

    async def snapshot(self, table: str) -> None:
        """See `Source.snapshot`."""
        await self._run(lambda: self._opened().read_again(table))

    async def rebuild(self, table: str) -> None:
        """Like `snapshot`, after a truncate."""
        await self._run(lambda: self._opened().read_again(table, empties=True))

    def last_position(self, file: int, offset: int) -> int:
        """Return the highest first number of the changes up to an id of the log."""
        return offset

    def probe(self, opened: contextlib.ExitStack) -> SQLiteInspector:
        """Open the database for a verification.

        opened: gets what has to be closed.
        """
        return SQLiteInspector(self._path, self._choice, opened)

    @property
    def path(self) -> Path:
        """The database's file."""
        return self._path

    def installation(self) -> Installation:
        """Return the triggers and tables that the capture has in the file."""
        return installation_in(self._path)

    def uninstall(self) -> None:
        """Drop them, as `aegis cdc remove --only database` does. No connector may be running."""
        uninstall_from(self._path)

    def _checks(self, on_tables: Callable[[Tables], None]) -> Iterator[CaptureCheck]:
        return check_database(self._path, self._choice, on_tables)

    def _explained(self, error: Exception) -> AegisError | None:
        if isinstance(error, sqlite3.OperationalError):
            if "locked" in str(error) or "busy" in str(error):
                return SourceUnavailable(
                    f"{self._path} was locked by another process for {BUSY_TIMEOUT_S:g} s; trying"
                    " again."
                )
            return SourceError(f"SQLite cannot continue with {self._path}: {error}.")
        if isinstance(error, sqlite3.DatabaseError):
            return SourceError(f"SQLite cannot read {self._path}: {error}.")
        return None


def _inode_of(path: Path) -> int | None:
    try:
        return path.stat().st_ino
    except OSError:
        return None


class _Database:
    """An open database file. Only the source's thread uses it, except for `progress`."""

    def __init__(
        self,
        path: Path,
        choice: TableChoice,
        feed: str,
        points: Sequence[PartitionResumeState],
        rows_max: int,
        on_tables: Callable[[Tables], None],
        warnings: dict[str, str],
        last_change: tuple[int, int] | None = None,
    ) -> None:
        self._path = path
        self._file = CapturedFile(path, choice, points)
        self._inode = _inode_of(path)
        self._last_change = last_change
        """The id and the time of the newest change that was read."""
        self._triggers = Triggers(self._file, choice, on_tables, warnings)
        self._snapshots = Snapshots(self._file, rows_max)
        self._rows_max = rows_max
        self._width = 0
        """The number of columns for which the log has space."""
        self._data_version = -1
        self._confirmed = self._trimmed = 0
        self._positions: Sequence[tuple[int, int]] = ()
        self._done_confirmed = 0
        self._trim_at = 0.0
        self._changed_at = 0.0
        """The time at which a change of the file was last seen."""
        self._untrimmed_bytes = 0
        self._group_end: int | None = None
        """The last id of the transactions that are partly returned; None: there are none."""
        try:
            self._prepare(feed, points)
        except BaseException:
            self._file.connection.close()
            raise

    # ---- starting

    def _prepare(self, feed: str, points: Sequence[PartitionResumeState]) -> None:
        with self._file.transaction():
            for statement in SETUP:
                self._file.run(statement)
            released = self._bind(feed)
            is_behind = self._has_passed_feed(points)
            self._snapshots.number_after(points)
            is_behind |= self._is_restored()
            self._reconcile(again=self._is_out_of_step() or released or is_behind)
        self._last_change = None
        self._snapshots.resume(points)

    def _bind(self, feed: str) -> bool:
        """Refuse a second feed for a file, since each would trim changes that the other needs.
        Returns whether an earlier feed has released the file."""
        bound = self._file.state("feed")
        if bound is None:
            self._file.set_state("feed", feed)
            self._file.set_state("id", uuid.uuid4().hex)
        elif bound != feed:
            address = shlex.quote(f"sqlite:{self._path}")
            raise SourceError(
                f"{self._file.name} is captured into the feed {bound} already. If that is in an"
                " application's directory, `aegis cluster up --from DIRECTORY` takes it to a"
                " cluster with its position. If that feed is no longer needed, run `aegis cdc"
                f" remove {address} --only database`, and start again. All rows are then captured"
                " again, so an outbox may repeat messages that it has published."
            )
        return bound is None and self._has_snapshots()

    def _is_out_of_step(self) -> bool:
        """Whether the feed does not match the file: the feed is new and the file was captured
        before, or the file is older than the feed. New ids of the log are set above the feed's."""
        major = self._file.floor[0]
        last = self._file.one("SELECT seq FROM sqlite_sequence WHERE name = ?", LOG)
        if (last or 0) < major:
            if last is None:
                self._file.run("INSERT INTO sqlite_sequence VALUES (?, ?)", LOG, major)
            else:
                self._file.run("UPDATE sqlite_sequence SET seq = ? WHERE name = ?", major, LOG)
            return True
        has_trimmed = self._file.state("trimmed") is not None
        return self._has_snapshots() and self._file.floor == (0, 0) and has_trimmed

    def _is_restored(self) -> bool:
        """Whether the file lacks the newest change that was read, although it has not trimmed
        it."""
        if self._last_change is None:
            return False
        number, time_ms = self._last_change
        if int(self._file.state("trimmed") or 0) >= number:
            return False
        # Rows of a snapshot have the id of the entry before them, and a later time.
        written_ms = self._file.one(f"SELECT ts_ms FROM {LOG} WHERE id = ?", number)
        return written_ms is None or written_ms > time_ms

    def _require_same_file(self) -> None:
        if _inode_of(self._path) != self._inode or self._is_restored():
            raise SourceUnavailable(f"{self._path} was replaced or restored; opening it again.")

    def _has_passed_feed(self, points: Sequence[PartitionResumeState]) -> bool:
        """Whether the file has given up changes or snapshots that the feed has lost since."""
        had = zip(json.loads(self._file.state(_POSITIONS) or "[]"), points, strict=False)
        has_passed = any(tuple(then) > now.position for then, now in had)
        if all(point.is_restored for point in points):  # releases up to 0.3 store no positions
            read_to = tuple(map(int, str(self._file.state(_READ_TO) or "0 0").split()))
            has_passed |= (
                int(self._file.state("trimmed") or 0) > self._file.floor[0]
                or read_to > self._file.floor
            )
        if has_passed:
            self._file.set_state(_POSITIONS, "[]")
            log.warning(
                "The feed of %s is from a backup, or was recovered or created again. The file no"
                " longer has the changes since; its rows are read again.", self._file.name,
            )  # fmt: skip
        return has_passed

    def _has_snapshots(self) -> bool:
        return self._file.one(f"SELECT 1 FROM {SNAPSHOTS} LIMIT 1") is not None

    def _reconcile(self, *, again: bool = False) -> None:
        self._triggers.reconcile(again=again)
        self._width = log_columns(self._file.connection)
        self._data_version = -1  # `data_version` ignores the writes of this connection

    # ---- reading

    def share_signal_tables(self, names: Collection[str]) -> None:
        """See `SourceThread.signal_tables`."""
        self._snapshots.signal_tables = names

    def read(self) -> SourceBatch | None:
        """Return the next batch, or None if there is none yet."""
        self._trim(force=False)
        self._triggers.replaced_columns.scan()
        data_version = self._file.pragma("data_version")
        is_idle = data_version == self._data_version and not self._snapshots.pending
        if is_idle and _inode_of(self._path) == self._inode:
            return None
        self._changed_at = system.monotonic()
        rows, is_all = self._log_rows()
        self._require_same_file()
        if self._file.pragma("schema_version") != self._file.schema_version:
            with self._file.transaction():
                self._reconcile()
            return SourceBatch()  # the log is read again, with the new schemas
        if not rows and self._snapshots.pending:
            return self._snapshots.next_chunk()
        # Triggers cannot distinguish transactions. So all changes that are committed now form a
        # *group* of whole transactions. It may take several batches, and its last change is marked
        # as the last one.
        drained = is_all and self._group_end is None
        if not is_all and self._group_end is None:
            self._group_end = self._file.one(f"SELECT max(id) FROM {LOG} WHERE op <> '{CANDIDATE}'")
        changes = list(self._changes(rows))
        if self._group_end is None or rows[-1][0] >= self._group_end:
            self._group_end = None
            if changes:
                changes[-1] = replace(changes[-1], is_last=True)
        if rows:
            self._file.last_read_id = rows[-1][0]
            self._last_change = rows[-1][0], rows[-1][3]
        if drained and not self._snapshots.pending:
            self._data_version = data_version
        more = bool(self._snapshots.pending) or not drained
        return SourceBatch(changes, token=self._snapshots.token(), more=more) if rows else None

    def _log_rows(self) -> tuple[list[Any], bool]:
        """Return the next rows of the log, and whether there are no others. This is one short
        statement, since writers wait for readers if the file has no WAL."""
        sides = ", ".join(f"{side}{n}" for side in ("o", "n") for n in range(self._width))
        columns = f"id, schema, op, ts_ms, o_rowid, n_rowid{', ' if self._width else ''}{sides}"
        cursor = self._file.run(
            # The id of a removed candidate may be used again, since it was never a position.
            f"SELECT {columns} FROM {LOG} WHERE id > ? AND id <= ? AND op <> '{CANDIDATE}'"
            " ORDER BY id LIMIT ?",
            self._file.last_read_id, self._group_end or _ID_MAX, self._rows_max,
        )  # fmt: skip
        logged = []
        size = 0
        with contextlib.closing(cursor):
            for row in cursor:
                logged.append(row)
                size += size_of(row)
                if size > CHUNK_BYTES:
                    break
        self._untrimmed_bytes += size
        return logged, size <= CHUNK_BYTES and len(logged) < self._rows_max

    def _changes(self, rows: Sequence[Any]) -> Iterator[RowChange]:
        for row in rows:
            number, schema, op, ts_ms, old_rowid, new_rowid, *values = row
            table = self._file.schema(schema)
            if not self._file.is_wanted(table.name):
                continue  # it was captured when this was logged
            # `START` requests a snapshot: its rowids hold the snapshot's id, and whether to
            # truncate first. `GONE` is a dropped table.
            if op == START:
                self._snapshots.begin(old_rowid, table)
                if not new_rowid:
                    continue
            if op in (START, GONE):
                yield RowChange(self._file.source(table.name), "t", (number, 0), ts_ms, None)
                continue
            half = len(values) // 2
            before = image_of(table, values[:half], old_rowid) if op in ("u", "d") else None
            after = image_of(table, values[half:], new_rowid) if op in ("c", "u") else None
            source = self._file.source(table.name)
            yield from changes_of_row(source, op, (number, 0), ts_ms, before, after)

    # ---- snapshots

    def read_again(self, name: str, *, empties: bool = False) -> None:
        """See `Source.snapshot`."""
        known = self._file.known_tables()
        by_name = {without_case(name): schema for name, schema in known.items()}
        schema = by_name.get(without_case(name))
        if schema is None:
            raise not_captured(self._file.name, name, hint(name, known))
        with self._file.transaction():
            self._file.note(schema, START, void=empties)
        self._data_version = -1

    def progress(self) -> SnapshotProgress | None:
        return self._snapshots.progress()

    # ---- checkpoints

    def log_end(self) -> int:
        """See `Database.log_end`."""
        self._data_version = -1
        return int(self._file.one(f"SELECT max(id) FROM {LOG} WHERE op <> '{CANDIDATE}'") or 0)

    def room_after(self, end: int, count: int) -> BatchBoundary | None:
        """Reserve `count` positions once all changes up to `end` were returned; else None."""
        if self._file.last_read_id < end or self._snapshots.pending or self.consistency() is None:
            return None
        positions = [self._file.next_position() for _ in range(count)]
        return BatchBoundary(positions[0] if positions else self._file.floor)

    def consistency(self) -> ConsistentPoint | None:
        """Return which tables are incomplete after the last transaction; None if unknown."""
        if (
            self._group_end is not None
            or self._file.pragma("schema_version") != self._file.schema_version
        ):
            return None
        # New triggers may have logged a request for a snapshot.
        if self._file.one(
            f"{NEW_ENTRIES_SQL} AND op IN ('{START}', '{GONE}') LIMIT 1", self._file.last_read_id
        ):
            return None
        return ConsistentPoint(frozenset(table.name for _, table in self._snapshots.pending))

    # ---- confirmed changes

    def confirm(self, token: ConfirmToken, positions: Sequence[tuple[int, int]] = ()) -> None:
        """Note that a batch is committed to the feed, so that the log may be trimmed."""
        self._positions = positions
        self._confirmed = max(self._confirmed, token.upto)
        if token.snapshots_done > self._done_confirmed:
            with self._file.transaction():
                self._file.run(
                    f"UPDATE {SNAPSHOTS} SET done = 1 WHERE id <= ?", token.snapshots_done
                )
                self._file.set_state(_READ_TO, "{} {}".format(*self._file.floor))
                self._file.set_state(_POSITIONS, json.dumps(self._positions))
            self._done_confirmed = token.snapshots_done
        self._trim(force=False)

    def _trim(self, *, force: bool) -> None:
        if self._confirmed <= self._trimmed or not (force or self._is_time_to_trim()):
            return
        durable = self._file.pragma("synchronous")
        self._file.run(f"PRAGMA busy_timeout = {TRIM_WAIT_MS}")
        # With a WAL, writers then need not wait for the disk. A power cut may undo the trimming,
        # which is then repeated.
        if self._file.one("PRAGMA journal_mode") == "wal":
            self._file.run("PRAGMA synchronous = NORMAL")
        try:
            self._delete_upto(self._confirmed)
        except sqlite3.OperationalError:
            pass  # a writer holds the lock, and trimming can wait
        finally:
            self._file.run(f"PRAGMA busy_timeout = {int(BUSY_TIMEOUT_S * 1000)}")
            self._file.run(f"PRAGMA synchronous = {durable}")
        self._trim_at = system.monotonic() + TRIM_S

    def _is_time_to_trim(self) -> bool:
        now = system.monotonic()
        is_much = (
            self._confirmed - self._trimmed >= TRIM_ROWS or self._untrimmed_bytes >= TRIM_BYTES
        )
        return now >= self._trim_at and (is_much or now >= self._changed_at + QUIET_S)

    def _delete_upto(self, upto: int) -> None:
        self._triggers.replaced_columns.note_log()
        with self._file.transaction():
            self._require_same_file()
            self._triggers.replaced_columns.save()
            # The log's request for a snapshot is deleted, so the table of snapshots has to record
            # it.
            self._file.run(
                f"UPDATE {SNAPSHOTS} SET started = 1 WHERE id IN"
                f" (SELECT o_rowid FROM {LOG} WHERE id <= ? AND op = '{START}')", upto,
            )  # fmt: skip
            # SQLite does not store the highest id when a statement fails half-way (INSERT OR FAIL).
            # Without this, a trimmed id could be used again.
            self._file.run("UPDATE sqlite_sequence SET seq = max(seq, ?) WHERE name = ?", upto, LOG)
            self._file.run(f"DELETE FROM {LOG} WHERE id <= ?", upto)
            self._file.set_state("trimmed", upto)
            self._file.set_state(_POSITIONS, json.dumps(self._positions))
        self._trimmed = upto
        self._untrimmed_bytes = 0

    def close(self) -> None:
        """Trim the log, and disconnect."""
        try:
            self._trim(force=True)
        finally:
            self._file.connection.close()
