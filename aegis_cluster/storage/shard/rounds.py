"""Makes the staged work of many logs durable with few syncs.

A round is one such group commit. The work consists of frames, truncations ("cuts") and Raft hard
states. A log is synced *directly* if its frames bypass the journal, and its work is *forced* if it
must use the journal.

The idea: `begin` writes all of it to the journal and to the segments, or only to the segments if
that is cheaper (`sync_plan`). A small round costs one write for all its logs: their frames go to
the segments later, with those of the next rounds (`write_behind`). `sync` makes a round durable,
and `end` returns what is durable now.

The rules it protects: an index is durable only after the sync of its round has returned. A
truncation is applied to a segment only after it is durable in the journal. Frames are in their
segments before a checkpoint frees their place in the journal.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import InvariantBroken, Misuse
from aegis_cluster.storage.journal.journal import (
    SECTOR_BYTES,
    DirectSyncRecord,
    RoundBuilder,
    item_bytes,
    round_bytes,
)
from aegis_cluster.storage.journal.sync_plan import LogWork, sync_plan
from aegis_cluster.storage.journal.tickets import GroupCommit
from aegis_cluster.storage.log.partition_log import FramesOp, ResetOp, TruncateOp

if TYPE_CHECKING:
    from aegis_cluster.ids import HardState, LogId, LogIndex
    from aegis_cluster.storage.files.shard_disk import ShardDisk
    from aegis_cluster.storage.journal.journal import Journal
    from aegis_cluster.storage.log.partition_log import LogOp
    from aegis_cluster.storage.log.tail_cache import TailCache
    from aegis_cluster.storage.shard.health import Health
    from aegis_cluster.storage.shard.logs import StoredLog, StoredLogs
    from aegis_cluster.storage.shard.space import DiskSpace
    from aegis_cluster.storage.types import StoreLimits

_ITEM_BYTES_MAX: Final = 256
"""The size limit of an item without frames: a hard state, a truncation or a new start."""
_ITEM_SPACE: Final = item_bytes(_ITEM_BYTES_MAX)


class GroupCommitter:
    """The journal of one shard, and the rounds that are under way."""

    def __init__(
        self,
        disk: ShardDisk,
        health: Health,
        logs: StoredLogs,
        space: DiskSpace,
        cache: TailCache,
        limits: StoreLimits,
    ) -> None:
        self._disk = disk
        self._health = health
        self._logs = logs
        self._space = space
        self._cache = cache
        self._limits = limits
        self.opened_journal: Journal | None = None
        """The journal; None before the end of recovery, and after the store was closed."""
        self.open: list[GroupCommit] = []
        """Rounds that have begun and not ended, oldest first."""
        self.held: dict[LogId, StoredLog] = {}
        """Logs whose segments wait until a truncation is durable."""
        self.claims: dict[LogId, LogIndex] = {}
        """The durable index of directly synced segments that no journal round has recorded yet."""
        self.synced_round = 0
        """The last durable journal round."""
        self.blocked = False
        """Whether the journal is full, so that a round waits for a checkpoint."""
        self.syncs_at_once = False
        """Whether the owner waits for a round's sync anyway, so that its writes may wait too."""
        self.syncs = 0
        """The number of synced rounds since the start, for measurements."""
        self._begun = 0
        self._behind: dict[LogId, FramesOp] = {}
        """Frames that are in the journal and in memory, but not yet in their segments."""
        self._behind_bytes = 0

    @property
    def journal(self) -> Journal:
        if self.opened_journal is None:
            raise Misuse("recover() comes first")
        return self.opened_journal

    # ---- changes of a log while its rounds are open

    def truncated(self, log_id: LogId, last: LogIndex) -> None:
        """Keep open rounds from reporting indexes above `last`, which will be other frames."""
        for written in self.open:
            if log_id in written.ends:
                written.ends[log_id] = min(written.ends[log_id], last)
        if log_id in self.claims:
            self.claims[log_id] = min(self.claims[log_id], last)

    def replaced(self, log_id: LogId) -> None:
        """Keep open rounds from reporting any index of a log whose frames are gone."""
        for written in self.open:
            written.ends.pop(log_id, None)
        self.claims.pop(log_id, None)

    def removed(self, log_id: LogId) -> None:
        self.replaced(log_id)
        self.held.pop(log_id, None)
        self._behind.pop(log_id, None)
        for written in self.open:
            written.hard_states.discard(log_id)

    # ---- writing

    def begin(self) -> GroupCommit | None:
        """Write the staged work. Returns None if there is none, or if the journal is full.

        In the second case the work stays staged, and a checkpoint is due.
        """
        self._health.check()
        logs = self._logs
        if not logs.staged:
            return None
        # An item's header is smaller than any frame. The journal's end is left to `_write`.
        most = round_bytes(2 * logs.staged_bytes + 2 * SECTOR_BYTES, len(self.claims))
        is_small = (
            logs.has_only_frames
            and not self.held
            and logs.staged_bytes < self._limits.direct_log_bytes
            and most <= self.journal.free_bytes
        )
        current = GroupCommit(self._begun + 1, {}, {}, set(), set(), set())
        builder = RoundBuilder(
            [*map(DirectSyncRecord._make, self.claims.items())] if self.claims else []
        )
        try:
            if is_small:
                self._write_small(builder, current)
            elif not self._write(builder, current):
                return None
        except OSError as error:
            raise self._health.fail("write a round", error) from error
        if self.open:
            current.cover(self.open)
        self._begun = current.number
        self.open.append(current)
        self._cache.trim()
        return current

    def _write_small(self, builder: RoundBuilder, current: GroupCommit) -> None:
        logs = self._logs
        behind = self._behind
        limits = self._limits
        for log_id, stored in logs.staged.items():
            for op in stored.staged:
                assert isinstance(op, FramesOp)
                builder.add_frames(log_id, op.metas[0].first, op.frames)
                current.ends[log_id] = op.end
                if log_id in behind:
                    behind[log_id].extend(op)
                else:
                    behind[log_id] = op
            stored.staged = []
        logs.changed.update(logs.staged)
        logs.staged.clear()
        self._write_journal(builder, current)
        self._space.free_bytes -= logs.staged_bytes
        self._behind_bytes += logs.staged_bytes
        # They are about to be acknowledged, so they must find space even if the disk fills up.
        bytes_max = min(limits.behind_bytes, self._disk.reserve.left // 2)
        if self._behind_bytes > bytes_max or len(behind) > limits.behind_logs:
            self.write_behind()

    def write_behind(self) -> None:
        """Write the frames of small rounds to their segments. Call this regularly, and before
        anything else changes or describes the segments."""
        if self._behind:
            behind = self._behind
            self._behind = {}
            self._behind_bytes = 0
            with self._health.guard("write a round"):
                for log_id, op in behind.items():
                    self._logs.all[log_id].log.write(op)
            self._cache.trim()

    def _write_journal(self, builder: RoundBuilder, current: GroupCommit) -> None:
        journal = self.journal
        current.journal_round = journal.write(builder, synced_up_to=self.synced_round)
        current.files[id(journal.file)] = journal.file
        self.claims.clear()

    def _write(self, builder: RoundBuilder, current: GroupCommit) -> bool:
        """Write as much as fits, and return whether anything did."""
        self.write_behind()
        plan = [_work_of(stored) for stored in self._logs.staged.values()]
        direct = sync_plan(plan, self._limits)
        taken = []
        for work in plan:
            stored = self._logs.staged[work.log_id]
            ops = self._take(stored, work, work.log_id in direct, builder, current)
            if ops is not None:
                taken.append((stored, ops))
        if not taken:
            return False
        if builder.items:  # before the segments, whose truncations need the round's number
            self._write_journal(builder, current)
        overlaps = self.syncs_at_once and len(current.direct) > 1
        for stored, ops in taken:
            self._write_segments(stored, ops, current)
            if overlaps and stored.entry.log_id in current.direct:
                stored.log.segments[-1].file.start_sync()  # the disk works while the next is copied
        for work in plan:
            self._space.free_bytes -= work.size
        return True

    def _take(
        self,
        stored: StoredLog,
        work: LogWork,
        is_direct: bool,
        builder: RoundBuilder,
        current: GroupCommit,
    ) -> list[LogOp] | None:
        """Move staged work of one log into the round. Returns None if none of it fits."""
        needed = _ITEM_SPACE if stored.staged_hard_state else 0
        whole = needed if is_direct else needed + work.size + len(stored.staged) * _ITEM_SPACE
        free_bytes = self._space_for(_size_with(builder, whole))
        fits = _size_with(builder, whole) <= free_bytes
        if not fits and _size_with(builder, needed) > free_bytes:
            # Only the journal stores a term, and frames must not be durable before theirs.
            self.blocked = True
            return None
        if stored.staged_hard_state is not None:
            _take_hard_state(stored, stored.staged_hard_state, builder, current)
        # Frames that do not fit the journal are synced in their segments, so that they need not
        # wait for a checkpoint. After a truncation they must wait; see `sync_plan`.
        journaled = work.forced or (not is_direct and fits)
        ops = stored.staged
        if journaled and fits:
            for op in ops:
                _add(builder, work.log_id, op)
        elif journaled:
            ops = _take_what_fits(stored, builder, free_bytes)
        if not ops and work.log_id not in current.hard_states:
            self.blocked = True
            return None
        stored.staged = stored.staged[len(ops) :]
        if stored.staged:
            self.blocked = True
        else:
            del self._logs.staged[work.log_id]
        if ops and not journaled:
            current.direct.add(work.log_id)
        _note_end(current, work.log_id, ops, stored.staged)
        self._logs.note_changed(stored)
        return ops

    def _space_for(self, size: int) -> int:
        """Return the space in the journal, which grows for a round of `size` bytes if the disk has
        space to spare."""
        journal = self.journal
        more = journal.growth_for(size + _ITEM_BYTES_MAX)
        if more:
            if self._space.can_spare(more) and journal.grow(more):
                self._space.free_bytes -= more
            else:
                journal.stay()  # at its present size
        return journal.free_bytes - _ITEM_BYTES_MAX

    def _write_segments(self, stored: StoredLog, ops: list[LogOp], current: GroupCommit) -> None:
        log_id = stored.entry.log_id
        for op in ops:
            if not isinstance(op, FramesOp):
                stored.cut_round = current.journal_round
                self.held[log_id] = self._logs.cut[log_id] = stored
        if log_id in self.held:
            # A segment that is cut before the journal says so would look damaged after a crash.
            # Later frames wait too, because they belong where the old ones still are.
            stored.held.extend((current.number, op) for op in ops)
            return
        for op in ops:
            stored.log.write(op)
        if log_id in current.direct:
            _take_files(stored, current)

    # ---- syncing

    def sync(self, ticket: GroupCommit) -> None:
        """Make a round durable, and the earlier rounds that it covers. Blocks."""
        self._health.check()
        ticket.started = True
        try:
            for file in ticket.files.values():
                file.fdatasync()
            if ticket.directories:
                self._disk.sync_dirs(ticket.directories)
        except OSError as error:
            raise self._health.fail("sync a round", error) from error
        ticket.synced = True
        self.syncs += 1

    def end(self, ticket: GroupCommit) -> dict[LogId, LogIndex]:
        """End a synced round and all earlier ones. Returns their logs' durable indexes."""
        self._health.check()
        if not self.open or ticket.number < self.open[0].number:
            return {}  # it has ended with a later one
        count = ticket.number - self.open[0].number + 1
        ended = self.open[:count]
        if not ticket.synced or ticket.covers < count - 1:
            _check_synced(ended)
        del self.open[:count]
        durable: dict[LogId, LogIndex] = {}
        for written in ended:
            self._note_durable(written, durable)
        self._health.check()  # another thread may have recorded a failure before these rounds
        if self.held:
            with self._health.guard("write what waited for a truncation"):
                self._release_held(ticket.number)
        return durable

    def _note_durable(self, ended: GroupCommit, durable: dict[LogId, LogIndex]) -> None:
        self.synced_round = max(self.synced_round, ended.journal_round)
        for log_id, index in ended.ends.items():
            log = self._logs.all[log_id].log
            if index > log.durable_index:
                log.durable_index = index
            durable[log_id] = log.durable_index
            if log_id in ended.direct:
                self.claims[log_id] = log.durable_index
        for log_id in ended.hard_states:
            durable[log_id] = self._logs.all[log_id].log.durable_index

    def _release_held(self, ended: int) -> None:
        """Apply the held operations to the segments, up to a truncation that is not durable."""
        for log_id, stored in list(self.held.items()):
            held = stored.held
            while held and (held[0][0] <= ended or isinstance(held[0][1], FramesOp)):
                stored.log.write(held.popleft()[1])
            self._logs.note_changed(stored)
            if not held:
                del self.held[log_id]


def _check_synced(rounds: list[GroupCommit]) -> None:
    """Check that each round was synced, by itself or by a later one that covers it."""
    synced_from = rounds[-1].number + 1
    for written in rounds[::-1]:
        if written.synced:
            synced_from = min(synced_from, written.number - written.covers)
        elif written.number < synced_from:
            raise InvariantBroken("a round ends after its sync", at=written.number)


def _work_of(stored: StoredLog) -> LogWork:
    size = 0
    forced = bool(stored.held or stored.cut_round)
    for op in stored.staged:
        if isinstance(op, FramesOp):
            size += op.size
        else:
            forced = True
    return LogWork(stored.entry.log_id, size, forced)


def _size_with(builder: RoundBuilder, more: int) -> int:
    return round_bytes(builder.size + more, len(builder.claims))


def _take_hard_state(
    stored: StoredLog, state: HardState, builder: RoundBuilder, current: GroupCommit
) -> None:
    stored.hard_state = state
    stored.staged_hard_state = None
    builder.add_hard_state(stored.entry.log_id, state)
    current.hard_states.add(stored.entry.log_id)


def _take_what_fits(stored: StoredLog, builder: RoundBuilder, free_bytes: int) -> list[LogOp]:
    taken: list[LogOp] = []
    for op in stored.staged:
        needed = op.size if isinstance(op, FramesOp) else 0
        if _size_with(builder, item_bytes(needed + _ITEM_BYTES_MAX)) > free_bytes:
            break
        _add(builder, stored.entry.log_id, op)
        taken.append(op)
    return taken


def _take_files(stored: StoredLog, current: GroupCommit) -> None:
    """Add all files of a log that are not durable to a directly synced round."""
    files, is_new = stored.log.take_data_files()
    current.files.update((id(file), file) for file in files)
    begun = stored.checkpointing
    if begun is not None:  # they hold earlier frames, and this round may end before the checkpoint
        current.files.update(begun.files)
    if is_new or (begun is not None and begun.directory):
        current.directories.add(stored.log.directory)


def _note_end(current: GroupCommit, log_id: LogId, taken: list[LogOp], left: list[LogOp]) -> None:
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
