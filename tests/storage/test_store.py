"""Each test covers one guarantee of a shard's store, nearly always on a simulated disk."""

from __future__ import annotations

import errno
import os
import random
import threading
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster.errors import CorruptLog, CorruptRecord, InvariantBroken, Misuse, StorageFailed
from aegis_cluster.ids import LogId, LogIndex, Member, NodeId, RecordOffset, Term
from aegis_cluster.storage.files.disk import RealDisk
from aegis_cluster.storage.files.manifest import ManifestEntry
from aegis_cluster.storage.files.snapshot import read_snapshot
from aegis_cluster.storage.node_dir import prepare_node_dir
from aegis_cluster.storage.types import HardState, LogPoint, Snapshot, StoreLimits
from aegis_cluster.testing.simulator.disk import SimulatedCrash, SimulatedDisk, SimulatedFile
from aegis_cluster.wire.frame import FrameKind
from tests.storage.support import (
    NODE,
    SMALL,
    VOTERS,
    commit_round,
    create_log,
    decode_slices,
    frames_after,
    install,
    joined,
    new_disk,
    open_store,
    plain_frame,
    read_all,
    run_checkpoint,
    save_snapshot,
    slices_of,
    write_snapshot,
)

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.storage.journal.tickets import GroupCommit
    from aegis_cluster.storage.log.partition_log import PartitionLog
    from aegis_cluster.storage.store import ShardStore

LOG_ID = LogId(0)
OTHER = LogId(1)
LOG_DIR = f"{NODE}/partitions/t-0-g0"


def a_store(disk: SimulatedDisk | None = None) -> tuple[SimulatedDisk, ShardStore, PartitionLog]:
    disk = disk or new_disk()
    store, _ = open_store(disk)
    return disk, store, create_log(store, LOG_ID, "t", 0, VOTERS)


def add(store: ShardStore, count: int, *, size: int = 20, term: int = 1) -> list[bytes]:
    frames = frames_after(store.logs.get(LOG_ID).log, count, size=size, term=term)
    store.append(LOG_ID, frames)
    return frames


# Rounds


def test_staged_frames_are_read_at_once_and_durable_after_the_round() -> None:
    _, store, log = a_store()
    frames = add(store, 3)
    assert (log.last_index, log.durable_index, log.end_offset) == (3, 0, 3)
    assert log.read(LogIndex(1), LogIndex(3), 1 << 20).data == joined(frames)
    current = store.rounds.begin()
    assert current is not None
    store.rounds.sync(current)
    assert log.durable_index == 0
    assert store.rounds.end(current) == {LOG_ID: 3}
    assert log.durable_index == 3
    assert store.rounds.begin() is None


def test_a_small_round_costs_one_write_and_one_sync_for_all_its_logs() -> None:
    disk, done = new_disk(), []
    store, _ = open_store(disk, limits=replace(SMALL, reserve_bytes=16 * 1024))
    logs = [create_log(store, LogId(number), "t", number, VOTERS) for number in range(8)]
    disk.before = lambda operation, path: done.append(path.rpartition("/")[2][:7])
    for _ in range(3):
        for log in logs:
            store.append(log.log_id, frames_after(log, 1))
        current = store.rounds.begin()
        store.rounds.sync(current)
        store.rounds.end(current)
    assert done == ["journal"] * 6
    stored = [read_all(log) for log in logs]
    disk.restart()
    assert [read_all(found.log) for found in open_store(disk)[1].values()] == stored


def test_a_round_does_not_end_before_its_sync() -> None:
    _, store, _ = a_store()
    add(store, 1)
    current = store.rounds.begin()
    assert current is not None
    with pytest.raises(InvariantBroken):
        store.rounds.end(current)


def test_one_sync_covers_the_rounds_before_it() -> None:
    _, store, log = a_store()
    for _ in range(3):
        add(store, 2)
        current = store.rounds.begin()
    assert current is not None
    assert current.covers == 2
    store.rounds.sync(current)
    assert store.rounds.end(current) == {LOG_ID: 6}
    assert log.durable_index == 6


def test_a_round_does_not_take_over_what_a_running_sync_covers() -> None:
    """Otherwise a shard that always writes during its syncs would keep all files open for ever."""
    _, store, _ = a_store()

    def a_round():
        add(store, 1)
        return store.rounds.begin()

    first = a_round()
    first.files[0] = old = next(iter(first.files.values()))
    syncing = a_round()
    assert syncing.files[0] is old
    store.rounds.sync(syncing)
    later = a_round()
    assert 0 not in later.files
    store.rounds.sync(later)
    assert store.rounds.end(later) == {LOG_ID: 3}


