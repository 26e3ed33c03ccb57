"""Recovery cuts corrupt frames above the durable watermark and reports those at or below it."""

from __future__ import annotations

import errno
import os
import random
from typing import TYPE_CHECKING

import pytest

from aegis_cluster.errors import CorruptLog, InvariantBroken, StorageFailed
from aegis_cluster.ids import LogId, LogIndex, RecordOffset, Term
from aegis_cluster.storage.files.disk import RealDisk
from aegis_cluster.storage.files.marker import marker_path
from aegis_cluster.storage.journal.checkpoint import decode_checkpoint
from aegis_cluster.storage.log.segment import HEADER_BYTES
from aegis_cluster.storage.node_dir import prepare_node_dir
from aegis_cluster.storage.types import Damage, HardState, LogPoint
from tests.storage.support import (
    NODE,
    SMALL,
    VOTERS,
    commit_round,
    create_log,
    frames_after,
    install,
    new_disk,
    open_store,
    read_all,
    run_checkpoint,
    save_snapshot,
)

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.storage.store import ShardStore
    from aegis_cluster.testing.simulator.disk import SimulatedDisk

LOG_ID = LogId(0)
LOG_DIR = f"{NODE}/partitions/t-0-g0"
FIRST = f"{LOG_DIR}/{1:020}.log"


def a_store(disk: SimulatedDisk) -> ShardStore:
    store, _ = open_store(disk)
    create_log(store, LOG_ID, "t", 0, VOTERS)
    return store


def append(store: ShardStore, count: int, *, size: int = 20) -> None:
    log = store.logs.get(LOG_ID).log
    store.append(LOG_ID, frames_after(log, count, size=size, term=max(1, log.last_term)))


def damage_of(disk: SimulatedDisk) -> Damage:
    """Return the damage that a restart reports."""
    _, found = open_store(disk)
    damage = found[LOG_ID].log.damage
    assert damage is not None
    return damage


def synced_by_checkpoint(count: int = 10, *, size: int = 20) -> SimulatedDisk:
    """Return the disk of a log that a checkpoint covers completely."""
    disk = new_disk()
    store = a_store(disk)
    append(store, count, size=size)
    commit_round(store)
    run_checkpoint(store)
    disk.restart()
    return disk


def test_a_corrupt_frame_below_the_watermark_is_reported_after_every_restart() -> None:
    disk = synced_by_checkpoint()
    disk.flip_bit(FIRST, len(disk.files()[FIRST]) - 150)  # above the last index entry
    rotten = disk.files()[FIRST]
    for _ in range(2):  # it is reported again after every restart
        _, found = open_store(disk)
        damage = found[LOG_ID].log.damage
        assert damage is not None
        assert (damage.log_id, damage.file) == (LOG_ID, FIRST)
        assert 1 <= damage.index <= 10
        assert found[LOG_ID].log.last_index == damage.index - 1
        assert disk.files()[FIRST] == rotten
        disk.restart()


def test_a_damaged_log_can_be_read_up_to_the_damage_but_not_written() -> None:
    disk = synced_by_checkpoint(4)
    disk.flip_bit(FIRST, len(disk.files()[FIRST]) - 1)
    store, found = open_store(disk)
    log = found[LOG_ID].log
    assert len(read_all(log)) == 3
    with pytest.raises(InvariantBroken):
        store.append(LOG_ID, frames_after(log, 1))
    store.set_hard_state(LOG_ID, HardState(Term(9), None))
    commit_round(store)
    run_checkpoint(store)
    disk.restart()
    _, found = open_store(disk)
    assert found[LOG_ID].log.damage is not None
    assert found[LOG_ID].hard_state.term == 9


def test_a_corrupt_frame_above_the_watermark_is_cut_with_its_successors() -> None:
    disk = synced_by_checkpoint()
    store, _ = open_store(disk)
    append(store, 5, size=3_000)  # bypasses the journal and is never reported as durable
    current = store.rounds.begin()
    assert current is not None
    assert current.direct == {LOG_ID}
    disk.restart()
    disk.flip_bit(FIRST, len(disk.files()[FIRST]) - 5_000)
    _, found = open_store(disk)
    assert found[LOG_ID].log.damage is None
    assert 10 <= found[LOG_ID].log.last_index < 15
    assert found[LOG_ID].log.durable_index == found[LOG_ID].log.last_index


