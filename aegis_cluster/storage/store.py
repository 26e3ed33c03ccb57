"""The store of one shard, which makes appends of many logs durable with few syncs.

The idea: `append`, `truncate` and `set_hard_state` stage work, which readers see at once.
`begin_round` writes all of it to the journal and to the segments, or only to the segments if that
is cheaper (`sync_plan`). `sync` makes a round durable, and `end_round` returns what is durable now.
Checkpoints sync the segments, so that the journal's space can be reused.

Threads: one loop owns the store. Only methods that are documented to block may run in other
threads, and they use only their arguments.

The rules it protects: an index is durable only after the sync of its round has returned. After a
failed write or sync, these files are not used again until the next start, and a marker records the
failure. A truncation is applied to a segment only after it is durable in the journal.
"""

from __future__ import annotations

from collections import deque
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from errno import ENAMETOOLONG
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.errors import Misuse, StorageFailed, invariant
from aegis_cluster.ids import LogId, LogIndex
from aegis_cluster.storage.compaction.segments import compact, discard
from aegis_cluster.storage.files.disk import make_dir_durable
from aegis_cluster.storage.files.manifest import (
    PARTITIONS_DIR,
    ManifestEntry,
    partition_dir,
    write_manifest,
    write_manifests,
)
from aegis_cluster.storage.files.marker import Marker, write_marker
from aegis_cluster.storage.files.reserve import NO_ROOM
from aegis_cluster.storage.files.shard_disk import NO_DESCRIPTOR, ShardDisk
from aegis_cluster.storage.files.snapshot import (
    ASIDE,
    INCOMING,
    put_in_place,
    read_snapshot,
    write_aside,
)
from aegis_cluster.storage.journal.checkpoint import (
    CheckpointSlots,
    LogState,
    join_checkpoint,
    pack_log,
)
from aegis_cluster.storage.journal.journal import (
    Claim,
    Journal,
    RoundBuilder,
    item_bytes,
    round_bytes,
)
from aegis_cluster.storage.journal.rounds import Checkpoint, Round, SnapshotTicket
from aegis_cluster.storage.journal.sync_plan import LogWork, sync_plan
from aegis_cluster.storage.layout import read_layout, shard_dir
from aegis_cluster.storage.log.partition_log import (
    FramesOp,
    LogOp,
    PartitionLog,
    ResetOp,
    TruncateOp,
)
from aegis_cluster.storage.log.segment import HandleCache, LogPlace
from aegis_cluster.storage.log.tail_cache import TailCache
from aegis_cluster.storage.recovery.judge import ShardFiles
from aegis_cluster.storage.recovery.shard import (
    RecoveredLog,
    finish_removal,
    log_state,
    move_to_removed,
    open_journal,
    quarantine,
    recover_shard,
    remove_marker,
    shorten_journals,
)
from aegis_cluster.storage.types import NO_HARD_STATE, HardState, LogPoint, Snapshot, StoreLimits

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from aegis_cluster.storage.compaction.job import CompactionJob, CompactionResult, Rewritten
    from aegis_cluster.storage.files.disk import Disk
    from aegis_cluster.storage.log.segment import Segment
    from aegis_cluster.wire.frame import FrameHeader

_ROUND_ITEM_BYTES_MAX: Final = 256
"""The size limit of an item without frames: a hard state, a truncation or a new start."""
_ITEM_ROOM: Final = item_bytes(_ROUND_ITEM_BYTES_MAX)


