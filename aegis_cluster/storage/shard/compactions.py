"""Replaces the segments of a running store by the files that `storage.compaction` has written."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from aegis_cluster.storage.compaction.segments import compact, discard

if TYPE_CHECKING:
    from aegis_cluster.ids import LogId
    from aegis_cluster.storage.compaction.job import (
        CompactionJob,
        CompactionResult,
        NewSegment,
    )
    from aegis_cluster.storage.files.disk import Disk
    from aegis_cluster.storage.files.shard_disk import ShardDisk
    from aegis_cluster.storage.log.segment import Segment
    from aegis_cluster.storage.shard.health import Health
    from aegis_cluster.storage.shard.logs import StoredLogs
    from aegis_cluster.storage.shard.rounds import GroupCommitter


@dataclass(slots=True, eq=False)
class Compactions:
    """The steps of a compaction: `run`, then `put` and `sync` for each new file, or `discard`."""

    _disk: ShardDisk
    _bare_disk: Disk
    """The disk for the new files, which must not use the space reserved for a full disk."""
    _health: Health
    _logs: StoredLogs
    _rounds: GroupCommitter

    def roll(self, log_id: LogId) -> None:
        """End the last segment of a log, so that it can be compacted."""
        stored = self._logs.get(log_id)
        self._rounds.write_behind()  # flushes what group commits wrote only to the journal
        with self._health.guard(f"end a segment of log {log_id}"):
            stored.log.roll()
        self._logs.note_changed(stored)

    def run(self, job: CompactionJob) -> CompactionResult:
        """Write the new files without putting them in place. Blocks. Raises `CorruptRecord`."""
        with self._health.guard(f"compaction of log {job.log_id}"):
            return compact(self._bare_disk, job)

    def put(self, job: CompactionJob, olds: Sequence[Segment], new: NewSegment) -> bool:
        """Replace consecutive segments by their compacted file, which is still `aside` (under a
        temporary name). Returns False if the log has changed since.

        Call `sync` before the next segment. Otherwise a power loss could keep the removal of a
        tombstone and lose that of the older values.
        """
        with self._health.guard(f"compaction of log {job.log_id}"):
            stored = self._logs.all.get(job.log_id)
            if stored is None or olds[0].header.compactions + 1 != new.header.compactions:
                return False
            self._logs.note_changed(stored)
            return stored.log.put_compacted(olds, new.aside(self._disk, job))

    def sync(self, job: CompactionJob) -> None:
        """Make the names of compacted files durable. Blocks."""
        with self._health.guard(f"compaction of log {job.log_id}"):
            self._disk.sync_dirs({job.directory})

    def discard(self, job: CompactionJob) -> None:
        """Delete the files of a compaction that were not put in place. Blocks."""
        discard(self._disk, job)
