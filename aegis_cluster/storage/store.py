"""The store of one shard: it recovers, creates and removes logs, and stages their changes.

The idea: `append`, `truncate` and `set_hard_state` stage work, which readers see at once. The parts
in `storage.shard` do the rest: `rounds` makes it durable in group commits (rounds), `checkpoints`
frees the journal again, `snapshots` and `compactions` replace files, and `space` knows how full the
disk is.

Threads: one loop owns the store and its parts. Only methods that are documented to block may run in
other threads, and they use only their arguments.

The rule it protects: after a failed write or sync, a marker records what was durable.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from errno import ENAMETOOLONG
from typing import TYPE_CHECKING

from aegis_cluster.errors import Misuse, StorageFailed, invariant
from aegis_cluster.ids import LogId, LogIndex
from aegis_cluster.storage.files.manifest import (
    PARTITIONS_DIR,
    partition_dir,
    write_manifests,
)
from aegis_cluster.storage.files.marker import DiskFailureMarker, write_marker
from aegis_cluster.storage.files.reserve import NO_SPACE
from aegis_cluster.storage.files.shard_disk import ShardDisk
from aegis_cluster.storage.layout import read_layout, shard_dir
from aegis_cluster.storage.log.partition_log import PartitionLog
from aegis_cluster.storage.log.segment import HandleCache, LogDirectory
from aegis_cluster.storage.log.tail_cache import TailCache
from aegis_cluster.storage.recovery.assessment import ShardFiles
from aegis_cluster.storage.recovery.shard import (
    RecoveredLog,
    move_to_removed,
    open_journal,
    quarantine,
    recover_shard,
    remove_marker,
    shorten_journals,
)
from aegis_cluster.storage.shard.checkpoints import Checkpoints
from aegis_cluster.storage.shard.compactions import Compactions
from aegis_cluster.storage.shard.health import Health
from aegis_cluster.storage.shard.logs import StoredLog, StoredLogs
from aegis_cluster.storage.shard.rounds import GroupCommitter
from aegis_cluster.storage.shard.run_files import RunFiles
from aegis_cluster.storage.shard.snapshots import Snapshots
from aegis_cluster.storage.shard.space import DiskSpace
from aegis_cluster.storage.types import NO_HARD_STATE, HardState, StoreLimits
from aegis_cluster.wire.frame import Framed, framed

if TYPE_CHECKING:
    from aegis_cluster.storage.files.disk import Disk
    from aegis_cluster.storage.files.manifest import ManifestEntry


class ShardStore:
    """The store of one shard; see the module's docstring."""

    def __init__(
        self,
        disk: Disk,
        node_dir: str,
        shard: int,
        *,
        clock_ms: Callable[[], int],
        limits: StoreLimits | None = None,
    ) -> None:
        self.node_dir = node_dir
        self._shard = shard
        self._shards = 0
        self._clock_ms = clock_ms
        self.limits = limits = limits or StoreLimits()
        self.handles = HandleCache(limits.open_segments)
        self.cache = TailCache(limits.tail_cache_bytes)
        self.health = health = Health(shard, self._failed)
        self.logs = logs = StoredLogs(health)
        self.disk = shard_disk = ShardDisk(
            disk,
            shard_dir(node_dir, shard),
            limits.reserve_bytes,
            logs=lambda: len(logs.all),
            on_failed_sync=lambda error: health.fail("sync a file to close it", error),
        )
        """The disk, also for other small files of the process, which then need no space either."""
        self.space = space = DiskSpace(shard_disk, f"{node_dir}/{PARTITIONS_DIR}", limits)
        self.rounds = rounds = GroupCommitter(shard_disk, health, logs, space, self.cache, limits)
        self.checkpoints = Checkpoints(
            shard_disk,
            node_dir,
            health,
            logs,
            space,
            rounds,
            clock_ms,
            limits.checkpoint_interval_ms,
        )
        self.snapshots = Snapshots(shard_disk, node_dir, health, logs, space, rounds)
        self.compactions = Compactions(shard_disk, disk, health, logs, self.rounds)

    # ---- start and end

    def recover(self) -> list[RecoveredLog]:
        """Recover the files and return every log of this shard. Call this first."""
        with self.health.guard("recover"):
            return self._recover()

    def _recover(self) -> list[RecoveredLog]:
        disk = self.disk
        shard = self._shard
        limits = self.limits
        shards = read_layout(disk, self.node_dir)
        if shards is None or not 0 <= shard < shards:
            raise Misuse(
                f"{self.node_dir} has no shard {shard}: prepare_node_dir comes first", have=shards
            )
        self._shards = shards
        disk.count.measure()
        disk.reserve.open()  # the ballast file, which frees space on a full disk
        files = ShardFiles(disk, self.node_dir, shard, shards, limits=limits, handles=self.handles)
        if files.journal_ends and disk.reserve.is_nearly_empty:  # recovery may need more than that
            self.space.fill_reserve()
            if disk.reserve.is_nearly_empty:
                shorten_journals(files, limits, disk.reserve)
        recovered = recover_shard(files, self.cache)
        self.rounds.synced_round = files.rounds.round_max
        files.slots.prepare()
        self.rounds.opened_journal = open_journal(files, limits)
        for replica in recovered:
            runs = RunFiles(disk, replica.log.directory)  # the SSTables of its snapshots
            of_snapshot = () if replica.snapshot is None else replica.snapshot.runs
            if replica.log.damage is None:
                runs.keep_only(of_snapshot)
            else:
                runs.keep_also(of_snapshot)
            self.logs.all[replica.entry.log_id] = StoredLog(
                replica.entry, replica.log, replica.hard_state, runs, frozen=replica.frozen
            )
        self.checkpoints.start(files.slots, files.checkpoint.sequence, (shard, shards))
        remove_marker(disk, files.directory)  # only now, when a checkpoint has replaced it
        self.space.refresh(self._clock_ms())
        return recovered

    def recovered(self, log_id: LogId) -> RecoveredLog:
        """Return the log as `recover` would return it now."""
        stored = self.logs.get(log_id)
        snapshot = self.snapshots.load(log_id)
        return RecoveredLog(stored.entry, stored.log, self.hard_state(log_id), snapshot)

    def close(self) -> None:
        """Close all files. Work that was not synced may be lost, as in a crash."""
        for log_id, stored in list(self.logs.all.items()):
            stored.log.forget()
            self.logs.drop(log_id)
        self.rounds.held.clear()
        self.rounds.opened_journal = None
        self.checkpoints.close()
        self.health.failure = self.health.failure or StorageFailed("the store is closed")

    def _failed(self, error: OSError, reason: str) -> None:
        if error.errno in NO_SPACE:
            self.disk.reserve.release_slack()
        if self.rounds.opened_journal is not None:  # until then, an earlier marker remains valid
            self._leave_marker(reason)

    def _leave_marker(self, reason: str) -> None:
        logs = self.logs.all.copy()  # this may be a helper thread
        durable = {
            log_id: stored.log.durable_index
            for log_id, stored in logs.items()
            if stored.log.damage is None
        }
        marker = DiskFailureMarker(self.rounds.synced_round, durable, reason)
        with suppress(OSError):  # without a marker, the next start uses the normal rules
            write_marker(self.disk, shard_dir(self.node_dir, self._shard), marker)

    # ---- logs

    def prepare_logs(self, entries: Sequence[ManifestEntry]) -> dict[LogId, str]:
        """Create and sync the directories and manifests of new logs. Call `start_log` for each
        afterwards. Blocks.

        Returns the logs whose directories the file system refuses, with the reason. Only these
        logs fail; the disk itself still works.
        """
        refused: dict[LogId, str] = {}
        with self.health.guard(f"create {len(entries)} logs"):
            for entry in entries:
                try:
                    self._make_log_dir(entry)
                except OSError as error:
                    if error.errno != ENAMETOOLONG:
                        raise
                    refused[entry.log_id] = str(error)
            # A manifest without its directory would count as damage.
            self.disk.sync_dir(f"{self.node_dir}/{PARTITIONS_DIR}")
            ready = [entry for entry in entries if entry.log_id not in refused]
            write_manifests(self.disk, self.node_dir, ready)
        return refused

    def _make_log_dir(self, entry: ManifestEntry) -> None:
        directory = partition_dir(self.node_dir, entry)
        if self.disk.exists(directory):
            quarantine(self.disk, self.node_dir, entry.directory_name)
        self.disk.make_dir(directory)

    def start_log(self, entry: ManifestEntry) -> PartitionLog:
        """Start a prepared log, which is empty."""
        self._check_new(entry)
        log_id = entry.log_id
        directory = partition_dir(self.node_dir, entry)
        with self.health.guard(f"create log {log_id}"):
            home = LogDirectory(log_id, self.disk, directory, self.limits, self.handles)
            log = PartitionLog(home, self.cache)
            log.create()
        runs = RunFiles(self.disk, directory)
        runs.keep_only(())
        stored = StoredLog(entry, log, NO_HARD_STATE, runs)
        self.logs.all[log_id] = self.logs.changed[log_id] = stored
        return log

    def _check_new(self, entry: ManifestEntry) -> None:
        log_id = entry.log_id
        self.health.check()
        if log_id in self.logs.all or log_id % max(self._shards, 1) != self._shard:
            raise Misuse(f"log {log_id} cannot be created in shard {self._shard}", group=log_id)

    def remove_log(self, log_id: LogId) -> None:
        """Remove a log, which needs no free space. This is durable on return; the next checkpoint
        deletes its files."""
        stored = self.logs.get(log_id)
        with self.health.guard(f"remove log {log_id}"):
            stored.log.forget()  # first, so that readers know why the files are missing
            move_to_removed(self.disk, self.node_dir, stored.entry)
        self.logs.drop(log_id)
        self.logs.removed.append(stored.entry)
        self.rounds.removed(log_id)

    # ---- staging

    def append(self, log_id: LogId, frames: Sequence[bytes]) -> None:
        """Stage frames that follow the log's end. They are readable at once and durable after a
        round."""
        self.append_framed(log_id, [*map(framed, frames)])

    def append_framed(self, log_id: LogId, frames: list[Framed]) -> None:
        """Like `append`, for frames whose headers are decoded."""
        stored = self.logs.get(log_id)
        for part in [frames] if len(frames) == 1 else _parts(frames, self.limits):
            op = stored.log.stage_frames(part)
            stored.staged.append(op)
            self.logs.note_staged(stored, op.size)

    def truncate(self, log_id: LogId, from_index: LogIndex) -> None:
        """Stage the removal of every frame at or above `from_index`."""
        stored = self.logs.get(log_id)
        with self.health.guard(f"truncate log {log_id}"):
            stored.staged.append(stored.log.stage_truncate(from_index))
        self.rounds.truncated(log_id, LogIndex(from_index - 1))
        self.logs.note_staged(stored)

    def hard_state(self, log_id: LogId) -> HardState:
        """Return the newest term and vote, which may not be durable yet."""
        stored = self.logs.get(log_id)
        return stored.staged_hard_state or stored.hard_state

    def set_hard_state(self, log_id: LogId, state: HardState) -> None:
        """Stage a log's term and vote. Send messages that depend on them only after the round."""
        stored = self.logs.get(log_id)
        now = self.hard_state(log_id)
        invariant(state.term >= now.term, "a term only rises", have=now.term, want=state.term)
        keeps_vote = state.term > now.term or now.vote in (None, state.vote)
        invariant(keeps_vote, "one vote per term", have=now.vote, want=state.vote)
        stored.staged_hard_state = state
        self.logs.note_staged(stored)

    def note_commit(self, log_id: LogId, index: LogIndex) -> None:
        """Note a commit index for the next checkpoint. The next start uses it as a lower bound."""
        stored = self.logs.changed[log_id] = self.logs.get(log_id)
        stored.log.note_commit(index)

    def drop_before(self, log_id: LogId, index: LogIndex) -> LogIndex:
        """Drop whole segments below `index`. Returns the first remaining index."""
        stored = self.logs.get(log_id)
        if not stored.held:  # a deferred truncation may need these segments
            stored.log.drop_before(index)
            self.logs.note_changed(stored)
        return stored.log.first_index


def _parts(frames: list[Framed], limits: StoreLimits) -> list[list[Framed]]:
    """Divide frames into lists that fit the journal, which is nearly always one."""
    parts: list[list[Framed]] = []
    left = 0
    for frame in frames:
        if frame.header.size > left:
            parts.append([])
            left = min(limits.journal_bytes // 4, limits.new_journal_bytes // 2)
        parts[-1].append(frame)
        left -= frame.header.size
    return parts