@dataclass(slots=True, eq=False)
class _Log:
    """One log in the running store."""

    entry: ManifestEntry
    log: PartitionLog
    hard_state: HardState
    """The newest hard state in the journal."""
    packed: bytes = b""
    """Its encoded state for the next checkpoint; b"" if it has changed since it was encoded."""
    frozen: LogState | None = None
    """Its state in checkpoints while its log is damaged, or about to be replaced."""
    staged: list[LogOp] = field(default_factory=list)
    staged_hard_state: HardState | None = None
    held: deque[tuple[int, LogOp]] = field(default_factory=deque)
    """Operations with their round, which wait until a truncation is durable in the journal."""
    installs: int = 0
    """The number of times the log was replaced since the start."""
    cut_round: int = 0
    """The journal round of the newest truncation that no checkpoint covers; 0 for none."""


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
        self._node_dir = node_dir
        self._shard = shard
        self._shards = 0
        self._clock_ms = clock_ms
        self.limits = limits or StoreLimits()
        self._bare_disk = disk
        self._disk = ShardDisk(
            disk,
            shard_dir(node_dir, shard),
            self.limits.reserve_bytes,
            logs=lambda: len(self._logs),
            on_failed_sync=lambda error: self._fail("sync a file to close it", error),
        )
        self.descriptors = self._disk.count
        self._handles = HandleCache(self.limits.open_segments)
        self._cache = TailCache(self.limits.tail_cache_bytes)
        self._logs: dict[LogId, _Log] = {}
        self._touched: dict[LogId, _Log] = {}
        """Logs with staged work."""
        self._held: dict[LogId, _Log] = {}
        """Logs whose segments wait until a truncation is durable."""
        self._changed: dict[LogId, _Log] = {}
        """Logs that have changed since the last checkpoint began."""
        self._claims: dict[LogId, LogIndex] = {}
        """The durable index of directly synced segments that no journal round has recorded yet."""
        self._open_rounds: list[Round] = []
        self._rounds = 0
        self._synced_round = 0
        """The last durable journal round."""
        self._checkpoint: Checkpoint | None = None
        self._checkpoint_ms = 0
        self._sequence = 0
        self._removed: list[ManifestEntry] = []
        self.blocked = False
        """Whether the journal is full, so that a round waits for a checkpoint."""
        self.syncs_at_once = False
        """Whether the owner waits for a round's sync anyway, so that its writes may wait too."""
        self._failure: StorageFailed | None = None
        self.syncs = 0
        """The number of synced rounds since the start, for measurements."""
        self._slots: CheckpointSlots | None = None
        self._journal_files: Journal | None = None
        self.free_bytes = 0
        """The free space at the last check, minus the bytes written since then."""
        self._reserve = self._disk.reserve
        self._full_looks = 0
        """The number of checks in a row that have found the disk full."""
        self._free_bytes_ms = 0
        """The time of the last check of the free space."""

    # Start, end and state

    def recover(self) -> list[RecoveredLog]:
        """Recover the files and return every log of this shard. Call this first."""
        with self._guard("recover"):
            return self._recover()

    def _recover(self) -> list[RecoveredLog]:
        shards = read_layout(self._disk, self._node_dir)
        if shards is None or not 0 <= self._shard < shards:
            raise Misuse(
                f"{self._node_dir} has no shard {self._shard}: prepare_node_dir comes first",
                have=shards,
            )
        self._shards = shards
        self.descriptors.measure()
        self._reserve.open()
        files = ShardFiles(
            self._disk,
            self._node_dir,
            self._shard,
            shards,
            limits=self.limits,
            handles=self._handles,
        )
        self._gather_reserve(files)
        found = recover_shard(files, self._cache)
        self._sequence = files.checkpoint.sequence
        self._synced_round = files.rounds.round_max
        self._slots = files.slots
        self._slots.prepare()
        self._journal_files = open_journal(files, self.limits)
        for one in found:
            self._logs[one.entry.log_id] = _Log(
                one.entry, one.log, one.hard_state, frozen=one.frozen
            )
        self._first_checkpoint()
        remove_marker(self._disk, files.directory)
        self._free_bytes_ms = self._clock_ms() - self.limits.checkpoint_interval_ms
        self._look_at_space(self._clock_ms())
        return found

    def _gather_reserve(self, files: ShardFiles) -> None:
        """Find space for a start whose reserve is nearly used up."""
        reserve = self._reserve
        if files.journal_ends and reserve.is_nearly_empty:
            reserve.grow(self._measure_space())
            if reserve.is_nearly_empty:
                shorten_journals(files, self.limits, reserve)

    def recovered(self, log_id: LogId) -> RecoveredLog:
        """Return the log as `recover` would return it now."""
        found = self._get(log_id)
        return RecoveredLog(
            found.entry, found.log, self.hard_state(log_id), self.load_snapshot(log_id)
        )

    def _first_checkpoint(self) -> None:
        """Write a checkpoint, so that only the new generation of the journal counts from now on."""
        checkpoint = self._capture()
        self._sync_captured(checkpoint)
        self._checkpoint_done(checkpoint)

    def close(self) -> None:
        """Close all files. Work that was not synced may be lost, as in a crash."""
        for found in self._logs.values():
            found.log.forget()
        for table in (self._logs, self._touched, self._held, self._changed):
            table.clear()
        self._slots = self._journal_files = None
        self._failure = self._failure or StorageFailed("the store is closed")

    @property
    def disk(self) -> Disk:
        """The disk for other small files of the process, which then need no room either."""
        return self._disk

    @property
    def failed(self) -> bool:
        """Whether the disk has failed or the store was closed. Further calls raise an error."""
        return self._failure is not None

    @property
    def disk_full(self) -> bool:
        """Whether less than the reserve is free. This ends without a restart once space is free
        again.

        Users' appends are then refused (`DiskFull`), so that deletes, offset commits and membership
        changes still work.
        """
        return not self._reserve.is_whole or self.free_bytes < self.limits.reserve_bytes

    @property
    def is_exhausted(self) -> bool:
        """Whether half of the reserve is used up. The rest is only for making room."""
        return 2 * self._reserve.left < self.limits.reserve_bytes

    @property
    def open_rounds(self) -> tuple[Round, ...]:
        """Rounds that have begun and not ended, oldest first."""
        return tuple(self._open_rounds)

    @property
    def staged_logs(self) -> frozenset[LogId]:
        """Logs with work that no round has taken yet."""
        return frozenset(self._touched)

    def log(self, log_id: LogId) -> PartitionLog:
        """Return the log of a log that was created or recovered here."""
        return self._get(log_id).log

    def hard_state(self, log_id: LogId) -> HardState:
        """Return the newest term and vote, which may not be durable yet."""
        found = self._get(log_id)
        return found.staged_hard_state or found.hard_state

    def log_states(self) -> list[LogState]:
        """Return the state of every log as in a checkpoint, for a change of layout."""
        return [self._state(log_id) for log_id in self._logs.values()]

    def _get(self, log_id: LogId) -> _Log:
        self._check()
        found = self._logs.get(log_id)
        if found is None:
            raise Misuse(f"log {log_id} is not in shard {self._shard}", group=log_id)
        return found

    # Failures

    def _check(self) -> None:
        if self._failure is not None:
            raise StorageFailed(self._failure.message, **self._failure.details)

    @contextmanager
    def _guard(self, doing: str) -> Iterator[None]:
        """Stop using the store after an `OSError` in this context."""
        self._check()
        try:
            yield
        except OSError as error:
            raise self._fail(doing, error) from error

    def _fail(self, doing: str, error: OSError) -> StorageFailed:
        is_short = error.errno in NO_DESCRIPTOR
        hint = ". Raise the limit of the process (`ulimit -n`)" if is_short else ""
        failure = StorageFailed(
            f"shard {self._shard} stops using its files: {doing}: {error}{hint}",
            shard=self._shard,
            errno=error.errno,
        )
        if self._failure is None:
            self._failure = failure
            if error.errno in NO_ROOM:
                self._reserve.release_slack()
            self._leave_marker(failure.message)
        return failure

    def _leave_marker(self, reason: str) -> None:
        """Write a marker with the durable state.

        The logs are copied first, because worker threads call this too.
        """
        if self._journal_files is None:
            return  # before the end of recovery, an earlier marker remains valid
        logs = list(self._logs.copy().values())
        durable = {
            one.entry.log_id: one.log.durable_index for one in logs if one.log.damage is None
        }
        marker = Marker(self._synced_round, durable, reason)
        try:
            write_marker(self._disk, shard_dir(self._node_dir, self._shard), marker)
        except OSError:
            return  # without a marker, the next start uses the normal rules

    # Logs

    def _check_new(self, entry: ManifestEntry) -> None:
        log_id = entry.log_id
        self._check()
        if log_id in self._logs or log_id % max(self._shards, 1) != self._shard:
            raise Misuse(f"log {log_id} cannot be created in shard {self._shard}", group=log_id)

    def prepare_logs(self, entries: Sequence[ManifestEntry]) -> dict[LogId, str]:
        """Create and sync the directories and manifests of new logs. Call `start_log` for each
        afterwards. Blocks.

        Returns the logs whose directories the file system refuses, with the reason. Only these
        logs fail; the disk itself still works.
        """
        refused: dict[LogId, str] = {}
        with self._guard(f"create {len(entries)} logs"):
            for entry in entries:
                try:
                    self._make_log_dir(entry)
                except OSError as error:
                    if error.errno != ENAMETOOLONG:
                        raise
                    refused[entry.log_id] = str(error)
            self._disk.sync_dir(f"{self._node_dir}/{PARTITIONS_DIR}")
            ready = [entry for entry in entries if entry.log_id not in refused]
            write_manifests(self._disk, self._node_dir, ready)
        return refused

    def start_log(self, entry: ManifestEntry) -> PartitionLog:
        """Start a prepared log with an empty log."""
        self._check_new(entry)
        with self._guard(f"create log {entry.log_id}"):
            log = self._new_log(entry)
            log.create()
        created = _Log(entry, log, NO_HARD_STATE)
        self._logs[entry.log_id] = self._changed[entry.log_id] = created
        return log

    def _make_log_dir(self, entry: ManifestEntry) -> None:
        directory = partition_dir(self._node_dir, entry)
        if self._disk.exists(directory):
            quarantine(self._disk, self._node_dir, entry.directory_name)
        self._disk.make_dir(directory)

    def _new_log(self, entry: ManifestEntry) -> PartitionLog:
        directory = partition_dir(self._node_dir, entry)
        place = LogPlace(entry.log_id, self._disk, directory, self.limits, self._handles)
        return PartitionLog(place, self._cache)

    def remove_log(self, log_id: LogId) -> None:
        """Remove a log, which needs no free space. This is durable on return; the next checkpoint
        deletes its files."""
        found = self._get(log_id)
        entry = found.entry
        with self._guard(f"remove log {log_id}"):
            found.log.forget()  # first, so that readers know why the files are missing
            move_to_removed(self._disk, self._node_dir, entry)
        for table in (self._logs, self._touched, self._held, self._changed):
            table.pop(log_id, None)
        self._claims.pop(log_id, None)
        for one in self._open_rounds:
            one.ends.pop(log_id, None)
            one.hard_states.discard(log_id)
        self._removed.append(entry)

    # Staging

    def append(
        self,
        log_id: LogId,
        frames: Sequence[bytes],
        headers: Sequence[FrameHeader] | None = None,
    ) -> None:
        """Stage frames that follow the log's end. They are readable at once and durable after a
        round.

        headers: the headers of the frames, if they were already decoded.
        """
        found = self._get(log_id)
        bytes_max = min(self.limits.journal_bytes // 4, self.limits.new_journal_bytes // 2)
        for start, end in _parts(frames, bytes_max):
            op = found.log.stage_frames(frames[start:end], headers[start:end] if headers else None)
            found.staged.append(op)
            self._touch(found)

    def truncate(self, log_id: LogId, from_index: LogIndex) -> None:
        """Stage the removal of every frame at or above `from_index`."""
        found = self._get(log_id)
        with self._guard(f"truncate log {log_id}"):
            found.staged.append(found.log.stage_truncate(from_index))
        self._lower(log_id, LogIndex(from_index - 1))
        self._touch(found)

    def _lower(self, log_id: LogId, index: LogIndex) -> None:
        """Lower the index that open rounds make durable, after a truncation to `index`."""
        for one in self._open_rounds:
            if log_id in one.ends:
                one.ends[log_id] = min(one.ends[log_id], index)
        if log_id in self._claims:
            self._claims[log_id] = min(self._claims[log_id], index)

    def set_hard_state(self, log_id: LogId, state: HardState) -> None:
        """Stage a log's term and vote. Send messages that depend on them only after the round."""
        found = self._get(log_id)
        now = found.staged_hard_state or found.hard_state
        invariant(state.term >= now.term, "a term only rises", have=now.term, want=state.term)
        invariant(
            state.term > now.term or now.vote in (None, state.vote),
            "one vote per term",
            have=now.vote,
            want=state.vote,
        )
        found.staged_hard_state = state
        self._touch(found)

    def note_commit(self, log_id: LogId, index: LogIndex) -> None:
        """Note a commit index for the next checkpoint. The next start uses it as a lower bound."""
        found = self._get(log_id)
        found.log.note_commit(index)
        self._change(found)

    def drop_before(self, log_id: LogId, index: LogIndex) -> LogIndex:
        """Drop whole segments below `index`. Returns the first remaining index."""
        found = self._get(log_id)
        if not found.held:
            found.log.drop_before(index)
            self._change(found)
        return found.log.first_index

    # Snapshots

    def begin_snapshot(self, log_id: LogId, index: LogIndex, body: Any) -> SnapshotTicket:
        """Prepare a snapshot of the log's state after the frame `index`.

        That frame must be durable here. At the next start, a log that ends before its own snapshot
        counts as damaged.
        """
        found = self._get(log_id)
        durable = found.log.durable_index
        invariant(index <= durable, "a snapshot ahead of its log", at=index, durable=durable)
        with self._guard(f"snapshot of log {log_id}"):
            point = found.log.point_at(index)._replace(term=found.log.term_at(index))
        # It may replace an installed snapshot whose log is not yet replaced, and then requires the
        # same.
        snapshot = Snapshot(point, body, installed=found.log.resetting)
        return SnapshotTicket(log_id, found.log.directory, ASIDE, snapshot, found.installs)

    def has_room_for(self, size: int) -> bool:
        """Whether a snapshot of `size` bytes may be written.

        Twice its size must be free, because logs grow in the meantime. Half of the reserve counts
        as free, because a log is cut only after a snapshot.
        """
        free = max(0, self.free_bytes) if self._reserve.is_whole else 0
        return 2 * size <= free + self._reserve.left // 2

    def takes_last_frames(self, size: int) -> bool:
        """Whether the full disk takes users' frames that a log cannot go on without. A leader that
        has had time to hear of the full disk sends no others."""
        return self._full_looks > 2 and self.has_room_for(size)

    def write_snapshot(self, ticket: SnapshotTicket, slices: Sequence[bytes]) -> bool:
        """Write and sync the snapshot to a temporary file. Returns False if the disk is full or the
        log was removed. Blocks.
        """
        if not self.has_room_for(sum(map(len, slices))):
            return False
        snapshot = ticket.snapshot._replace(slices=tuple(slices))
        try:
            if snapshot.installed and ticket.log_id in self._logs:
                make_dir_durable(self._disk, ticket.directory)  # it may be lost in a damaged log
            write_aside(self._disk, ticket.directory, ticket.log_id, snapshot, ticket.aside)
        except FileNotFoundError:
            return False
        except OSError as error:
            if error.errno not in NO_ROOM:
                raise self._fail(f"snapshot of log {ticket.log_id}", error) from error
            with suppress(OSError):  # free the remaining space again
                self._disk.remove(f"{ticket.directory}/{ticket.aside}")
            return False
        return True

    def put_snapshot(self, ticket: SnapshotTicket) -> bool:
        """Put a written snapshot in place. Returns False if the log was replaced since.

        This is durable after `sync_snapshot`.
        """
        found = self._logs.get(ticket.log_id)
        self._check()
        if found is None or found.installs != ticket.installs:
            return False
        with self._guard(f"snapshot of log {ticket.log_id}"):
            put_in_place(self._disk, ticket.directory, ticket.aside)
        return True

    def sync_snapshot(self, ticket: SnapshotTicket) -> None:
        """Make the snapshot's name durable. Blocks."""
        with self._guard(f"snapshot of log {ticket.log_id}"):
            self._sync_dirs({ticket.directory})

    # Compaction: `compaction` reads the log and writes the new files

    def compact(self, job: CompactionJob) -> CompactionResult:
        """Run one compaction without putting its files in place. Blocks. Raises `CorruptRecord`."""
        with self._guard(f"compaction of log {job.log_id}"):
            return compact(self._bare_disk, job)  # it takes nothing from the reserve

    def installs(self, log_id: LogId) -> int:
        """Return the number of times the log was replaced since the start."""
        return self._get(log_id).installs

    def roll(self, log_id: LogId) -> None:
        """End the last segment of a log, so that it can be compacted."""
        found = self._get(log_id)
        with self._guard(f"end a segment of log {log_id}"):
            found.log.roll()
        self._change(found)

    def put_compacted(self, job: CompactionJob, olds: Sequence[Segment], found: Rewritten) -> bool:
        """Replace consecutive segments by their compacted file. Returns False if the log has
        changed since.

        Call `sync_compacted` before the next segment. Otherwise a power loss could keep the removal
        of a tombstone and lose that of the older values.
        """
        self._check()
        log_id = self._logs.get(job.log_id)
        if log_id is None or olds[0].header.compactions + 1 != found.header.compactions:
            return False
        self._change(log_id)
        with self._guard(f"compaction of log {job.log_id}"):
            return log_id.log.put_compacted(olds, found.aside(self._disk, job))

    def discard_compacted(self, job: CompactionJob) -> None:
        """Delete the files of a compaction that were not put in place. Blocks."""
        discard(self._disk, job)

    def sync_compacted(self, job: CompactionJob) -> None:
        """Make the names of compacted files durable. Blocks."""
        with self._guard(f"compaction of log {job.log_id}"):
            self._sync_dirs({job.directory})

    def load_snapshot(self, log_id: LogId) -> Snapshot | None:
        """Return the log's snapshot, or None if there is none."""
        found = self._get(log_id)
        with self._guard(f"snapshot of log {log_id}"):
            return read_snapshot(self._disk, found.log.directory, log_id)

    def begin_install(self, log_id: LogId, begin: LogPoint, body: Any) -> SnapshotTicket:
        """Prepare a snapshot from another replica. The log will start after it."""
        found = self._get(log_id)
        snapshot = Snapshot(begin, body, installed=True)
        return SnapshotTicket(log_id, found.log.directory, INCOMING, snapshot, found.installs)

    def install(self, ticket: SnapshotTicket, *, rebuild: bool = False) -> None:
        """Replace the whole log by a written snapshot. The next frame is the one after it.

        The snapshot is durable when this returns, and recovery starts the log after it even if
        nothing else was written. So `durable_index` is the snapshot's index at once. This also
        repairs a damaged log.

        rebuild: allow a snapshot older than the log, because the log is damaged. Its body must then
        mark the replica as incomplete until it has everything that it had acknowledged.
        """
        log_id, begin = ticket.log_id, ticket.snapshot.point
        found = self._get(log_id)
        committed = max(found.log.begin.index, found.log.commit_index)
        if begin.index < committed and not rebuild:
            raise Misuse("a snapshot never takes a log back", have=begin.index, group=log_id)
        invariant(found.installs == ticket.installs, "one replacement after the other", at=log_id)
        with self._guard(f"install log {log_id}"):
            put_in_place(self._disk, ticket.directory, ticket.aside)
            self._disk.sync_dir(ticket.directory)
            if rebuild:  # the manifest may have been damaged
                write_manifest(self._disk, self._node_dir, found.entry)
        found.installs += 1
        found.frozen = self._state(found)
        found.staged.append(found.log.stage_reset(begin))
        found.log.commit_index = begin.index
        for one in self._open_rounds:
            one.ends.pop(log_id, None)
        self._claims.pop(log_id, None)
        self._touch(found)

    # Staged work

    def _touch(self, found: _Log) -> None:
        self._touched[found.entry.log_id] = found
        self._change(found)

    def _change(self, found: _Log) -> None:
        self._changed[found.entry.log_id] = found
        found.packed = b""

    # Rounds

    def begin_round(self) -> Round | None:
        """Write the staged work. Returns None if there is none, or if the journal is full.

        In the second case the work stays staged, and `checkpoint_due` returns True.
        """
        self._check()
        if not self._touched:
            return None
        try:  # like `_guard`, but three times as fast, because this runs in every round
            return self._write_round()
        except OSError as error:
            raise self._fail("write a round", error) from error

    def _write_round(self) -> Round | None:
        work = [self._work(one) for one in self._touched.values()]
        direct = sync_plan(work, self.limits)
        current = Round(self._rounds + 1)
        builder = RoundBuilder([Claim(log_id, index) for log_id, index in self._claims.items()])
        taken = []
        for one in work:
            log_id = self._touched[one.log_id]
            ops = self._take(log_id, one, direct, builder, current)
            if ops is not None:
                taken.append((log_id, ops))
        if not taken:
            return None
        if builder.items:
            self._write_journal(builder, current)
        overlaps = self.syncs_at_once and len(current.direct) > 1
        for log_id, ops in taken:
            self._write_segments(log_id, ops, current)
            if overlaps and log_id.entry.log_id in current.direct:
                log_id.log.segments[-1].file.start_sync()  # the disk works while the next is copied
        for one in work:
            self.free_bytes -= one.size
        self._open(current)
        return current

    def _work(self, found: _Log) -> LogWork:
        size, forced = 0, bool(found.held or found.cut_round)
        for op in found.staged:
            if isinstance(op, FramesOp):
                size += op.size
            else:
                forced = True
        return LogWork(found.entry.log_id, size, forced)

    def _take(
        self,
        found: _Log,
        work: LogWork,
        direct: set[LogId],
        builder: RoundBuilder,
        current: Round,
    ) -> list[LogOp] | None:
        """Move staged work of one log into the round. Returns None if none of it fits."""
        is_direct = work.log_id in direct
        needed = _ITEM_ROOM if found.staged_hard_state else 0
        whole = needed if is_direct else needed + work.size + len(found.staged) * _ITEM_ROOM
        room = self._room_for(self._size_with(builder, whole))
        fits = self._size_with(builder, whole) <= room
        if not fits and self._size_with(builder, needed) > room:
            self.blocked = True
            return None
        journaled = work.forced or (not is_direct and fits)
        if found.staged_hard_state is not None:
            self._take_hard_state(found, builder, current)
        if not journaled:
            ops = found.staged
        elif fits:
            ops = found.staged
            for op in ops:
                _add(builder, work.log_id, op)
        else:
            ops = self._take_what_fits(found, builder, room)
        if not ops and work.log_id not in current.hard_states:
            self.blocked = True
            return None
        found.staged = found.staged[len(ops) :]
        if found.staged:
            self.blocked = True
        else:
            del self._touched[work.log_id]
        if ops and not journaled:
            current.direct.add(work.log_id)
        _note_end(current, work.log_id, ops, found.staged)
        self._change(found)
        return ops

    def _room_for(self, size: int) -> int:
        """Return the room in the journal, which grows for a round of `size` bytes if the disk has
        space to spare."""
        more = self._journal.growth_for(size + _ROUND_ITEM_BYTES_MAX)
        if more:
            if self._can_spare(more):  # look again: other shards and programs take space too
                self.free_bytes = self._measure_space()
            if self._can_spare(more) and self._journal.grow(more):
                self.free_bytes -= more
            else:
                self._journal.stay()
        return self._journal.room - _ROUND_ITEM_BYTES_MAX

    def _can_spare(self, size: int) -> bool:
        """Whether `size` bytes are at most half of the free space above the reserve. The rest is
        for users' messages."""
        return 2 * size <= self.free_bytes - self.limits.reserve_bytes

    def _size_with(self, builder: RoundBuilder, more: int) -> int:
        return round_bytes(builder.size + more, len(builder.claims))

    def _take_hard_state(self, found: _Log, builder: RoundBuilder, current: Round) -> None:
        state = found.staged_hard_state
        invariant(state is not None, "a hard state is staged")
        found.hard_state, found.staged_hard_state = state or found.hard_state, None
        builder.add_hard_state(found.entry.log_id, found.hard_state)
        current.hard_states.add(found.entry.log_id)

    def _take_what_fits(self, found: _Log, builder: RoundBuilder, room: int) -> list[LogOp]:
        taken: list[LogOp] = []
        for op in found.staged:
            needed = op.size if isinstance(op, FramesOp) else 0
            if self._size_with(builder, item_bytes(needed + _ROUND_ITEM_BYTES_MAX)) > room:
                break
            _add(builder, found.entry.log_id, op)
            taken.append(op)
        return taken

    @property
    def _journal(self) -> Journal:
        if self._journal_files is None:
            raise Misuse("recover() comes first")
        return self._journal_files

    def _write_journal(self, builder: RoundBuilder, current: Round) -> None:
        journal = self._journal
        current.journal_round = journal.write(builder, synced_up_to=self._synced_round)
        current.files[id(journal.file)] = journal.file
        self._claims.clear()

    def _write_segments(self, found: _Log, ops: list[LogOp], current: Round) -> None:
        for op in ops:
            if not isinstance(op, FramesOp):
                found.cut_round = current.journal_round
                self._held[found.entry.log_id] = found
        if found.entry.log_id in self._held:
            found.held.extend((current.number, op) for op in ops)
            return
        for op in ops:
            found.log.write(op)
        if found.entry.log_id in current.direct:
            self._take_files(found.log, current)

    def _take_files(self, log: PartitionLog, current: Round) -> None:
        """Add all files of a log that are not durable to a directly synced round."""
        files, directory = log.take_data_files()
        current.files.update((id(file), file) for file in files)
        begun = self._checkpoint.taken.get(log.log_id) if self._checkpoint else None
        if begun is not None:
            current.files.update(begun.files)
        if directory or (begun is not None and begun.directory):
            current.directories.add(log.directory)

    def _open(self, current: Round) -> None:
        current.cover(self._open_rounds)
        self._rounds = current.number
        self._open_rounds.append(current)
        self._cache.trim()

    def sync(self, ticket: Round) -> None:
        """Make a round durable, and the earlier rounds that it covers. Blocks."""
        self._check()
        ticket.started = True
        try:
            for file in ticket.files.values():
                file.fdatasync()
            if ticket.directories:
                self._sync_dirs(ticket.directories)
        except OSError as error:
            raise self._fail("sync a round", error) from error
        ticket.synced = True
        self.syncs += 1

    def _sync_dirs(self, directories: set[str]) -> None:
        for directory in sorted(directories):
            with suppress(FileNotFoundError):  # its log was removed
                self._disk.sync_dir(directory)

    def end_round(self, ticket: Round) -> dict[LogId, LogIndex]:
        """End a synced round and all earlier ones. Returns their logs' durable indexes."""
        self._check()
        ended = [one for one in self._open_rounds if one.number <= ticket.number]
        proved = ticket.number + 1
        for one in reversed(ended):
            proved = min(proved, one.durable_from)
            if one.number < proved:
                invariant(False, "a round ends after its sync", number=one.number, proved=proved)
        self._open_rounds = self._open_rounds[len(ended) :]
        durable: dict[LogId, LogIndex] = {}
        for one in ended:
            self._note_durable(one, durable)
        self._check()  # a marker from another thread may not include these rounds
        if self._held:
            with self._guard("write what waited for a truncation"):
                self._release_held(ticket.number)
        return durable

    def _note_durable(self, ended: Round, durable: dict[LogId, LogIndex]) -> None:
        self._synced_round = max(self._synced_round, ended.journal_round)
        for log_id, index in ended.ends.items():
            log = self._logs[log_id].log
            log.durable_index = max(log.durable_index, index)
            durable[log_id] = log.durable_index
            if log_id in ended.direct:
                self._claims[log_id] = log.durable_index
        for log_id in ended.hard_states:
            durable[log_id] = self._logs[log_id].log.durable_index

    def _release_held(self, ended: int) -> None:
        """Apply operations that waited for a durable truncation to the segments."""
        for log_id, found in list(self._held.items()):
            while found.held and (
                found.held[0][0] <= ended or isinstance(found.held[0][1], FramesOp)
            ):
                found.log.write(found.held.popleft()[1])
            self._change(found)
            if not found.held:
                del self._held[log_id]

    # Checkpoints

    def checkpoint_due(self, now_ms: int) -> bool:
        """Whether to begin a checkpoint, because the journal is half full or the last one is old.

        Call this often, because it also checks the free space from time to time.
        """
        if self._failure is None:
            self._look_at_space(now_ms)
        if self._checkpoint is not None or self._held or self._failure is not None:
            return False
        if self.blocked or self._journal.is_half_full:
            return True
        waited = now_ms - self._checkpoint_ms >= self.limits.checkpoint_interval_ms
        return waited and bool(self._changed or self._claims or self._removed)

    def begin_checkpoint(self) -> Checkpoint:
        """Collect what the segments contain, and continue in the other journal file."""
        self._check()
        if self._checkpoint is not None or self._held:
            raise Misuse("a checkpoint begins when checkpoint_due says so")
        with self._guard("begin a checkpoint"):
            self._journal.start_generation(self._journal.generation + 1)
            self._checkpoint = self._capture()
        self.blocked = False
        return self._checkpoint

    def _capture(self) -> Checkpoint:
        sequence = self._sequence + 1
        place = (self._shard, self._shards, self._journal.generation, self._journal.last_round)
        assert self._slots is not None, "it is opened with the journal"
        slot = self._slots.file(sequence)
        checkpoint = Checkpoint(sequence, self._journal.last_round, slot, self._removed)
        for found in self._changed.values():
            self._capture_log(found.log, checkpoint)
        for one in self._open_rounds:  # written, but not yet synced
            checkpoint.files += one.files.values()
            checkpoint.directories |= one.directories
        logs = [self._packed(found) for found in self._logs.values()]
        checkpoint.data = join_checkpoint(sequence, place, logs)
        self._removed = []
        self._changed = {}
        return checkpoint

    def _capture_log(self, log: PartitionLog, checkpoint: Checkpoint) -> None:
        taken = log.take_everything()
        checkpoint.files += taken.files.values()
        checkpoint.files += taken.indexes
        checkpoint.doomed += taken.doomed
        if taken.directory:
            checkpoint.directories.add(log.directory)
        checkpoint.taken[log.log_id] = taken

    def _packed(self, found: _Log) -> bytes:
        if not found.packed:
            found.packed = pack_log(self._state(found))
        return found.packed

    def _state(self, found: _Log) -> LogState:
        settled = found.log.damage is None and not found.log.resetting
        if settled or found.frozen is None:
            return log_state(found.log, found.hard_state)
        return found.frozen._replace(hard_state=found.hard_state)

    def sync_checkpoint(self, ticket: Checkpoint) -> None:
        """Make a checkpoint durable, then delete the files that it no longer needs. Blocks."""
        with self._guard("sync a checkpoint"):
            self._sync_captured(ticket)

    def _sync_captured(self, ticket: Checkpoint) -> None:
        for entry in ticket.removed:  # first, because the rest may need their space
            finish_removal(self._disk, self._node_dir, entry)
            self._keep_freed_space()
        for file in {id(file): file for file in ticket.files}.values():
            file.fdatasync()
        self._sync_dirs(ticket.directories)
        ticket.slot.pwrite(ticket.data, 0)
        ticket.slot.fdatasync()
        for segment in ticket.doomed:
            segment.remove()
            self._keep_freed_space()
        ticket.synced = True

    def _keep_freed_space(self) -> None:
        """Fill the reserve up at once, before another program takes what a deletion has freed."""
        if not self._reserve.is_whole:
            self._reserve.grow(self._measure_space())

    def end_checkpoint(self, ticket: Checkpoint) -> None:
        """End a durable checkpoint, which frees the other journal file."""
        self._check()
        invariant(ticket is self._checkpoint and ticket.synced, "a checkpoint ends after its sync")
        self._checkpoint = None
        self._checkpoint_done(ticket)

    def _checkpoint_done(self, ticket: Checkpoint) -> None:
        self._sequence = ticket.sequence
        self._checkpoint_ms = self._clock_ms()
        for found in self._logs.values():
            if found.cut_round <= ticket.round:
                found.cut_round = 0
        for log_id, taken in ticket.taken.items():
            if log_id in self._logs:
                self._logs[log_id].log.checkpointed(taken)

    def _measure_space(self) -> int:
        return self._disk.free_bytes(f"{self._node_dir}/{PARTITIONS_DIR}")

    def _look_at_space(self, now_ms: int) -> None:
        if now_ms - self._free_bytes_ms >= self.limits.checkpoint_interval_ms:
            with self._guard("look at the free space"):
                self.free_bytes = self._measure_space()
                if self._reserve.update(self.free_bytes):
                    self.free_bytes = self._measure_space()
                self.descriptors.look()
                self._disk.trim()
            self._full_looks = self._full_looks + 1 if self.disk_full else 0
            self._free_bytes_ms = now_ms

    def leave_descriptors(self) -> None:
        """Close files that connections need the descriptors of."""
        self._disk.trim()


def _parts(frames: Sequence[bytes], bytes_max: int) -> list[tuple[int, int]]:
    """Return ranges of the frames that fit the journal, which is nearly always one."""
    parts = []
    start = size = 0
    for place, frame in enumerate(frames):
        if size and size + len(frame) > bytes_max:
            parts.append((start, place))
            start, size = place, 0
        size += len(frame)
    if start < len(frames):
        parts.append((start, len(frames)))
    return parts


def _note_end(current: Round, log_id: LogId, taken: list[LogOp], left: list[LogOp]) -> None:
    """Note the index that this round makes durable for a log, without removed frames."""
    if taken:
        current.ends[log_id] = taken[-1].end
    for op in left:
        if isinstance(op, TruncateOp) and log_id in current.ends:
            current.ends[log_id] = min(current.ends[log_id], op.end)
        elif isinstance(op, ResetOp):
            current.ends.pop(log_id, None)


def _add(builder: RoundBuilder, log_id: LogId, op: LogOp) -> None:
    match op:
        case FramesOp():
            builder.add_frames(log_id, op.metas[0].first, op.frames)
        case TruncateOp():
            builder.add_truncate(log_id, op.from_index)
        case ResetOp():
            builder.add_reset(log_id, op.begin)