def test_a_corrupt_frame_that_a_later_round_declares_durable_is_damage() -> None:
    disk = synced_by_checkpoint()
    store, _ = open_store(disk)
    append(store, 2, size=3_000)
    commit_round(store)
    append(store, 1)
    commit_round(store)  # the record of this round says that frame 12 is durable
    disk.restart()
    disk.flip_bit(FIRST, len(disk.files()[FIRST]) - 1_000)
    _, found = open_store(disk)
    damage = found[LOG_ID].log.damage
    assert damage is not None
    assert damage.index in (11, 12)
    salvaged = [path for path in disk.files() if "salvage" in path]
    assert salvaged == [f"{LOG_DIR}/salvage-{13:020}.frames"]


def test_a_corrupt_frame_is_restored_from_the_journal() -> None:
    disk = new_disk()
    store = a_store(disk)
    append(store, 5)
    commit_round(store)
    append(store, 1)
    commit_round(store)
    disk.restart()
    disk.flip_bit(FIRST, 64 + 60)
    _, found = open_store(disk)
    assert found[LOG_ID].log.damage is None
    assert len(read_all(found[LOG_ID].log)) == 6


@pytest.mark.parametrize("part", ["header", "missing", "short"])
def test_a_missing_short_or_corrupt_segment_is_damage(part: str) -> None:
    disk = synced_by_checkpoint(30, size=900)
    names = [name for name in disk.list_dir(LOG_DIR) if name.endswith(".log")]
    assert len(names) > 3
    path = f"{LOG_DIR}/{names[1]}"
    if part == "header":
        disk.flip_bit(path, 20)
    elif part == "missing":
        disk.remove(path)
    else:
        file = disk.open(path)
        file.truncate(file.size() - 10)
    _, found = open_store(disk)
    damage = found[LOG_ID].log.damage
    assert damage is not None
    assert 1 < damage.index <= 30
    assert found[LOG_ID].log.last_index == damage.index - 1
    assert set(names) - set(disk.list_dir(LOG_DIR)) <= {names[1]}


@pytest.mark.parametrize("left", [HEADER_BYTES, 1_500, 3_000, -1])
def test_a_shortened_segment_is_damage_even_if_its_index_is_complete(left: int) -> None:
    """The segment was sealed after the checkpoint, so its index has entries for later frames."""
    disk = synced_by_checkpoint(4, size=900)
    end = disk.open(FIRST).size()
    store, _ = open_store(disk)
    append(store, 10, size=900)  # bypasses the journal and is never reported as durable
    assert store.rounds.begin() is not None
    disk.restart()
    assert len([name for name in disk.list_dir(LOG_DIR) if name.endswith(".log")]) > 1
    disk.open(FIRST).truncate(left if left >= 0 else end + left)
    assert damage_of(disk).index <= 4


@pytest.mark.parametrize("fill_first", [False, True])
@pytest.mark.parametrize("bad", [*range(0, 64, 9), "torn"])
def test_a_corrupt_segment_header_above_the_checkpoint_is_restored(
    bad: int | str, fill_first: bool
) -> None:
    """The frames bypassed the journal and no checkpoint followed, so recovery cannot tell a torn
    header from a corrupt one. It can rebuild either."""
    disk = new_disk()
    store = a_store(disk)
    if fill_first:
        append(store, 10, size=900)
        commit_round(store)
    run_checkpoint(store)
    before = set(disk.list_dir(LOG_DIR))
    append(store, 40, size=900)
    commit_round(store)
    last = store.logs.get(LOG_ID).log.last_index
    frames = read_all(store.logs.get(LOG_ID).log)
    disk.restart()
    new = sorted(name for name in set(disk.list_dir(LOG_DIR)) - before if name.endswith(".log"))
    for name in new or [FIRST.rpartition("/")[2]]:
        path = f"{LOG_DIR}/{name}"
        if bad == "torn":
            disk.open(path).pwrite(bytes(64), 0)
        else:
            assert isinstance(bad, int)
            disk.flip_bit(path, bad)
    for _ in range(2):  # the second recovery finds an intact log
        _, found = open_store(disk)
        assert found[LOG_ID].log.damage is None
        assert found[LOG_ID].log.last_index == last
        assert read_all(found[LOG_ID].log) == frames
        disk.restart()


def test_a_missing_partition_directory_is_damage() -> None:
    disk = synced_by_checkpoint()
    disk.rename(LOG_DIR, f"{NODE}/elsewhere")
    _, found = open_store(disk)
    assert found[LOG_ID].log.damage is not None
    assert found[LOG_ID].log.last_index == 0


def test_a_segment_with_older_content_is_damage() -> None:
    """Every frame of the old file is valid, but later frames have replaced some of them."""
    disk = new_disk()
    store = a_store(disk)
    append(store, 5)
    commit_round(store)
    run_checkpoint(store)
    old = disk.files()[FIRST]
    store.truncate(LOG_ID, LogIndex(4))
    store.append(LOG_ID, frames_after(store.logs.get(LOG_ID).log, 2, term=2))
    commit_round(store)
    run_checkpoint(store)
    disk.restart()
    disk.open(FIRST).pwrite(old, 0)
    assert damage_of(disk).index <= 5