def test_a_round_written_during_a_sync_needs_its_own_sync() -> None:
    _, store, log = a_store()
    add(store, 2)
    first = store.rounds.begin()
    assert first is not None
    store.rounds.sync(first)
    add(store, 2)
    second = store.rounds.begin()
    assert second is not None
    assert second.covers == 0
    assert store.rounds.end(first) == {LOG_ID: 2}
    assert log.durable_index == 2
    store.rounds.sync(second)
    assert store.rounds.end(second) == {LOG_ID: 4}


def test_large_writes_to_few_logs_bypass_the_journal() -> None:
    disk, store, _ = a_store()
    journals = {path: data for path, data in disk.files().items() if "journal" in path}
    add(store, 1, size=3_000)
    current = store.rounds.begin()
    assert current is not None
    assert (current.direct, current.journal_round) == ({LOG_ID}, 0)
    assert {path: disk.files()[path] for path in journals} == journals
    store.rounds.sync(current)
    store.rounds.end(current)
    disk.crash(random.Random(1))
    _, found = open_store(disk)
    assert found[LOG_ID].log.last_index == 1


@pytest.mark.parametrize("seed", range(20))
def test_a_round_past_the_journal_syncs_new_files_that_an_open_checkpoint_captured(
    seed: int,
) -> None:
    disk, store, _ = a_store()
    add(store, 3, size=2_500)
    checkpoint = store.checkpoints.begin()  # captures the new file and its directory, syncs nothing
    current = store.rounds.begin()
    assert current is not None
    assert current.direct == {LOG_ID}
    store.rounds.sync(current)
    store.rounds.end(current)
    assert not checkpoint.synced
    disk.crash(random.Random(seed))
    _, found = open_store(disk)
    assert found[LOG_ID].log.last_index == 3


def test_hard_state_shares_the_round_and_its_sync() -> None:
    disk, store, _ = a_store()
    state = HardState(Term(3), Member(NodeId(2), "two"))
    add(store, 1)
    store.set_hard_state(LOG_ID, state)
    before = disk.operations
    assert commit_round(store) == {LOG_ID: 1}
    assert disk.operations - before <= 4
    disk.crash(random.Random(0))
    _, found = open_store(disk)
    assert found[LOG_ID].hard_state == state


def test_a_hard_state_alone_makes_a_round() -> None:
    _, store, _ = a_store()
    store.set_hard_state(LOG_ID, HardState(Term(1), None))
    assert store.hard_state(LOG_ID) == (1, None)
    assert commit_round(store) == {LOG_ID: 0}


def test_a_term_never_falls_and_a_vote_never_changes() -> None:
    _, store, _ = a_store()
    first, second = VOTERS
    store.set_hard_state(LOG_ID, HardState(Term(5), None))
    store.set_hard_state(LOG_ID, HardState(Term(5), first))
    with pytest.raises(InvariantBroken):
        store.set_hard_state(LOG_ID, HardState(Term(5), second))
    with pytest.raises(InvariantBroken):
        store.set_hard_state(LOG_ID, HardState(Term(4), first))


def test_recovery_raises_the_term_to_that_of_the_last_frame() -> None:
    """No hard state of term 7 was stored, so this replica cannot have voted in that term."""
    disk, store, _ = a_store()
    add(store, 1, term=7)
    commit_round(store)
    disk.restart()
    _, found = open_store(disk)
    assert found[LOG_ID].hard_state == (7, None)


def test_frames_that_do_not_continue_the_log_are_refused_and_change_nothing() -> None:
    _, store, log = a_store()
    frames = frames_after(log, 3)
    later = log.end._replace(index=LogIndex(1))
    with pytest.raises(InvariantBroken):
        store.append(LOG_ID, [plain_frame(LOG_ID, later, FrameKind.NOOP)])
    with pytest.raises(CorruptRecord):
        store.append(LOG_ID, [frames[0], frames[0]])
    assert log.last_index == 0
    store.append(LOG_ID, frames)
    assert log.last_index == 3


# Truncation


def test_a_truncation_changes_the_segment_only_after_the_journal_is_synced() -> None:
    disk, store, log = a_store()
    add(store, 5)
    commit_round(store)
    path = f"{LOG_DIR}/{1:020}.log"
    before = disk.files()[path]
    store.truncate(LOG_ID, LogIndex(3))
    added = add(store, 1, term=2)
    current = store.rounds.begin()
    assert current is not None
    assert disk.files()[path] == before
    assert log.read(LogIndex(3), LogIndex(3), 1 << 20).data == added[0]
    assert not store.checkpoints.is_due(1 << 40)
    store.rounds.sync(current)
    assert store.rounds.end(current) == {LOG_ID: 3}
    assert disk.files()[path] != before
    assert log.term_runs() == [(1, 1), (3, 2)]


