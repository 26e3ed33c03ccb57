"""Decides which of a shard's files can be used after a stop, without changing any of them.

The idea: checkpoint, journal and damage marker (written after a failed sync) are read first and
assessed by pure functions (`journal.replay`). Then each log is checked (`recovery.log`). When a
shard starts, `recovery.shard` carries the decisions out; reports on a stopped node print them, so
the two agree.

The rule it protects: names and journals are synced before they are used. After `kill -9`, they may
be only in the page cache, and later files that depend on them would be lost with them.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from aegis_cluster.errors import CorruptLog
from aegis_cluster.ids import LogId, LogIndex
from aegis_cluster.storage.files.manifest import (
    NODE_DIRS,
    PARTITIONS_DIR,
    REMOVED_DIR,
    ManifestEntry,
    entry_from_directory,
    list_manifest,
    manifest_path,
    partition_dir,
)
from aegis_cluster.storage.files.marker import DiskFailureMarker, marker_path, read_marker
from aegis_cluster.storage.files.snapshot import check_runs, read_snapshot, snapshot_path
from aegis_cluster.storage.journal.checkpoint import CheckpointSlots, CheckpointState, LogState
from aegis_cluster.storage.journal.journal import (
    JOURNAL_NAMES,
    ScannedRound,
    read_journal,
    round_bytes,
    scan_journal,
)
from aegis_cluster.storage.journal.replay import LogReplay, choose_rounds, replay
from aegis_cluster.storage.layout import shard_dir
from aegis_cluster.storage.log.segment import LogDirectory
from aegis_cluster.storage.recovery.log import LogRecovery
from aegis_cluster.storage.types import Damage

if TYPE_CHECKING:
    from aegis_cluster.storage.files.disk import Disk
    from aegis_cluster.storage.log.segment import HandleCache
    from aegis_cluster.storage.types import Snapshot, StoreLimits


class FileProblem(NamedTuple):
    """A file, other than a segment, that cannot be used. Its logs therefore count as damaged."""

    file: str
    position: int
    reason: str


@dataclass(slots=True)
class LogFiles:
    """The directory of one log, and the log's data in its shard's files."""

    entry: ManifestEntry
    home: LogDirectory
    state: LogState | None = None
    """The log's state in the last checkpoint."""
    journal: LogReplay = field(default_factory=LogReplay)
    ceiling: LogIndex | None = None
    """After a failed sync, the last index that can be trusted."""
    file_problems: tuple[FileProblem, ...] = ()
    snapshot: Snapshot | None = None
    """The log's snapshot, which `decide` reads and checks with its runs (SSTables)."""

    def decide(self, *, proves_all: bool = False) -> LogRecovery:
        """Assess the log.

        proves_all: read every frame, including those that the checkpoint covers.
        """
        directory = self.home.directory
        file_problems = [*self.file_problems]
        try:
            self.snapshot = read_snapshot(self.home.disk, directory, self.entry.log_id)
            if self.snapshot is not None:
                check_runs(self.home.disk, directory, self.snapshot, reads_all=proves_all)
        except CorruptLog as error:
            self.snapshot = None
            file_problems.append(FileProblem(snapshot_path(directory), 0, str(error)))
        if self.snapshot is not None and not self.snapshot.installed:
            # Everything that it covers was durable here when it was saved, which may be later than
            # the last stored watermark.
            self.journal.durable = max(self.journal.durable, self.snapshot.at)
        log = self._walk(self.ceiling, proves_all=proves_all)
        if self.snapshot is not None and self._restarts_after(self.snapshot):
            self.journal.restart(self.snapshot.point)
            log = self._walk(self.snapshot.at, proves_all=proves_all)
        for file_problem in file_problems:
            # Only a log without its first frames needs its snapshot.
            if log.damage is None and (file_problem in self.file_problems or log.begin.index > 0):
                index = LogIndex(log.point.index + 1)
                log.damage = Damage(self.entry.log_id, index, *file_problem)
        return log

    def _walk(self, ceiling: LogIndex | None, *, proves_all: bool) -> LogRecovery:
        log = LogRecovery(self.home, self.state, self.journal, ceiling, proves_all=proves_all)
        log.run()
        return log

    def _restarts_after(self, snapshot: Snapshot) -> bool:
        """Whether the log has to start again just after its snapshot.

        An installed snapshot requires this until checkpoint or journal show that it was done. A
        snapshot of our own never does: if the frames that it covers cannot be read, that is damage.
        """
        return snapshot.installed and self.first_index <= snapshot.at

    @property
    def first_index(self) -> LogIndex:
        """The first index of the log, according to checkpoint and journal."""
        if self.journal.reset is not None:
            return LogIndex(self.journal.reset.index + 1)
        return self.state.first_index if self.state is not None else LogIndex(1)