def test_a_corrupt_index_loses_no_frame() -> None:
    disk = synced_by_checkpoint(30, size=900)
    for name in disk.list_dir(LOG_DIR):
        if name.endswith(".index"):
            disk.flip_bit(f"{LOG_DIR}/{name}", 70)
    _, found = open_store(disk)
    assert found[LOG_ID].log.damage is None
    assert len(read_all(found[LOG_ID].log)) == 30
    assert found[LOG_ID].log.term_runs() == [(1, 1)]


def test_a_read_detects_a_corrupt_frame_in_a_sealed_segment() -> None:
    disk = synced_by_checkpoint(30, size=900)
    disk.flip_bit(FIRST, 2_000)
    _, found = open_store(disk)
    log = found[LOG_ID].log
    assert found[LOG_ID].log.damage is None
    with pytest.raises(CorruptLog) as caught:
        read_all(log)
    assert caught.value.details["file"] == FIRST
    assert caught.value.details["group"] == LOG_ID


@pytest.mark.parametrize("index", [1, 2, 4])
def test_a_read_of_one_frame_detects_its_corrupt_chain_value(index: int) -> None:
    """The checksum of a frame does not cover its chain value."""
    disk = synced_by_checkpoint(30, size=900)
    _, found = open_store(disk)
    log = found[LOG_ID].log
    place = HEADER_BYTES
    for before in range(1, index):
        place += len(log.read(LogIndex(before), LogIndex(before), 1).data)
    disk.restart()
    disk.flip_bit(FIRST, place + 42)
    _, found = open_store(disk)
    with pytest.raises(CorruptLog):
        found[LOG_ID].log.read(LogIndex(index), LogIndex(index), 1)


def test_a_corrupt_durable_journal_round_is_damage() -> None:
    disk = new_disk()
    store = a_store(disk)
    append(store, 5)
    commit_round(store)
    append(store, 1)
    commit_round(store)
    append(store, 1)
    commit_round(store)
    journal = next(path for path in disk.files() if "journal" in path and any(disk.files()[path]))
    disk.restart()
    disk.flip_bit(journal, 100)
    assert damage_of(disk).file == journal
    assert any("damaged-journal" in path for path in disk.files())


def test_a_torn_last_journal_round_is_not_damage() -> None:
    disk = new_disk()
    store = a_store(disk)
    append(store, 5)
    commit_round(store)
    append(store, 1)
    assert store.rounds.begin() is not None
    journal = next(path for path in disk.files() if "journal" in path and any(disk.files()[path]))
    disk.restart()
    end = len(disk.files()[journal].rstrip(b"\0"))
    disk.flip_bit(journal, end - 3)
    disk.flip_bit(FIRST, len(disk.files()[FIRST]) - 3)
    _, found = open_store(disk)
    assert found[LOG_ID].log.damage is None
    assert found[LOG_ID].log.last_index == 5


@pytest.mark.parametrize("slot", ["checkpoint-a", "checkpoint-b"])
def test_one_corrupt_checkpoint_slot_loses_nothing(slot: str) -> None:
    """The other slot and the journal have everything, even if the corrupt slot was the newer one
    and the crash lost what was not synced."""
    disk = synced_by_checkpoint()
    store, _ = open_store(disk)
    for _ in range(2):  # one checkpoint for each slot
        append(store, 3)
        store.set_hard_state(LOG_ID, HardState(Term(store.logs.get(LOG_ID).log.last_index), None))
        commit_round(store)
        run_checkpoint(store)
    append(store, 2)
    commit_round(store)
    frames = read_all(store.logs.get(LOG_ID).log)
    disk.crash(random.Random(0))
    path = f"{NODE}/shards/0/{slot}"
    decode_checkpoint(disk.files()[path])  # the slot was valid
    disk.flip_bit(path, 40)
    with pytest.raises(CorruptLog):
        decode_checkpoint(disk.files()[path])
    _, found = open_store(disk)
    assert found[LOG_ID].log.damage is None
    assert found[LOG_ID].hard_state.term == 16
    assert read_all(found[LOG_ID].log) == frames
    assert len(frames) == 18


def test_two_corrupt_checkpoint_slots_are_damage() -> None:
    disk = synced_by_checkpoint()
    store, _ = open_store(disk)
    append(store, 3)
    commit_round(store)
    disk.restart()
    disk.flip_bit(f"{NODE}/shards/0/checkpoint-a", 40)
    disk.flip_bit(f"{NODE}/shards/0/checkpoint-b", 40)
    assert "checkpoint" in damage_of(disk).file
    assert "t-0-g0" in disk.list_dir(f"{NODE}/partitions")


