"""The property test finds each planted mistake with some seed.

If a mistake is not found, the random steps in `machine.py` do not cover that code.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from aegis_cluster.errors import InvariantBroken, StorageFailed
from aegis_cluster.storage.files.shard_disk import ShardDisk
from aegis_cluster.storage.journal import checkpoint
from aegis_cluster.storage.journal.sync_plan import LogWork
from aegis_cluster.storage.journal.tickets import GroupCommit, JournalCheckpoint
from aegis_cluster.storage.log.partition_log import FramesOp
from aegis_cluster.storage.recovery import shard as recovery
from aegis_cluster.storage.recovery.log import LogRecovery
from aegis_cluster.storage.shard import checkpoints, rounds
from aegis_cluster.storage.shard.checkpoints import Checkpoints
from aegis_cluster.storage.shard.health import Health
from aegis_cluster.storage.shard.rounds import GroupCommitter
from aegis_cluster.storage.store import ShardStore
from tests.planted import fails, find
from tests.storage.power_cuts import PowerCuts
from tests.storage.test_store_property import run

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from aegis_cluster.ids import LogId
    from aegis_cluster.storage.log.partition_log import LogOp
    from aegis_cluster.storage.shard.logs import StoredLog

SEEDS = 1_000
STEPS = 120


def says_synced_without_syncing(patch: pytest.MonkeyPatch) -> None:
    def sync(self: GroupCommitter, ticket: GroupCommit) -> None:
        ticket.started = ticket.synced = True

    patch.setattr(GroupCommitter, "sync", sync)


def forgets_directories(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ShardDisk, "sync_dirs", lambda self, directories: None)


def covers_no_earlier_round(patch: pytest.MonkeyPatch) -> None:
    """Earlier rounds count as covered, but their files are not synced."""

    def cover(self: GroupCommit, earlier: Sequence[GroupCommit]) -> None:
        if earlier and not earlier[-1].started:
            self.covers = earlier[-1].covers + 1

    patch.setattr(GroupCommit, "cover", cover)


def cuts_segments_before_the_journal_is_durable(patch: pytest.MonkeyPatch) -> None:
    def write(
        self: GroupCommitter, found: StoredLog, ops: Sequence[LogOp], current: GroupCommit
    ) -> None:
        for op in ops:
            found.log.write(op)
        if found.entry.log_id in current.direct:
            rounds._take_files(found, current)

    patch.setattr(GroupCommitter, "_write_segments", write)


def skips_the_journal_after_a_truncation(patch: pytest.MonkeyPatch) -> None:
    def work(found: StoredLog) -> LogWork:
        size = sum(op.size for op in found.staged if isinstance(op, FramesOp))
        cut = any(not isinstance(op, FramesOp) for op in found.staged)
        return LogWork(found.entry.log_id, size, cut or bool(found.held))

    patch.setattr(rounds, "_work_of", work)


def writes_the_checkpoint_before_its_segments(patch: pytest.MonkeyPatch) -> None:
    right = Checkpoints._sync

    def sync(self: Checkpoints, ticket: JournalCheckpoint) -> None:
        ticket.slot.pwrite(ticket.data, 0)
        ticket.slot.fdatasync()
        right(self, ticket)

    patch.setattr(Checkpoints, "_sync", sync)


def writes_checkpoints_into_one_slot(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(checkpoint, "slot_of", lambda sequence: 0)


def lets_no_checkpoint_sync(patch: pytest.MonkeyPatch) -> None:
    def capture(stored: StoredLog, ticket: JournalCheckpoint) -> None:
        stored.checkpointing = stored.log.take_everything()

    patch.setattr(checkpoints, "_take_files", capture)


def recovers_without_syncing(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(recovery, "_sync", lambda disk, logs, index_files: None)


def believes_the_cache_after_a_failed_sync(patch: pytest.MonkeyPatch) -> None:
    """Leaves no failure marker and does not rewrite frames that the page cache returns intact."""
    patch.setattr(ShardStore, "_leave_marker", lambda self, reason: None)
    patch.setattr(LogRecovery, "_write_unsure", lambda self, log: None)
    patch.setattr(LogRecovery, "_write_patches", lambda self, log: None)


def goes_on_after_a_failed_sync(patch: pytest.MonkeyPatch) -> None:
    def fail(self: Health, doing: str, error: OSError) -> StorageFailed:
        return StorageFailed(doing)

    patch.setattr(Health, "fail", fail)


def forgets_what_it_voted(patch: pytest.MonkeyPatch) -> None:
    def take(found: StoredLog, state, builder: object, current: GroupCommit) -> None:
        found.hard_state, found.staged_hard_state = state, None
        current.hard_states.add(found.entry.log_id)

    patch.setattr(rounds, "_take_hard_state", take)


def ignores_truncations_in_rounds_under_way(patch: pytest.MonkeyPatch) -> None:
    def lower(self: GroupCommitter, log_id: LogId, index: int) -> None:
        return None

    patch.setattr(GroupCommitter, "truncated", lower)


def frees_the_journal_before_frames_are_in_segments(patch: pytest.MonkeyPatch) -> None:
    right = Checkpoints.begin

    def begin(self: Checkpoints) -> JournalCheckpoint:
        with patch.context() as meanwhile:
            meanwhile.setattr(GroupCommitter, "write_behind", lambda self: None)
            return right(self)

    patch.setattr(Checkpoints, "begin", begin)


MISTAKES: list[Callable[[pytest.MonkeyPatch], None]] = [
    says_synced_without_syncing,
    forgets_directories,
    frees_the_journal_before_frames_are_in_segments,
    covers_no_earlier_round,
    cuts_segments_before_the_journal_is_durable,
    skips_the_journal_after_a_truncation,
    writes_the_checkpoint_before_its_segments,
    writes_checkpoints_into_one_slot,
    lets_no_checkpoint_sync,
    recovers_without_syncing,
    believes_the_cache_after_a_failed_sync,
    goes_on_after_a_failed_sync,
    forgets_what_it_voted,
    ignores_truncations_in_rounds_under_way,
]


@pytest.mark.mistakes
@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_planted_mistake_is_found(mistake: Callable[[pytest.MonkeyPatch], None]) -> None:
    find(mistake, fails(lambda seed: run(seed, STEPS), Exception, InvariantBroken), SEEDS)


# ---- mistakes on rare paths of a round, which a power cut after every round finds


def syncs_no_segment_when_the_journal_is_full(patch: pytest.MonkeyPatch) -> None:
    right = GroupCommitter._take

    def take(
        self: GroupCommitter, found: StoredLog, work, is_direct: bool, builder, current: GroupCommit
    ):
        ops = right(self, found, work, is_direct, builder, current)
        if not is_direct:
            current.direct.discard(work.log_id)
        return ops

    patch.setattr(GroupCommitter, "_take", take)


def leaves_earlier_frames_to_the_checkpoint(patch: pytest.MonkeyPatch) -> None:
    right = rounds._take_files

    def take(found: StoredLog, current: GroupCommit) -> None:
        begun, found.checkpointing = found.checkpointing, None
        right(found, current)
        found.checkpointing = begun

    patch.setattr(rounds, "_take_files", take)


def reports_frames_that_did_not_fit(patch: pytest.MonkeyPatch) -> None:
    right = rounds._note_end

    def note(current: GroupCommit, log_id: LogId, taken: list[LogOp], left: list[LogOp]) -> None:
        right(current, log_id, taken + left, [])

    patch.setattr(rounds, "_note_end", note)


@pytest.mark.mistakes
@pytest.mark.parametrize(
    "mistake",
    [
        syncs_no_segment_when_the_journal_is_full,
        leaves_earlier_frames_to_the_checkpoint,
        reports_frames_that_did_not_fit,
    ],
)
def test_a_mistake_on_a_rare_path_is_found(mistake: Callable[[pytest.MonkeyPatch], None]) -> None:
    find(mistake, fails(lambda seed: PowerCuts(seed).run(80)))
