"""Writes the replicas of one log into the directories of new nodes, as a checkpoint leaves them.

No write-ahead log is needed, because the next attempt writes them anew; see `downloads`.

Runs are the sorted files in which an event store keeps its table of streams, and scavenging removes
its deleted events.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.events.backing import RowBudget, TableStorage
from aegis_cluster.broker.maintenance import compaction
from aegis_cluster.broker.maintenance.retention import segment_bytes
from aegis_cluster.ids import HardState
from aegis_cluster.limits import MIB
from aegis_cluster.storage.files.manifest import (
    PARTITIONS_DIR,
    ManifestEntry,
    partition_dir,
    write_manifests,
)
from aegis_cluster.storage.files.runs import run_path
from aegis_cluster.storage.files.snapshot import SNAPSHOT_NAME, write_temporary
from aegis_cluster.storage.layout import make_node_dirs, write_layout
from aegis_cluster.storage.log.partition_log import PartitionLog
from aegis_cluster.storage.log.segment import HandleCache, LogDirectory
from aegis_cluster.storage.log.tail_cache import TailCache
from aegis_cluster.storage.recovery.shard import log_state, sync_log
from aegis_cluster.storage.shard.run_files import RunFiles
from aegis_cluster.wire.frame import Framed, decode_header

if TYPE_CHECKING:
    from aegis_cluster.storage.files.disk import Disk
    from aegis_cluster.storage.journal.checkpoint import LogState
    from aegis_cluster.storage.types import LogPoint, Snapshot, StoreLimits
    from aegis_cluster.wire.descriptions import NodeInfo, TopicSettings

ROLL_MS_MIN: Final = 1_000


@dataclass(eq=False)
class NewNode:
    """A node whose directory is being filled."""

    info: NodeInfo
    disk: Disk
    directory: str
    limits: StoreLimits
    logs: list[tuple[ManifestEntry, LogState]] = field(default_factory=list)

    def begin(self) -> None:
        make_node_dirs(self.disk, self.directory)

    def finish(self) -> None:
        """List the logs that were written. All is synced when this returns."""
        self.disk.sync_dir(f"{self.directory}/{PARTITIONS_DIR}")
        write_manifests(self.disk, self.directory, [entry for entry, _ in self.logs])
        write_layout(self.disk, self.directory, self.info.shards, [state for _, state in self.logs])


class NewReplica:
    """One log in the directory of one node."""

    def __init__(
        self, node: NewNode, entry: ManifestEntry, begin: LogPoint, settings: TopicSettings
    ) -> None:
        self._node = node
        self._entry = entry
        directory = partition_dir(node.directory, entry)
        node.disk.make_dir(directory)
        home = LogDirectory(entry.log_id, node.disk, directory, node.limits, HandleCache(1))
        self._runs = RunFiles(node.disk, directory)
        self._runs.keep_only(())
        self._cache = TailCache(0)
        self._log = log = PartitionLog(home, self._cache)
        log.write(log.stage_reset(begin))
        log.roll_bytes = segment_bytes(settings)
        if settings.deletes and settings.retention_ms is not None:
            log.roll_ms = max(settings.retention_ms // compaction.ROLLS_PER_RETENTION, ROLL_MS_MIN)

    def backing(self) -> TableStorage:
        """Return what lets a table of streams write its runs into this replica's directory."""
        return TableStorage(
            self._entry.log_id,
            self._runs,
            RowBudget(),
            may_write=lambda: True,
            can_spare=lambda size: 2 * size <= self._node.disk.free_bytes(self._log.directory),
            on_damage=lambda _: None,
            on_failure=lambda error: error,
        )

    def copy_runs(self, source: NewReplica, snapshot: Snapshot) -> None:
        """Copy the snapshot's runs from the replica that has written them."""
        for ref in snapshot.runs:
            original = source._node.disk.open(run_path(source._log.directory, ref.number))
            copy = self._node.disk.open(run_path(self._log.directory, ref.number), create=True)
            for position in range(0, original.size(), MIB):
                copy.pwrite(original.pread(MIB, position), position)
            copy.fdatasync()

    def append(self, frames: Sequence[bytes]) -> None:
        """Write frames. Retention deletes whole segments, so these end where the age asks for it,
        which a log only checks at the first frame of each write."""
        log = self._log
        headers = list(map(decode_header, frames))
        first = 0
        for end in range(1, len(frames) + 1):
            if end < len(frames) and not (
                log.roll_ms and headers[end].time_ms - headers[first].time_ms >= log.roll_ms // 4
            ):
                continue
            log.write(
                log.stage_frames(map(Framed, headers[first:end], frames[first:end], strict=False))
            )
            self._cache.trim()
            first = end
            if log.dirty.sealed:  # their files stay open until they are synced
                sync_log(self._node.disk, log)

    def finish(self, snapshot: Snapshot) -> None:
        """End with the state after the last frame."""
        log = self._log
        disk = self._node.disk
        self._runs.sync(snapshot.runs)
        write_temporary(disk, log.directory, log.log_id, snapshot, SNAPSHOT_NAME)
        sync_log(disk, log)
        log.note_commit(log.last_index)
        self._node.logs.append((self._entry, log_state(log, HardState(log.last_term, None))))
        log.forget()
