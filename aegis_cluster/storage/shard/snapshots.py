"""Stores the snapshots of a shard's logs.

The idea: a snapshot is written to a temporary file in a helper thread, and then renamed. The
replica's own one takes `begin`, `write`, `put`, `sync` and `finish`. One from another replica
replaces the whole log, and takes `begin_install`, `write` and `install`.

A snapshot has a small body, slices (chunks of the bulk state), and references to runs (SSTables).
`Health.guard` stops the use of the store after an `OSError`.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from aegis_cluster.errors import Misuse, invariant
from aegis_cluster.storage.files.disk import make_dir_durable
from aegis_cluster.storage.files.manifest import write_manifest
from aegis_cluster.storage.files.reserve import NO_SPACE
from aegis_cluster.storage.files.snapshot import (
    INCOMING_NAME,
    TEMPORARY_NAME,
    put_in_place,
    read_snapshot,
    write_temporary,
)
from aegis_cluster.storage.journal.tickets import PendingSnapshot
from aegis_cluster.storage.types import LogPoint, Snapshot

if TYPE_CHECKING:
    from aegis_cluster.ids import LogId, LogIndex
    from aegis_cluster.storage.files.shard_disk import ShardDisk
    from aegis_cluster.storage.shard.health import Health
    from aegis_cluster.storage.shard.logs import StoredLogs
    from aegis_cluster.storage.shard.rounds import GroupCommitter
    from aegis_cluster.storage.shard.space import DiskSpace
    from aegis_cluster.storage.types import RunRef


@dataclass(slots=True, eq=False)
class Snapshots:
    """The snapshot files of one shard. A ticket has the state of each one that is under way."""

    _disk: ShardDisk
    _node_dir: str
    _health: Health
    _logs: StoredLogs
    _space: DiskSpace
    _rounds: GroupCommitter

    def load(self, log_id: LogId) -> Snapshot | None:
        """Return the log's snapshot, or None if there is none."""
        stored = self._logs.get(log_id)
        with self._health.guard(f"snapshot of log {log_id}"):
            return read_snapshot(self._disk, stored.log.directory, log_id)

    def begin(
        self, log_id: LogId, index: LogIndex, body: Any, runs: tuple[RunRef, ...] = ()
    ) -> PendingSnapshot:
        """Prepare a snapshot of the state after the frame `index`.

        That frame must be durable here. At the next start, a log that ends before its own snapshot
        counts as damaged.
        """
        stored = self._logs.get(log_id)
        log = stored.log
        durable = stored.log.durable_index
        invariant(index <= durable, "a snapshot ahead of its log", at=index, durable=durable)
        with self._health.guard(f"snapshot of log {log_id}"):
            point = log.point_at(index)._replace(term=log.term_at(index))
            if not self._space.is_full:
                # An index entry at the log's end shortens the scan of the next recovery.
                log.save_end()
        # It may replace an installed snapshot whose log is not yet replaced, and then requires the
        # same.
        snapshot = Snapshot(point, body, installed=log.is_being_replaced, runs=runs)
        return PendingSnapshot(
            log_id, log.directory, TEMPORARY_NAME, snapshot, stored.install_count
        )

    def begin_install(
        self, log_id: LogId, begin: LogPoint, body: Any, runs: tuple[RunRef, ...] = ()
    ) -> PendingSnapshot:
        """Prepare a snapshot from another replica. The log will start after it."""
        stored = self._logs.get(log_id)
        snapshot = Snapshot(begin, body, installed=True, runs=runs)
        return PendingSnapshot(
            log_id, stored.log.directory, INCOMING_NAME, snapshot, stored.install_count
        )

    def write(self, ticket: PendingSnapshot, slices: Sequence[bytes]) -> bool:
        """Write and sync the snapshot to a temporary file. Returns False if the disk is full or the
        log was removed. Blocks.
        """
        if not self._space.has_space_for(sum(map(len, slices))):
            return False
        snapshot = ticket.snapshot._replace(slices=tuple(slices))
        if snapshot.runs and (stored := self._logs.all.get(ticket.log_id)) is not None:
            # A run is not written again, so even a full disk must not let its sync fail.
            with self._health.guard(f"runs of log {ticket.log_id}"), suppress(FileNotFoundError):
                stored.runs.sync(snapshot.runs)
        try:
            if snapshot.installed and ticket.log_id in self._logs.all:
                make_dir_durable(self._disk, ticket.directory)  # it may be lost in a damaged log
            write_temporary(self._disk, ticket.directory, ticket.log_id, snapshot, ticket.aside)
        except FileNotFoundError:
            return False
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise self._health.fail(f"snapshot of log {ticket.log_id}", error) from error
            with suppress(OSError):  # free the remaining space again
                self._disk.remove(f"{ticket.directory}/{ticket.aside}")
            return False
        return True

    def put(self, ticket: PendingSnapshot) -> bool:
        """Put a written snapshot in place. Returns False if the log was replaced since."""
        with self._health.guard(f"snapshot of log {ticket.log_id}"):
            stored = self._logs.all.get(ticket.log_id)
            if stored is None or stored.install_count != ticket.install_count:
                return False
            stored.runs.keep_also(ticket.snapshot.runs)
            stored.newest_snapshot = ticket
            put_in_place(self._disk, ticket.directory, ticket.aside)
        return True

    def sync(self, ticket: PendingSnapshot) -> None:
        """Make the snapshot's name durable. Blocks."""
        with self._health.guard(f"snapshot of log {ticket.log_id}"):
            self._disk.sync_dirs({ticket.directory})

    def finish(self, ticket: PendingSnapshot) -> None:
        """Delete the runs that only earlier snapshots have needed. Call this after `sync`."""
        stored = self._logs.all.get(ticket.log_id)
        if stored is not None and stored.newest_snapshot is ticket:
            with self._health.guard(f"snapshot of log {ticket.log_id}"):
                stored.runs.keep_only(ticket.snapshot.runs)
                stored.runs.delete_unused()

    def tidied_runs(self, log_id: LogId) -> list[RunRef]:
        """Delete the runs that a finished transfer or compaction has kept, and return those of the
        log's snapshot."""
        runs = self._logs.get(log_id).runs
        with self._health.guard(f"runs of log {log_id}"):
            runs.delete_unused()
        return runs.kept

    def install(self, ticket: PendingSnapshot, *, rebuild: bool = False) -> None:
        """Replace the whole log by a written snapshot. The next frame is the one after it.

        The snapshot is durable when this returns, and recovery starts the log after it even if
        nothing else was written. So `durable_index` is the snapshot's index at once. This also
        repairs a damaged log.

        rebuild: allow a snapshot older than the log, because the log is damaged. Its body must then
            mark the replica as incomplete until it has everything that it had acknowledged.
        """
        log_id = ticket.log_id
        begin = ticket.snapshot.point
        stored = self._logs.get(log_id)
        committed = max(stored.log.begin.index, stored.log.commit_index)
        if begin.index < committed and not rebuild:
            raise Misuse("a snapshot never takes a log back", have=begin.index, group=log_id)
        invariant(
            stored.install_count == ticket.install_count,
            "one replacement after the other",
            at=log_id,
        )
        self._rounds.write_behind()
        with self._health.guard(f"install log {log_id}"):
            put_in_place(self._disk, ticket.directory, ticket.aside)
            self._disk.sync_dir(ticket.directory)
            if rebuild:  # the manifest may have been damaged
                write_manifest(self._disk, self._node_dir, stored.entry)
        stored.runs.keep_only(ticket.snapshot.runs)
        stored.newest_snapshot = None
        stored.install_count += 1
        stored.frozen = stored.state()  # the old segments stay until the reset is in the journal
        stored.staged.append(stored.log.stage_reset(begin))
        stored.log.commit_index = begin.index
        self._rounds.replaced(log_id)
        self._logs.note_staged(stored)