def test_a_truncation_lowers_the_durable_index_of_rounds_in_progress() -> None:
    _, store, log = a_store()
    add(store, 5)
    current = store.rounds.begin()
    assert current is not None
    store.truncate(LOG_ID, LogIndex(2))
    store.rounds.sync(current)
    assert store.rounds.end(current) == {LOG_ID: 1}
    assert (log.last_index, log.durable_index) == (1, 1)


def test_a_truncated_log_uses_the_journal_until_the_next_checkpoint() -> None:
    _, store, _ = a_store()
    add(store, 2)
    store.truncate(LOG_ID, LogIndex(2))
    commit_round(store)
    for direct in (set(), {LOG_ID}):
        add(store, 1, size=3_000)
        current = store.rounds.begin()
        assert current is not None
        assert current.direct == direct
        store.rounds.sync(current)
        store.rounds.end(current)
        run_checkpoint(store)


# A full journal


def test_a_full_journal_waits_for_a_checkpoint() -> None:
    _, store, log = a_store()
    add(store, 1)
    store.truncate(LOG_ID, LogIndex(1))  # from here on the log must use the journal
    commit_round(store)
    while (current := _grow(store)) is not None:
        store.rounds.sync(current)
        store.rounds.end(current)
    assert store.logs.staged.keys() == {LOG_ID}
    assert store.checkpoints.is_due(0)
    checkpoint = store.checkpoints.begin()
    current = store.rounds.begin()
    assert current is not None
    store.checkpoints.sync(checkpoint)
    store.checkpoints.end(checkpoint)
    store.rounds.sync(current)
    store.rounds.end(current)
    assert log.durable_index == log.last_index


def _grow(store: ShardStore) -> GroupCommit | None:
    add(store, 3, size=900)
    return store.rounds.begin()


def test_frames_that_exceed_the_journal_take_several_rounds() -> None:
    disk, store, log = a_store()
    add(store, 1)
    store.truncate(LOG_ID, LogIndex(1))
    frames = add(store, 60, size=900)
    while store.logs.staged:
        if (current := store.rounds.begin()) is not None:
            store.rounds.sync(current)
            store.rounds.end(current)
        if store.checkpoints.is_due(0):
            run_checkpoint(store)
    assert log.durable_index == 60
    disk.crash(random.Random(3))
    _, found = open_store(disk)
    assert read_all(found[LOG_ID].log) == frames


def journal_sizes(disk: SimulatedDisk) -> list[int]:
    return sorted(len(data) for path, data in disk.files().items() if "/journal-" in path)


def write_a_lot(store: ShardStore) -> list[bytes]:
    """Append more than a new journal can hold, but less than its maximum size."""
    add(store, 1)
    store.truncate(LOG_ID, LogIndex(1))  # from here on the log must use the journal
    frames = []
    for _ in range(14):
        frames += add(store, 2, size=900)
        while store.logs.staged:
            if (current := store.rounds.begin()) is not None:
                store.rounds.sync(current)
                store.rounds.end(current)
            if store.rounds.blocked:
                run_checkpoint(store)
    return frames


def test_a_journal_grows_when_it_is_used() -> None:
    disk, store, _ = a_store()
    assert journal_sizes(disk) == [SMALL.new_journal_bytes] * 2
    frames = write_a_lot(store)
    assert journal_sizes(disk) == [SMALL.new_journal_bytes, SMALL.journal_bytes]
    disk.crash(random.Random(1))
    _, found = open_store(disk)
    assert read_all(found[LOG_ID].log) == frames


def _refuse(file: SimulatedFile, size: int, *, written: int = 0) -> None:
    raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))


