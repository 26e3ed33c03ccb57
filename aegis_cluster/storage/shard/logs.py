"""The logs of a running store, and which of them the next round and checkpoint have to take."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from aegis_cluster.errors import Misuse
from aegis_cluster.storage.recovery.shard import log_state

if TYPE_CHECKING:
    from aegis_cluster.ids import HardState, LogId
    from aegis_cluster.storage.files.manifest import ManifestEntry
    from aegis_cluster.storage.journal.checkpoint import LogState
    from aegis_cluster.storage.journal.tickets import PendingSnapshot
    from aegis_cluster.storage.log.partition_log import DirtyFiles, LogOp, PartitionLog
    from aegis_cluster.storage.shard.health import Health
    from aegis_cluster.storage.shard.run_files import RunFiles


@dataclass(slots=True, eq=False)
class StoredLog:
    """One log, with the work that is on its way to the disk."""

    entry: ManifestEntry
    log: PartitionLog
    hard_state: HardState
    """The newest hard state in the journal."""
    runs: RunFiles
    frozen: LogState | None = None
    """The log's state in checkpoints while it is damaged, or about to be replaced."""
    staged: list[LogOp] = field(default_factory=list)
    staged_hard_state: HardState | None = None
    held: deque[tuple[int, LogOp]] = field(default_factory=deque)
    """Operations with their round, which wait until a truncation is durable in the journal."""
    install_count: int = 0
    """The number of times the log was replaced since the start."""
    newest_snapshot: PendingSnapshot | None = None
    """The last one that was put in place, unless the log was replaced since."""
    cut_round: int = 0
    """The journal round of the newest truncation that no checkpoint covers; 0 for none."""
    checkpointing: DirtyFiles | None = None
    """The log's files in the checkpoint that is being synced."""

    def state(self) -> LogState:
        """Return what a checkpoint says about the log."""
        is_settled = self.log.damage is None and not self.log.is_being_replaced
        if is_settled or self.frozen is None:
            return log_state(self.log, self.hard_state)
        return self.frozen._replace(hard_state=self.hard_state)


class StoredLogs:
    """The logs by their ids."""

    def __init__(self, health: Health) -> None:
        self._health = health
        self.all: dict[LogId, StoredLog] = {}
        self.staged: dict[LogId, StoredLog] = {}
        """The logs with work that no round has taken yet."""
        self.staged_bytes = 0
        """At least the size of their frames."""
        self.has_only_frames = True
        self.changed: dict[LogId, StoredLog] = {}
        """The logs that have changed since the last checkpoint began."""
        self.packed: dict[LogId, bytes] = {}
        """The encoded state of each in the last checkpoint."""
        self.cut: dict[LogId, StoredLog] = {}
        """The logs with a `cut_round`."""
        self.removed: list[ManifestEntry] = []
        """The logs whose files the next checkpoint deletes."""

    def get(self, log_id: LogId) -> StoredLog:
        """Return a log. Raises `Misuse` for an unknown log, and `StorageFailed`."""
        stored = self.all.get(log_id)
        if stored is None or self._health.failure is not None:
            self._health.check()
            raise Misuse(f"log {log_id} is not in this shard", group=log_id)
        return stored

    def note_staged(self, stored: StoredLog, frame_bytes: int = 0) -> None:
        """Note one more operation.

        frame_bytes: the size of its frames, if it adds some.
        """
        if not self.staged:
            self.staged_bytes = 0
            self.has_only_frames = True
        self.staged_bytes += frame_bytes
        if not frame_bytes:
            self.has_only_frames = False
        log_id = stored.log.log_id
        self.staged[log_id] = self.changed[log_id] = stored

    def note_changed(self, stored: StoredLog) -> None:
        self.changed[stored.entry.log_id] = stored

    def drop(self, log_id: LogId) -> None:
        if log_id in self.all:
            self.all[log_id].runs.is_closed = True
        for table in (self.all, self.staged, self.changed, self.cut):
            table.pop(log_id, None)
        self.packed.pop(log_id, None)