class ShardFiles:
    """The content of one shard's files."""

    def __init__(
        self,
        disk: Disk,
        node_dir: str,
        shard: int,
        shards: int,
        *,
        limits: StoreLimits,
        handles: HandleCache,
    ) -> None:
        self.disk = disk
        self.node_dir = node_dir
        self.directory = shard_dir(node_dir, shard)
        self.file_problems: list[FileProblem] = []
        """With any such problem, all logs of this shard count as damaged."""
        self.removing: list[ManifestEntry] = []
        """Logs whose removal has begun."""
        self.strays: list[str] = []
        """Log directories without a manifest."""
        self.journal_ends: dict[str, int] = {}
        """The end of the rounds (group commits) that still count in each journal, by its path."""
        self.shard = shard
        self._shards = shards
        self._limits = limits
        self._handles = handles
        for name in NODE_DIRS:
            disk.sync_dir(f"{node_dir}/{name}")
        disk.sync_dir(self.directory)
        self.slots = CheckpointSlots(disk, self.directory)
        newest = self.slots.load()
        self._states = {state.log_id: state for state in newest.logs} if newest else {}
        self.entries, self._unreadable = self._read_manifests()
        if newest is None and self.entries:
            reason = "; ".join(["no checkpoint can be read", *self.slots.errors])
            self.file_problems.append(FileProblem(f"{self.directory}/checkpoint", 0, reason))
        self.checkpoint = newest or CheckpointState(0, shard, shards, 0, 0, ())
        self.marker = self._read_marker()
        synced_round = self.marker.synced_round if self.marker else None
        self.rounds = choose_rounds(self._read_journals(), self.checkpoint, synced_round)
        if self.rounds.damage is not None:
            number, file, position = self.rounds.damage
            reason = f"journal round {number} was durable and cannot be read"
            file = file or f"{self.directory}/{JOURNAL_NAMES[0]}"
            self.file_problems.append(FileProblem(file, position, reason))
        self._replays = replay(self.rounds, self.checkpoint)

    def _read_manifests(self) -> tuple[list[ManifestEntry], dict[LogId, str]]:
        """Return the logs of this shard, and the reason for each manifest that cannot be read."""
        listed, bad = list_manifest(self.disk, self.node_dir)
        unreadable = {log_id: reason for log_id, reason in bad.items() if self._is_mine(log_id)}
        entries = {entry.log_id: entry for entry in listed if self._is_mine(entry.log_id)}
        for name in self.disk.list_dir(f"{self.node_dir}/{PARTITIONS_DIR}"):
            guessed = entry_from_directory(name)
            if guessed is None or not self._is_mine(guessed.log_id) or guessed.log_id in entries:
                continue
            # A removed log loses its directory before its manifest, so a log in the checkpoint
            # was not removed.
            if guessed.log_id in self._states:
                unreadable.setdefault(guessed.log_id, "it is missing")
            if guessed.log_id in unreadable:
                entries[guessed.log_id] = guessed
            else:
                self.strays.append(name)
        for name in self.disk.list_dir(f"{self.node_dir}/{REMOVED_DIR}"):
            guessed = entry_from_directory(name)
            if guessed is not None and self._is_mine(guessed.log_id):
                entries[guessed.log_id] = entries.get(guessed.log_id, guessed)._replace(
                    removing=True
                )
        self.removing = [entry for entry in entries.values() if entry.removing]
        kept = [entries[log_id] for log_id in sorted(entries) if not entries[log_id].removing]
        return kept, unreadable

    def _is_mine(self, log_id: LogId) -> bool:
        return log_id % self._shards == self.shard

    def _read_marker(self) -> DiskFailureMarker | None:
        """Return the marker of a failed disk. If it cannot be read, all logs count as damaged."""
        try:
            return read_marker(self.disk, self.directory)
        except CorruptLog as error:
            self.file_problems.append(FileProblem(marker_path(self.directory), 0, str(error)))
            return None

    def _read_journals(self) -> list[ScannedRound]:
        all_rounds: list[ScannedRound] = []
        generation = self.checkpoint.generation
        for name in JOURNAL_NAMES:
            path = f"{self.directory}/{name}"
            if self.disk.exists(path):
                file = self.disk.open(path)
                file.fdatasync()
                rounds = scan_journal(read_journal(file), file=path, generation_min=generation)
                ends = (
                    scanned.position + round_bytes(scanned.header.body_size, 0)
                    for scanned in rounds
                )
                self.journal_ends[path] = max(ends, default=0)
                all_rounds += rounds
            elif generation > 0:
                self.file_problems.append(FileProblem(path, 0, "the journal is missing"))
        return all_rounds

    def files_of(self, entry: ManifestEntry) -> LogFiles:
        """Return everything that is needed to assess a log."""
        log_id = entry.log_id
        state = self._states.get(log_id)
        journal = self._replays.get(log_id, LogReplay())
        if state is not None and journal.reset is None:
            watermark = state.last.watermark
            if watermark > state.durable.index:
                journal.durable = max(journal.durable, watermark)
        if self.marker is not None:
            journal.durable = self.marker.durable.get(log_id, journal.durable)
        file_problems = [*self.file_problems]
        if log_id in self._unreadable:
            path = manifest_path(self.node_dir, log_id)
            file_problems.insert(0, FileProblem(path, 0, self._unreadable[log_id]))
        directory = partition_dir(self.node_dir, entry)
        return LogFiles(
            entry,
            LogDirectory(log_id, self.disk, directory, self._limits, self._handles),
            state,
            journal,
            None if self.marker is None else journal.durable,
            tuple(file_problems),
        )