def test_a_corrupt_manifest_is_damage_of_its_log() -> None:
    disk = synced_by_checkpoint()
    disk.flip_bit(f"{NODE}/manifest/{0:020}", 45)
    _, found = open_store(disk)
    assert found[LOG_ID].log.damage is not None
    assert found[LOG_ID].entry.topic == "t"


def test_a_missing_manifest_is_damage_if_a_checkpoint_contains_the_log() -> None:
    """Otherwise the log would start again as a replica that has never acknowledged an entry."""
    disk = synced_by_checkpoint()
    disk.remove(f"{NODE}/manifest/{LOG_ID:020}")
    damage = damage_of(disk)
    assert "manifest" in damage.file
    assert damage.reason == "it is missing"
    assert damage_of(disk), "the next start does not report the damage"


def test_an_unknown_partition_directory_is_quarantined() -> None:
    disk = synced_by_checkpoint()
    disk.make_dir(f"{NODE}/partitions/ghost-0-g7")
    disk.make_dir(f"{NODE}/partitions/lost+found")
    _, found = open_store(disk)
    assert list(found) == [LOG_ID]
    assert disk.list_dir(f"{NODE}/quarantine") == ["000000-ghost-0-g7"]


def test_an_installed_snapshot_repairs_a_damaged_log() -> None:
    disk = synced_by_checkpoint()
    disk.flip_bit(FIRST, len(disk.files()[FIRST]) - 10)
    store, found = open_store(disk)
    assert found[LOG_ID].log.damage is not None
    install(store, LOG_ID, LogPoint(LogIndex(20), Term(3), b"12345678", RecordOffset(40)), {"a": 1})
    append(store, 2)
    commit_round(store)
    run_checkpoint(store)
    disk.crash(random.Random(0))
    _, found = open_store(disk)
    assert found[LOG_ID].log.damage is None
    assert (found[LOG_ID].snapshot.at, found[LOG_ID].snapshot.body) == (20, {"a": 1})
    log = found[LOG_ID].log
    assert (log.first_index, log.last_index, log.end_offset) == (21, 22, 42)


def test_a_corrupt_snapshot_is_ignored_if_the_log_is_complete() -> None:
    disk = new_disk()
    store = a_store(disk)
    append(store, 3)
    commit_round(store)
    save_snapshot(store, LOG_ID, LogIndex(2), "fold")
    disk.restart()
    disk.flip_bit(f"{LOG_DIR}/snapshot", 60)
    _, found = open_store(disk)
    assert found[LOG_ID].log.damage is None
    assert found[LOG_ID].snapshot is None


def test_a_corrupt_disk_failure_marker_is_damage() -> None:
    """Only the marker records which frames were durable when the disk failed."""
    disk = synced_by_checkpoint()
    store, _ = open_store(disk)
    append(store, 1)
    ticket = store.rounds.begin()
    assert ticket is not None
    disk.fail_next("sync")
    with pytest.raises(StorageFailed):
        store.rounds.sync(ticket)
    marker = marker_path(f"{NODE}/shards/0")
    disk.flip_bit(marker, 50)
    disk.restart()
    assert damage_of(disk).file == marker
    assert damage_of(disk), "the next start does not report the damage"


def test_an_unreadable_page_damages_only_the_log_that_contains_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A read error from the disk must not stop the whole shard."""
    disk, node, other = RealDisk(), str(tmp_path), LogId(1)
    prepare_node_dir(disk, node, 1, limits=SMALL)
    store, _ = open_store(disk, node_dir=node)
    for log_id in (LOG_ID, other):
        log = create_log(store, log_id, "t", log_id, VOTERS)
        store.append(log_id, frames_after(log, 6, size=1_000))
    commit_round(store)
    run_checkpoint(store)
    bad = os.stat(f"{node}/partitions/t-0-g0/{1:020}.log").st_ino
    read = os.pread

    def pread(descriptor: int, size: int, position: int) -> bytes:
        """Fail at the second page of that file; as on Linux, a read returns the bytes before it."""
        if os.fstat(descriptor).st_ino == bad and position < 8_192:
            if position >= 4_096:
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            size = min(size, 4_096 - position)
        return read(descriptor, size, position)

    monkeypatch.setattr(os, "pread", pread)
    with pytest.raises(CorruptLog, match="damaged"):
        store.logs.get(LOG_ID).log.plan_read(LogIndex(1), LogIndex(6), 10_000).read()
    store.close()
    _, found = open_store(disk, node_dir=node)
    assert found[LOG_ID].log.damage is not None
    assert found[other].log.damage is None
    assert len(read_all(found[other].log)) == 6
