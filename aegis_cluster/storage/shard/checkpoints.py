"""Syncs the segments from time to time, so that the journal's space can be used again.

The journal consists of rounds (group commits). A checkpoint covers all rounds so far, starts the
journal's next generation, and goes to one of two alternating files, the slots. Its ticket lists the
disk work for a worker thread.

The rule it protects: a checkpoint is written after the files that it describes are synced, and
dropped segments are deleted after that.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import Misuse, invariant
from aegis_cluster.storage.journal.checkpoint import (
    SLOT_NAMES,
    join_checkpoint,
    pack_log,
    write_changed_pages,
)
from aegis_cluster.storage.journal.journal import JOURNAL_NAMES
from aegis_cluster.storage.journal.tickets import JournalCheckpoint
from aegis_cluster.storage.recovery.shard import finish_removal

if TYPE_CHECKING:
    from aegis_cluster.storage.files.shard_disk import ShardDisk
    from aegis_cluster.storage.journal.checkpoint import CheckpointSlots
    from aegis_cluster.storage.shard.health import Health
    from aegis_cluster.storage.shard.logs import StoredLog, StoredLogs
    from aegis_cluster.storage.shard.rounds import GroupCommitter
    from aegis_cluster.storage.shard.space import DiskSpace

WHOLE_EVERY: Final = 1_000
"""The slots are written whole after a start, and once in this many checkpoints. The system's cache
may have a page that the disk has lost, or has never stored."""


@dataclass(slots=True, eq=False)
class Checkpoints:
    """The checkpoints of one shard, one at a time: `begin`, `sync`, `end`."""

    _disk: ShardDisk
    _node_dir: str
    _health: Health
    _logs: StoredLogs
    _space: DiskSpace
    _rounds: GroupCommitter
    _clock_ms: Callable[[], int]
    _interval_ms: int
    is_urgent: bool = False
    """Whether changes get their checkpoint without waiting for the interval."""
    wipes: int = 0
    """The number of times that a journal file was overwritten with zeros, durably."""
    _wipes_wanted: int = 0
    _is_wiping: bool = False
    _slots: CheckpointSlots | None = None
    _layout: tuple[int, int] = (0, 0)
    """The number of this shard, and the number of shards."""
    _sequence: int = 0
    _count: int = 0
    """The number of checkpoints since the start."""
    _ended_ms: int = 0
    _current: JournalCheckpoint | None = None
    _taken: list[StoredLog] = field(default_factory=list)
    """The logs whose files the current checkpoint syncs."""

    def start(self, slots: CheckpointSlots, sequence: int, layout: tuple[int, int]) -> None:
        """Write a checkpoint after recovery, so that only the journal's new generation counts."""
        self._slots = slots
        self._sequence = sequence
        self._count = 0
        self._layout = layout
        self._logs.packed = {
            log_id: pack_log(stored.state()) for log_id, stored in self._logs.all.items()
        }
        first = self._current = self._capture()
        self._sync(first)
        self.end(first)

    def close(self) -> None:
        self._slots = None

    def wipe_journal(self) -> int:
        """Have the next checkpoints overwrite all rounds so far, whose frames otherwise stay until
        their space is used again. Returns the value that `wipes` has once that is done."""
        self._wipes_wanted = self.wipes + self._is_wiping + len(JOURNAL_NAMES)
        return self._wipes_wanted

    def is_due(self, now_ms: int) -> bool:
        """Whether to begin a checkpoint, because the journal is half full or the last one is old.

        Call this often, because it also checks the free space from time to time.
        """
        if self._health.failure is not None:
            return False
        if self._space.is_due(now_ms):
            with self._health.guard("look at the free space"):
                self._space.refresh(now_ms)
        rounds = self._rounds
        logs = self._logs
        # Held writes wait for a truncation to be durable, and are only in the journal.
        if self._current is not None or rounds.held:
            return False
        if rounds.blocked or rounds.journal.is_half_full or self.wipes < self._wipes_wanted:
            return True
        is_old = self.is_urgent or now_ms - self._ended_ms >= self._interval_ms
        return is_old and bool(logs.changed or rounds.claims or logs.removed)

    def begin(self) -> JournalCheckpoint:
        """Collect what the segments contain, and continue in the other journal file."""
        self._health.check()
        if self._current is not None or self._rounds.held:
            raise Misuse("a checkpoint begins when it is due")
        self._rounds.write_behind()
        with self._health.guard("begin a checkpoint"):
            journal = self._rounds.journal
            journal.start_generation(journal.generation + 1)
            self._current = self._capture()
            self._is_wiping = self.wipes < self._wipes_wanted
            if self._is_wiping:
                journal.wipe()
                self._current.files.append(journal.file)
        self._rounds.blocked = False
        return self._current

    def _capture(self) -> JournalCheckpoint:
        sequence = self._sequence + 1
        journal = self._rounds.journal
        logs = self._logs
        assert self._slots is not None, "they are opened with the journal"
        ticket = JournalCheckpoint(
            sequence, journal.last_round, self._slots.file(sequence), logs.removed
        )
        self._taken = list(logs.changed.values())
        for stored in self._taken:
            _take_files(stored, ticket)
        for written in self._rounds.open:  # their files are no longer dirty, but not synced yet
            ticket.files += written.files.values()
            ticket.directories |= written.directories
        for log_id in logs.changed:
            if log_id in logs.all:
                logs.packed[log_id] = pack_log(logs.all[log_id].state())
        heading = (self._layout[0], self._layout[1], journal.generation, journal.last_round)
        ticket.data = join_checkpoint(sequence, heading, list(logs.packed.values()))
        ticket.is_whole = self._count % WHOLE_EVERY < len(SLOT_NAMES)
        self._count += 1
        logs.removed = []
        logs.changed = {}
        return ticket

    def sync(self, ticket: JournalCheckpoint) -> None:
        """Make a checkpoint durable, then delete the files that it no longer needs. Blocks."""
        with self._health.guard("sync a checkpoint"):
            self._sync(ticket)

    def _sync(self, ticket: JournalCheckpoint) -> None:
        for entry in ticket.removed:  # first, because the rest may need their space
            finish_removal(self._disk, self._node_dir, entry)
            self._space.fill_reserve()  # the ballast file for a full disk
        for file in {id(file): file for file in ticket.files}.values():
            file.fdatasync()
        self._disk.sync_dirs(ticket.directories)
        if ticket.is_whole:
            ticket.slot.pwrite(ticket.data, 0)
        else:
            write_changed_pages(ticket.slot, ticket.data)
        ticket.slot.fdatasync()
        # Dropped segments go last, because the previous checkpoint still names them.
        for segment in ticket.to_delete:
            segment.remove()
            self._space.fill_reserve()
        ticket.synced = True

    def end(self, ticket: JournalCheckpoint) -> None:
        """End a durable checkpoint, which frees the other journal file."""
        self._health.check()
        invariant(ticket is self._current and ticket.synced, "a checkpoint ends after its sync")
        self._current = None
        self._sequence = ticket.sequence
        self.wipes += self._is_wiping
        self._is_wiping = False
        self._ended_ms = self._clock_ms()
        logs = self._logs
        taken = self._taken
        self._taken = []
        for log_id, stored in list(logs.cut.items()):  # logs truncated in the round `cut_round`
            if stored.cut_round <= ticket.round:
                stored.cut_round = 0
                del logs.cut[log_id]
        for stored in taken:
            if stored.checkpointing is not None and stored.entry.log_id in logs.all:
                stored.log.checkpointed(stored.checkpointing)
                stored.checkpointing = None


def _take_files(stored: StoredLog, ticket: JournalCheckpoint) -> None:
    taken = stored.checkpointing = stored.log.take_everything()
    ticket.files += taken.files.values()
    ticket.files += taken.indexes
    ticket.to_delete += taken.to_delete
    if taken.directory:
        ticket.directories.add(stored.log.directory)