@pytest.mark.parametrize("quota", [False, True], ids=["little-space", "quota"])
def test_a_journal_that_cannot_grow_is_used_as_it_is(
    quota: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk, store, _ = a_store()
    if quota:
        monkeypatch.setattr(SimulatedFile, "allocate", _refuse)
    else:
        store.space.free_bytes = SMALL.reserve_bytes + 2 * SMALL.new_journal_bytes - 1
    frames = write_a_lot(store)
    assert journal_sizes(disk) == [SMALL.new_journal_bytes] * 2
    monkeypatch.undo()
    disk.crash(random.Random(1))
    _, found = open_store(disk)
    assert read_all(found[LOG_ID].log) == frames


@pytest.mark.parametrize("step", range(1, 9))
def test_a_power_cut_while_a_journal_grows_loses_nothing_durable(step: int) -> None:
    for seed in range(4):
        disk, store, log = a_store()
        disk.before_growth = lambda _, disk=disk: cut_power_at(disk, step)
        with pytest.raises(SimulatedCrash):
            write_a_lot(store)
        durable = log.durable_index
        disk.crash(random.Random(seed))
        _, found = open_store(disk)
        assert found[LOG_ID].log.damage is None
        assert found[LOG_ID].log.last_index >= durable > 0


def cut_power_at(disk: SimulatedDisk, step: int) -> None:
    """Fail the power at one of the next disk operations."""
    last = disk.operations + step

    def before(_operation: str, _path: str) -> None:
        if disk.operations >= last:
            raise SimulatedCrash

    disk.before = before


def fill_a_new_journal(store: ShardStore) -> None:
    """Write slightly more than a new journal holds, in small rounds."""
    for size in (*[700] * 7, 1_800):
        add(store, 1, size=size)
        commit_round(store)


def test_a_journal_that_cannot_grow_gets_a_checkpoint_once_it_is_full() -> None:
    _, store, _ = a_store()
    store.space.free_bytes = SMALL.reserve_bytes
    fill_a_new_journal(store)
    assert store.checkpoints.is_due(0)


def test_a_journal_leaves_space_that_others_took_since_the_last_look() -> None:
    disk, store, _ = a_store()
    disk.capacity = disk.used() + SMALL.reserve_bytes + 2 * SMALL.new_journal_bytes
    fill_a_new_journal(store)
    assert journal_sizes(disk) == [SMALL.new_journal_bytes] * 2
    disk.capacity = None
    store.checkpoints.is_due(SMALL.checkpoint_interval_ms)
    run_checkpoint(store)
    fill_a_new_journal(store)
    assert journal_sizes(disk) == [SMALL.new_journal_bytes, 2 * SMALL.new_journal_bytes]


# Checkpoints


def test_a_checkpoint_is_due_by_time_and_only_if_something_changed() -> None:
    _, store, _ = a_store()
    assert not store.checkpoints.is_due(SMALL.checkpoint_interval_ms - 1)
    assert store.checkpoints.is_due(SMALL.checkpoint_interval_ms)
    run_checkpoint(store)
    assert not store.checkpoints.is_due(1 << 40)
    store.note_commit(LOG_ID, LogIndex(0))
    assert store.checkpoints.is_due(1 << 40)
    checkpoint = store.checkpoints.begin()
    assert not store.checkpoints.is_due(1 << 40)
    with pytest.raises(Misuse):
        store.checkpoints.begin()
    with pytest.raises(InvariantBroken):
        store.checkpoints.end(checkpoint)


def test_the_commit_hint_survives_in_a_checkpoint() -> None:
    disk, store, _ = a_store()
    add(store, 4)
    commit_round(store)
    store.note_commit(LOG_ID, LogIndex(3))
    run_checkpoint(store)
    disk.crash(random.Random(0))
    _, found = open_store(disk)
    assert found[LOG_ID].log.commit_index == 3


# Failure


@pytest.mark.parametrize("operation", ["write", "sync"])
def test_a_store_refuses_all_work_after_a_disk_failure(operation: str) -> None:
    disk, store, log = a_store()
    add(store, 2)
    commit_round(store)
    add(store, 1)
    disk.fail_next(operation)
    with pytest.raises(StorageFailed):
        commit_round(store)
    assert store.health.failure
    calls = (
        lambda: store.append(LOG_ID, []),
        store.rounds.begin,
        store.checkpoints.begin,
        lambda: store.set_hard_state(LOG_ID, HardState(Term(9), None)),
        lambda: create_log(store, OTHER, "t", 1, ()),
        lambda: store.note_commit(LOG_ID, LogIndex(1)),
    )
    for call in calls:
        with pytest.raises(StorageFailed):
            call()
    assert log.durable_index == 2
    assert f"{NODE}/shards/0/failed" in disk.files()


def test_recovery_after_a_failed_sync_keeps_only_durable_frames() -> None:
    disk, store, _ = a_store()
    add(store, 2)
    commit_round(store)
    add(store, 3)
    disk.fail_next("sync")
    with pytest.raises(StorageFailed):
        commit_round(store)
    disk.restart()  # the page cache still has all five frames
    store, found = open_store(disk)
    assert found[LOG_ID].log.last_index == 2
    assert found[LOG_ID].log.damage is None
    assert f"{NODE}/shards/0/failed" not in disk.files()
    store.append(LOG_ID, frames_after(found[LOG_ID].log, 1, term=2))
    commit_round(store)
    disk.crash(random.Random(0))
    _, found = open_store(disk)
    assert found[LOG_ID].log.term_runs() == [(1, 1), (3, 2)]


def test_a_checkpoint_cannot_end_after_a_failed_sync() -> None:
    disk, store, _ = a_store()
    add(store, 1)
    commit_round(store)
    checkpoint = store.checkpoints.begin()
    disk.fail_next("sync")
    with pytest.raises(StorageFailed):
        store.checkpoints.sync(checkpoint)
    with pytest.raises(StorageFailed):
        store.checkpoints.end(checkpoint)


def test_durable_frames_survive_a_disk_that_cannot_store_the_failure_marker() -> None:
    disk, store, _ = a_store()
    add(store, 2)
    commit_round(store)
    add(store, 1)
    current = store.rounds.begin()
    assert current is not None
    disk.fail_next("sync")
    disk.fail_next("open", "failed")
    with pytest.raises(StorageFailed):
        store.rounds.sync(current)
    disk.restart()
    _, found = open_store(disk)
    last = found[LOG_ID].log.last_index
    disk.crash(random.Random(0))
    _, found = open_store(disk)
    assert found[LOG_ID].log.last_index == last >= 2
    assert found[LOG_ID].log.damage is None


def test_a_full_disk_is_reported_until_space_returns() -> None:
    disk, store, _ = a_store()
    assert not store.space.is_full
    disk.capacity = disk.used() + 100
    store.checkpoints.is_due(10_000)
    assert store.space.is_full
    disk.capacity = None
    store.checkpoints.is_due(20_000)
    assert not store.space.is_full


def test_a_quota_that_free_space_does_not_show_counts_as_a_full_disk() -> None:
    """Otherwise a node over its quota would fail at its first write and could not delete data."""
    disk, store, _ = a_store()
    add(store, 2)
    commit_round(store)
    disk.free_bytes = lambda path: 1 << 40  # type: ignore[method-assign]
    disk.capacity = disk.used() + 10
    add(store, 10)
    with pytest.raises(StorageFailed):
        commit_round(store)
    disk.restart()
    store, found = open_store(disk)
    assert found[LOG_ID].log.last_index == 2
    assert store.space.is_full
    add(store, 1, term=2)
    commit_round(store)
    for now_ms in range(1_000, 100_000, 1_000):
        store.checkpoints.is_due(now_ms)
        assert store.space.is_full
    disk.capacity = None
    for now_ms in range(100_000, 140_000, 1_000):
        store.checkpoints.is_due(now_ms)
    assert not store.space.is_full


# Logs


def test_logs_keep_their_manifest_entries_after_a_crash() -> None:
    disk, store, _ = a_store()
    create_log(store, OTHER, "a-topic-with-dashes", 12, ())
    disk.crash(random.Random(0))
    _, found = open_store(disk)
    assert [recovered.entry for recovered in found.values()] == [
        ManifestEntry(LOG_ID, "t", 0, VOTERS),
        ManifestEntry(OTHER, "a-topic-with-dashes", 12, ()),
    ]


def test_a_log_can_be_created_only_once_and_only_in_its_shard() -> None:
    disk = new_disk(shards=2)
    store, _ = open_store(disk, shard=1)
    with pytest.raises(Misuse):
        create_log(store, LogId(2), "t", 0, ())
    create_log(store, LogId(3), "t", 0, ())
    with pytest.raises(Misuse):
        create_log(store, LogId(3), "t", 0, ())
    with pytest.raises(Misuse):
        store.append(LogId(5), [])


def test_a_removed_log_does_not_return_after_a_crash() -> None:
    disk, store, _ = a_store()
    add(store, 3)
    current = store.rounds.begin()
    assert current is not None
    store.remove_log(LOG_ID)
    store.rounds.sync(current)
    assert store.rounds.end(current) == {}
    disk.crash(random.Random(5))
    store, found = open_store(disk)
    assert found == {}
    assert [path for path in disk.files() if "g0" in path or "manifest" in path] == []


def test_the_next_checkpoint_deletes_the_files_of_a_removed_log() -> None:
    disk, store, _ = a_store()
    store.remove_log(LOG_ID)
    assert disk.list_dir(f"{NODE}/removed") == ["t-0-g0"]
    assert store.checkpoints.is_due(1 << 40)
    run_checkpoint(store)
    assert disk.list_dir(f"{NODE}/removed") == []
    assert disk.list_dir(f"{NODE}/manifest") == []


def test_directories_left_by_an_interrupted_creation_are_quarantined() -> None:
    disk = new_disk()
    disk.make_dir(LOG_DIR)
    store, _ = open_store(disk)
    disk.make_dir(LOG_DIR)
    create_log(store, LOG_ID, "t", 0, ())
    assert len(disk.list_dir(f"{NODE}/quarantine")) == 2


# Snapshots and retention


def test_a_new_snapshot_replaces_the_old_one_and_survives_a_crash() -> None:
    disk, store, _ = a_store()
    add(store, 5)
    commit_round(store)
    assert store.snapshots.load(LOG_ID) is None
    save_snapshot(store, LOG_ID, LogIndex(2), {"folded": [1, b"2"]})
    save_snapshot(store, LOG_ID, LogIndex(4), {"folded": [3]})
    loaded = store.snapshots.load(LOG_ID)
    assert loaded is not None
    assert (loaded.at, loaded.body, loaded.slices) == (4, {"folded": [3]}, ())
    disk.crash(random.Random(0))
    _, found = open_store(disk)
    assert (found[LOG_ID].snapshot.at, found[LOG_ID].snapshot.body) == (4, {"folded": [3]})
    assert found[LOG_ID].log.commit_index == 4


def test_a_snapshot_ahead_of_the_durable_log_is_refused() -> None:
    _, store, _ = a_store()
    add(store, 3)
    commit_round(store)
    add(store, 2)
    with pytest.raises(InvariantBroken, match="ahead of its log"):
        save_snapshot(store, LOG_ID, LogIndex(5), "fold")


def test_a_log_that_lost_frames_covered_by_its_snapshot_is_damaged() -> None:
    """The log must not begin after the snapshot, because readers may still need the lost frames."""
    disk, store, _ = a_store()
    add(store, 5)
    commit_round(store)
    save_snapshot(store, LOG_ID, LogIndex(5), "fold")
    disk.crash(random.Random(0))
    for path, size in [(path, len(data)) for path, data in disk.files().items()]:
        if path.endswith(".log"):
            disk.cut(path, size - 40)
        elif "journal" in path:
            disk.roll_back(path, 0, bytes(size))
    _, found = open_store(disk)
    log = found[LOG_ID].log
    assert log.damage is not None
    assert log.first_index == 1


@pytest.mark.parametrize("seed", range(10))
def test_an_installed_snapshot_replaces_the_log_even_after_a_crash(seed: int) -> None:
    disk, store, log = a_store()
    add(store, 5)
    commit_round(store)
    add(store, 4)
    install(store, LOG_ID, LogPoint(LogIndex(7), Term(2), b"abcdefgh", RecordOffset(70)), "fold")
    assert (log.first_index, log.last_index, log.durable_index) == (8, 7, 7)
    assert (log.last_term, log.end_offset, log.term_at(LogIndex(7))) == (2, 70, 2)
    frames = add(store, 2, term=2)
    assert log.read(LogIndex(8), LogIndex(9), 1 << 20).data == joined(frames)
    if seed % 2:
        commit_round(store)
    disk.crash(random.Random(seed))
    _, found = open_store(disk)
    log = found[LOG_ID].log
    assert found[LOG_ID].log.damage is None
    assert (log.first_index, log.begin.offset) == (8, 70)
    assert read_all(log) == frames[: log.last_index - 7]
    assert log.last_index == 9 or not seed % 2


def test_retention_deletes_whole_segments_at_the_next_checkpoint() -> None:
    disk, store, log = a_store()
    frames = add(store, 40, size=900)
    commit_round(store)
    run_checkpoint(store)
    files = disk.list_dir(LOG_DIR)
    first = store.drop_before(LOG_ID, LogIndex(25))
    assert 1 < first <= 25
    assert log.begin.offset == first - 1
    assert disk.list_dir(LOG_DIR) == files
    run_checkpoint(store)
    assert len(disk.list_dir(LOG_DIR)) < len(files)
    disk.crash(random.Random(0))
    _, found = open_store(disk)
    log = found[LOG_ID].log
    assert log.first_index == first
    assert found[LOG_ID].log.damage is None
    assert read_all(log) == frames[first - 1 :]
    assert log.term_at(LogIndex(first - 1)) == 1


@pytest.mark.parametrize("captured", [False, True])
def test_a_checkpoint_keeps_a_new_segment_that_reuses_the_name_of_a_dropped_one(
    captured: bool,
) -> None:
    """This happens when a replica is rebuilt from a leader that has not dropped those segments."""
    disk, store, log = a_store()
    add(store, 40, size=900)
    commit_round(store)
    run_checkpoint(store)
    second = log.segments[1].header.before
    assert store.drop_before(LOG_ID, LogIndex(25)) > second.index + 1
    checkpoint = store.checkpoints.begin() if captured else None
    ticket = store.snapshots.begin_install(LOG_ID, second, "fold")
    assert store.snapshots.write(ticket, slices_of(LOG_ID, [b"a slice"]))
    store.snapshots.install(ticket, rebuild=True)
    frames = add(store, 20, size=900)
    commit_round(store)
    if checkpoint is not None:
        store.checkpoints.sync(checkpoint)
        store.checkpoints.end(checkpoint)
    run_checkpoint(store)
    assert read_all(log) == frames
    disk.crash(random.Random(0))
    _, found = open_store(disk)
    assert found[LOG_ID].log.damage is None
    assert read_all(found[LOG_ID].log) == frames


# Threads


def test_a_store_takes_appends_and_reads_while_a_thread_syncs(tmp_path: Path) -> None:
    disk, root = RealDisk(), str(tmp_path)
    prepare_node_dir(disk, root, 1)
    limits = StoreLimits(segment_bytes=1 << 16, journal_bytes=1 << 20, open_segments=2)
    store, _ = open_store(disk, limits=limits, node_dir=root)
    log = create_log(store, LOG_ID, "t", 0, VOTERS)
    written: list[bytes] = []
    for _ in range(60):
        written += add(store, 5, size=300)
        current = store.rounds.begin()
        assert current is not None
        helper = threading.Thread(target=store.rounds.sync, args=(current,))
        helper.start()
        written += add(store, 2, size=300)
        middle = log.durable_index // 2 + 1
        assert log.read(LogIndex(middle), log.last_index, 5_000).first == middle
        helper.join()
        store.rounds.end(current)
        if store.checkpoints.is_due(1 << 40):
            checkpoint = store.checkpoints.begin()
            helper = threading.Thread(target=store.checkpoints.sync, args=(checkpoint,))
            helper.start()
            helper.join()
            store.checkpoints.end(checkpoint)
    commit_round(store)
    assert read_all(log) == written
    store.close()
    _, found = open_store(disk, limits=limits, node_dir=root)
    assert read_all(found[LOG_ID].log) == written


# Layout


def test_a_store_opens_only_in_a_prepared_directory_and_an_existing_shard() -> None:
    disk = SimulatedDisk()
    disk.make_dir(NODE)
    with pytest.raises(Misuse):
        open_store(disk)
    prepare_node_dir(disk, NODE, 1)
    with pytest.raises(Misuse):
        open_store(disk, shard=1)


def test_preparing_an_unchanged_directory_takes_few_disk_operations() -> None:
    disk, _, _ = a_store()
    before = disk.operations
    prepare_node_dir(disk, NODE, 1, limits=SMALL)
    assert disk.operations - before < 10


@pytest.mark.parametrize("shards", [1, 2, 3])
def test_logs_move_to_their_new_shard_when_the_number_of_shards_changes(shards: int) -> None:
    disk = new_disk(shards=2)
    frames: dict[LogId, list[bytes]] = {}
    for shard in range(2):
        store, _ = open_store(disk, shard)
        for number in range(shard, 6, 2):
            log_id = LogId(number)
            log = create_log(store, log_id, "t", number, VOTERS)
            frames[log_id] = frames_after(log, number + 1)
            store.append(log_id, frames[log_id])
            store.set_hard_state(log_id, HardState(Term(number + 1), VOTERS[0]))
        commit_round(store)
    disk.crash(random.Random(shards))
    prepare_node_dir(disk, NODE, shards, limits=SMALL)
    seen: dict[LogId, list[bytes]] = {}
    for shard in range(shards):
        _, found = open_store(disk, shard)
        for log_id, recovered in found.items():
            assert log_id % shards == shard
            assert recovered.hard_state == (log_id + 1, VOTERS[0])
            seen[log_id] = read_all(recovered.log)
    assert seen == frames


def test_a_round_that_ends_during_a_disk_failure_is_not_reported_as_durable() -> None:
    """A checkpoint fails in its thread while the loop ends a round. The failure marker does not
    cover that round, so recovery cuts its frames."""
    disk, store, log = a_store()
    add(store, 3)
    commit_round(store)
    checkpoint = store.checkpoints.begin()
    disk.fail_next("sync", "checkpoint")
    add(store, 1)
    ticket = store.rounds.begin()
    assert ticket is not None
    store.rounds.sync(ticket)

    class Ends(dict[LogId, LogIndex]):
        def items(self) -> Any:
            with pytest.raises(StorageFailed):
                store.checkpoints.sync(checkpoint)
            return super().items()

    ticket.ends = Ends(ticket.ends)
    with pytest.raises(StorageFailed):
        store.rounds.end(ticket)
    disk.restart()
    _, found = open_store(disk)
    assert found[LOG_ID].log.last_index == 3 < log.last_index


# Snapshots in slices


def test_a_sliced_snapshot_is_visible_only_when_complete_and_survives_a_crash() -> None:
    disk, store, _ = a_store()
    add(store, 5)
    commit_round(store)
    slices = slices_of(LOG_ID, [b"first", b"", b"third" * 100])
    ticket = store.snapshots.begin(LOG_ID, LogIndex(4), ["head"])
    assert store.snapshots.write(ticket, slices)
    assert store.snapshots.load(LOG_ID) is None, "the snapshot is visible before it is put in place"
    assert store.snapshots.put(ticket)
    store.snapshots.sync(ticket)
    disk.crash(random.Random(0))
    _, found = open_store(disk)
    assert (found[LOG_ID].snapshot.at, found[LOG_ID].snapshot.body) == (4, ["head"])
    assert decode_slices(LOG_ID, found[LOG_ID].snapshot.slices) == [b"first", b"", b"third" * 100]


def test_a_snapshot_is_discarded_if_its_log_was_replaced_meanwhile() -> None:
    _, store, _ = a_store()
    add(store, 5)
    commit_round(store)
    ticket = store.snapshots.begin(LOG_ID, LogIndex(4), "ours")
    assert store.snapshots.write(ticket, [])
    install(store, LOG_ID, LogPoint(LogIndex(9), Term(1), b"abcdefgh", RecordOffset(9)), "theirs")
    assert not store.snapshots.put(ticket)
    loaded = store.snapshots.load(LOG_ID)
    assert loaded is not None
    assert loaded.body == "theirs"


def test_a_snapshot_that_does_not_fit_on_the_disk_leaves_the_old_one() -> None:
    disk, store, _ = a_store()
    add(store, 5)
    commit_round(store)
    save_snapshot(store, LOG_ID, LogIndex(2), "kept")
    ticket = store.snapshots.begin(LOG_ID, LogIndex(4), "large")
    disk.capacity = disk.used() + 4_000
    assert not store.snapshots.write(ticket, slices_of(LOG_ID, [bytes(3_000), bytes(3_000)]))
    add(store, 10)  # the failed snapshot has left its space free
    commit_round(store)
    loaded = store.snapshots.load(LOG_ID)
    assert loaded is not None
    assert loaded.body == "kept"


def test_a_snapshot_leaves_free_space_for_the_logs() -> None:
    disk, store, _ = a_store()
    add(store, 5)
    commit_round(store)
    disk.capacity = disk.used() + 20_000
    store.checkpoints.is_due(SMALL.checkpoint_interval_ms)  # measures the free space
    ticket = store.snapshots.begin(LOG_ID, LogIndex(4), "large")
    assert not store.snapshots.write(ticket, slices_of(LOG_ID, [bytes(12_000)]))
    assert store.snapshots.write(ticket, slices_of(LOG_ID, [bytes(8_000)]))


def test_no_snapshot_of_a_removed_log_is_written() -> None:
    _, store, _ = a_store()
    add(store, 5)
    commit_round(store)
    ticket = store.snapshots.begin(LOG_ID, LogIndex(4), "ours")
    store.remove_log(LOG_ID)
    assert not store.snapshots.write(ticket, [])
    assert not store.snapshots.put(ticket)
    store.snapshots.sync(ticket)


@pytest.mark.parametrize("change", ["flip", "cut", "repeat", "swap"])
def test_a_changed_snapshot_slice_is_reported_as_damage(change: str) -> None:
    disk = new_disk()
    log_id, blocks = LOG_ID, list(slices_of(LOG_ID, [b"one" * 20, b"two" * 20]))
    point = LogPoint(LogIndex(1), Term(1), b"abcdefgh", RecordOffset(1))
    if change == "flip":
        blocks[1] = blocks[1][:-1] + bytes([blocks[1][-1] ^ 1])
    elif change == "cut":
        blocks[1] = blocks[1][:-1]
    elif change == "repeat":
        blocks[1] = blocks[0]
    else:
        blocks.reverse()
    write_snapshot(
        disk, NODE, log_id, Snapshot(point, "head", installed=False, slices=tuple(blocks))
    )
    with pytest.raises(CorruptLog):
        read_snapshot(disk, NODE, log_id)
