"""Tests of look-ups and reads in a log, its tail cache, sparse index and file handles."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import pytest

from aegis_cluster.errors import Misuse, OffsetOutOfRange
from aegis_cluster.ids import LogId, LogIndex, RecordOffset, Term
from aegis_cluster.limits import MIB
from aegis_cluster.storage.files.shard_disk import ShardFile
from aegis_cluster.storage.log import partition_log
from aegis_cluster.storage.log.sparse_index import IndexEntry, SparseIndex
from aegis_cluster.storage.log.tail_cache import FRAME_OVERHEAD_BYTES, Tail, TailCache, read_meta
from aegis_cluster.storage.types import LOG_BEGIN, NO_TIME, LogPoint, StoreLimits
from aegis_cluster.wire.frame import FrameKind
from tests.storage.support import (
    SMALL,
    VOTERS,
    after,
    batch,
    commit_round,
    create_log,
    data_frame,
    frames_after,
    joined,
    new_disk,
    open_store,
    plain_frame,
    read_all,
    run_checkpoint,
)

if TYPE_CHECKING:
    from aegis_cluster.storage.log.partition_log import PartitionLog
    from aegis_cluster.storage.store import ShardStore
    from aegis_cluster.testing.simulator.disk import SimulatedDisk

LOG_ID = LogId(0)
NO_CACHE = StoreLimits(
    segment_bytes=SMALL.segment_bytes,
    journal_bytes=SMALL.journal_bytes,
    index_interval_bytes=SMALL.index_interval_bytes,
    tail_cache_bytes=0,
    reserve_bytes=0,
    open_segments=1,
)


def a_log(limits: StoreLimits = SMALL) -> tuple[SimulatedDisk, ShardStore, PartitionLog]:
    disk = new_disk()
    store, _ = open_store(disk, limits=limits)
    return disk, store, create_log(store, LOG_ID, "t", 0, VOTERS)


def mixed_frames(count: int) -> list[bytes]:
    """Return data frames of three records each, with a no-op after every second one."""
    point, frames = LOG_BEGIN, []
    for number in range(count):
        if number % 3 == 2:
            frame = plain_frame(LOG_ID, point, FrameKind.NOOP, term=1 + number // 10)
        else:
            payload = batch(records=3, size=200, time=1_000 + 10 * number)
            frame = data_frame(LOG_ID, point, term=1 + number // 10, payload=payload)
        frames.append(frame)
        point = after(point, frame)
    return frames


def points(frames: list[bytes]) -> list[LogPoint]:
    found = [LOG_BEGIN]
    for frame in frames:
        found.append(after(found[-1], frame))
    return found


@pytest.mark.parametrize("limits", [SMALL, NO_CACHE])
@pytest.mark.parametrize("restarted", [False, True])
def test_every_look_up_agrees_with_a_list_of_frames(limits: StoreLimits, restarted: bool) -> None:
    disk, store, log = a_log(limits)
    frames = mixed_frames(60)
    store.append(LOG_ID, frames)
    commit_round(store)
    if restarted:
        run_checkpoint(store)
        disk.restart()
        _, found = open_store(disk, limits=limits)
        log = found[LOG_ID].log
    known = points(frames)
    assert len(log.segments) > 2
    for index in range(61):
        assert log.point_at(LogIndex(index)) == known[index]
        assert log.term_at(LogIndex(index)) == known[index].term
        assert log.end_offset_at(LogIndex(index)) == known[index].offset
    for offset in range(known[-1].offset):
        at = log.index_of_offset(RecordOffset(offset))
        assert known[at - 1].offset <= offset < known[at].offset
    assert log.index_of_offset(log.end_offset) == 61
    assert log.term_runs() == [(1 + 10 * run, 1 + run) for run in range(6)]
    assert read_all(log) == frames


@pytest.mark.parametrize("limits", [SMALL, NO_CACHE])
def test_offset_of_time_finds_the_first_frame_that_is_late_enough(limits: StoreLimits) -> None:
    _, store, log = a_log(limits)
    frames = mixed_frames(60)
    store.append(LOG_ID, frames)
    commit_round(store)
    known = points(frames)
    data = [number for number in range(60) if number % 3 != 2]
    for time in range(990, 1_600, 7):
        later = [number for number in data if 1_000 + 10 * number >= time]
        want = known[later[0]].offset if later else None
        assert log.offset_of_time(time) == want


def test_offset_of_time_works_when_timestamps_go_back() -> None:
    _, store, log = a_log()
    for time in (1_000, 5_000, 2_000, 3_000):
        store.append(LOG_ID, frames_after(log, 1, time=time))
    commit_round(store)
    assert log.offset_of_time(2_500) == 1
    assert log.offset_of_time(6_000) is None
    assert log.offset_of_time(0) == 0


def test_a_log_start_takes_effect_once_it_is_committed() -> None:
    disk, store, log = a_log()
    store.append(LOG_ID, frames_after(log, 5))
    store.append(LOG_ID, [plain_frame(LOG_ID, log.end, FrameKind.LOG_START)])
    store.append(LOG_ID, frames_after(log, 2))
    commit_round(store)
    assert log.log_start_offset == 0
    store.note_commit(LOG_ID, LogIndex(5))
    assert log.log_start_offset == 0
    store.note_commit(LOG_ID, LogIndex(6))
    assert log.log_start_offset == 5
    assert log.offset_of_time(0) == 5
    run_checkpoint(store)
    disk.restart()
    _, found = open_store(disk)
    assert found[LOG_ID].log.log_start_offset == 5


def test_a_truncated_log_start_has_no_effect() -> None:
    _, store, log = a_log()
    store.append(LOG_ID, frames_after(log, 2))
    store.append(LOG_ID, [plain_frame(LOG_ID, log.end, FrameKind.LOG_START)])
    store.truncate(LOG_ID, LogIndex(3))
    store.append(LOG_ID, frames_after(log, 1, term=2))
    store.note_commit(LOG_ID, LogIndex(3))
    assert log.log_start_offset == 0


def test_a_read_returns_whole_frames_and_at_least_one() -> None:
    _, store, log = a_log(NO_CACHE)
    frames = frames_after(log, 4)
    store.append(LOG_ID, frames)
    commit_round(store)
    assert log.read_cached(LogIndex(1), LogIndex(4), 1 << 20) is None
    size = len(frames[0])
    for budget, count in ((0, 1), (1, 1), (2 * size - 1, 1), (2 * size, 2), (1 << 20, 4)):
        found = log.read(LogIndex(1), LogIndex(4), budget)
        assert (found.data, found.first, found.last) == (joined(frames[:count]), 1, count)
    assert log.read(LogIndex(3), LogIndex(3), 1 << 20).data == frames[2]


def test_a_read_outside_the_log_is_refused() -> None:
    _, store, log = a_log()
    store.append(LOG_ID, frames_after(log, 2))
    for first, last in ((0, 1), (3, 3), (2, 1)):
        with pytest.raises(OffsetOutOfRange):
            log.read(LogIndex(first), LogIndex(last), 100)
    with pytest.raises(Misuse):
        log.term_at(LogIndex(3))


def test_a_planned_read_works_after_its_segment_is_deleted() -> None:
    disk, store, log = a_log(NO_CACHE)
    frames = frames_after(log, 40, size=900)
    store.append(LOG_ID, frames)
    commit_round(store)
    run_checkpoint(store)
    ticket = log.plan_read(LogIndex(2), LogIndex(3), 1 << 20)
    store.drop_before(LOG_ID, LogIndex(30))
    run_checkpoint(store)
    assert not disk.exists(ticket.segment.path)
    assert ticket.read().data == joined(frames[1:3])


def test_a_read_planned_while_its_segment_is_dropped_is_out_of_range() -> None:
    """Other threads plan reads and may see the new list of segments before the new log start."""
    _, store, log = a_log(NO_CACHE)
    store.append(LOG_ID, frames_after(log, 40, size=900))
    commit_round(store)
    run_checkpoint(store)
    begin = log.begin
    store.drop_before(LOG_ID, LogIndex(30))
    log.begin = begin
    with pytest.raises(OffsetOutOfRange):
        log.plan_read(LogIndex(1), LogIndex(3), 1 << 20)


@pytest.mark.parametrize("meanwhile", ["before the bytes are read", "after"])
def test_a_truncation_during_a_read_is_not_reported_as_damage(meanwhile: str) -> None:
    """New frames replace the old ones in the file, so later reads must not use old positions."""
    _, store, log = a_log(NO_CACHE)
    old = frames_after(log, 4, size=300)
    store.append(LOG_ID, old)
    commit_round(store)
    log.read(LogIndex(1), LogIndex(2), 1 << 20)
    ticket = log.plan_read(LogIndex(3), LogIndex(4), 1 << 20)
    assert ticket.start == 3, "the read does not start where the last one ended"

    def cut() -> None:
        store.truncate(LOG_ID, LogIndex(2))
        store.append(LOG_ID, frames_after(log, 6, size=150, term=9))
        commit_round(store)

    class Cut:
        """A segment file that truncates its log during a read."""

        def pread(self, size: int, position: int) -> bytes:
            if meanwhile != "after":
                cut()
            data = ticket.file.pread(size, position)
            if meanwhile == "after":
                cut()
            return data

    racing = replace(ticket, file=Cut())
    if meanwhile == "after":
        assert racing.read().data == joined(old[2:])
    else:
        with pytest.raises(OffsetOutOfRange):
            racing.read()
    for first in (5, *range(1, 8)):
        assert log.plan_read(LogIndex(first), LogIndex(7), 1).read().last == first


# Tail cache


def cached(cache: TailCache, count: int) -> Tail:
    tail, point = Tail(), LOG_BEGIN
    for _ in range(count):
        frame = data_frame(LOG_ID, point)
        meta = read_meta(frame, point.offset)
        cache.extend(tail, [frame], [meta])
        point = meta.after
    tail.pinned_above = LogIndex(count)
    return tail


def test_the_tail_cache_evicts_the_oldest_frame_of_all_logs_first() -> None:
    cost = len(data_frame(LOG_ID, LOG_BEGIN)) + FRAME_OVERHEAD_BYTES
    cache = TailCache(4 * cost)
    first, second = cached(cache, 3), cached(cache, 3)
    cache.trim()
    assert (first.first, second.first) == (3, 1)
    assert cache.size_bytes == 4 * cost
    assert first.read(LogIndex(2), LogIndex(3), 1 << 20) is None
    assert second.read(LogIndex(1), LogIndex(3), 1 << 20) is not None


def test_the_tail_cache_keeps_frames_that_are_not_yet_in_a_segment() -> None:
    cache = TailCache(0)
    tail = cached(cache, 5)
    tail.pinned_above = LogIndex(2)
    cache.trim()
    assert tail.first == 3
    tail.pinned_above = LogIndex(5)
    cache.trim()
    assert (len(tail), cache.size_bytes) == (0, 0)


def test_the_tail_cache_forgets_truncated_frames() -> None:
    cache = TailCache(1 << 30)
    tail = cached(cache, 1)
    for _ in range(3_000):
        frame = data_frame(LOG_ID, after(LOG_BEGIN, data_frame(LOG_ID, LOG_BEGIN)))
        cache.extend(tail, [frame], [read_meta(frame, RecordOffset(1))])
        cache.cut(tail, LogIndex(2))
    assert len(cache._by_age) < 2_100
    assert len(tail) == 1


# Sparse index


def an_index(count: int) -> SparseIndex:
    index = SparseIndex(LOG_ID, LogIndex(1))
    for number in range(count):
        time = NO_TIME if number == 0 else 1_000 + number
        index.add(
            IndexEntry(
                LogIndex(1 + 10 * number),
                RecordOffset(20 * number),
                time,
                64 + number,
                Term(1),
                bytes(8),
            )
        )
    return index


def test_the_sparse_index_finds_entries_by_index_offset_and_time() -> None:
    index = an_index(5)
    assert [found.index for at in (1, 10, 11, 99) if (found := index.by_index(LogIndex(at)))] == [
        1,
        1,
        11,
        41,
    ]
    assert index.by_index(LogIndex(0)) is None
    by_offset = index.by_offset(RecordOffset(39))
    assert by_offset is not None
    assert by_offset.index == 11
    by_time = index.before_time(1_002)
    assert by_time is not None
    assert by_time.index == 11


def test_a_truncated_sparse_index_can_grow_and_be_saved_again() -> None:
    disk = new_disk()
    index = an_index(5)
    index.save(lambda: disk.open("/node/index", create=True))
    index.cut(LogIndex(25))
    assert len(index) == 3
    index.add(IndexEntry(LogIndex(31), RecordOffset(70), 5, 99, Term(2), bytes(8)))
    index.save(lambda: disk.open("/node/index"))
    assert len(disk.files()["/node/index"]) == 40 + 4 * 56
    assert not index.unsaved


def test_only_a_few_sealed_segments_stay_open() -> None:
    _, store, log = a_log(NO_CACHE)
    store.append(LOG_ID, frames_after(log, 60, size=900))
    commit_round(store)
    run_checkpoint(store)
    read_all(log)
    assert len(log.segments) > 5
    assert sum(1 for segment in log.segments if segment.handle is not None) <= 2


def test_a_removed_log_keeps_no_file_open() -> None:
    """An open file keeps its disk space even after it was deleted."""
    _, store, log = a_log(NO_CACHE)
    store.append(LOG_ID, mixed_frames(60))
    commit_round(store)
    assert any(segment.handle is not None for segment in log.segments)
    store.remove_log(LOG_ID)
    assert all(segment.handle is None for segment in log.segments)


def test_a_read_from_a_removed_log_is_refused_and_leaves_other_logs_readable() -> None:
    _, store, log = a_log(NO_CACHE)
    store.append(LOG_ID, frames_after(log, 10, size=900))
    other = create_log(store, LogId(1), "other", 0, VOTERS)
    store.append(LogId(1), frames_after(other, 60, size=900))
    commit_round(store)
    run_checkpoint(store)
    store.remove_log(LOG_ID)
    for index in (1, log.last_index):
        with pytest.raises(OffsetOutOfRange):
            log.plan_read(LogIndex(index), log.last_index, 1)
    read_all(other)


def test_a_range_read_crosses_segment_boundaries_within_its_budget() -> None:
    _, store, log = a_log(NO_CACHE)
    frames = mixed_frames(60)
    store.append(LOG_ID, frames)
    commit_round(store)
    assert len(log.segments) >= 3
    first, last = LogIndex(2), LogIndex(59)
    found = log.read_range(first, last, 1 << 20)
    assert (found.data, found.first, found.last) == (joined(frames[1:59]), first, last)
    size = sum(map(len, frames[1:40]))
    for more in (0, 1, len(frames[40]) - 1):
        found = log.read_range(first, last, size + more)
        assert (found.data, found.last) == (joined(frames[1:40]), 40), (
            "the read does not end at its budget"
        )
    assert log.read_range(first, last, 1).last == first, "the read returned no frame or too many"


# Page cache


@pytest.mark.parametrize("kept", [0, MIB, 1 << 40])
def test_only_the_end_of_a_log_is_kept_in_the_page_cache(
    kept: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    reported: dict[int, list[tuple[int, int]]] = {}

    def forget(file: ShardFile, start: int, end: int) -> None:
        reported.setdefault(id(file), []).append((start, end))

    monkeypatch.setattr(ShardFile, "forget", forget)
    limits = StoreLimits(segment_bytes=12 * MIB, page_cache_bytes=kept)
    _, store, log = a_log(limits)
    for _ in range(40):
        store.append(LOG_ID, frames_after(log, 1, size=MIB))
        commit_round(store)
        growing = log.segments[-1]
        for start, end in reported.get(id(growing.handle), []):
            assert start < end <= growing.end - kept
    assert len(log.segments) == 4
    for segment in log.segments[:-1]:
        ranges = reported.get(id(segment.handle), [])
        if kept < segment.end:
            assert [0, *(end for _, end in ranges)] == [
                *(start for start, _ in ranges),
                segment.end,
            ]
        else:
            assert not ranges


@pytest.mark.parametrize(
    ("syncs_at_once", "sizes", "started"),
    [
        (True, [5_000, 20, 5_000], [0, 2]),
        (True, [5_000, 20, 20], []),
        (False, [5_000, 20, 5_000], []),
    ],
)
def test_the_disk_starts_early_with_several_large_writes_and_each_is_still_synced(
    syncs_at_once: bool, sizes: list[int], started: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    files: list[ShardFile] = []
    monkeypatch.setattr(ShardFile, "start_sync", lambda file: files.append(file))
    store, _ = open_store(new_disk())
    logs = [create_log(store, LogId(number), "t", number, VOTERS) for number in range(3)]
    store.rounds.syncs_at_once = syncs_at_once
    for log, size in zip(logs, sizes, strict=True):
        store.append(log.log_id, frames_after(log, 1, size=size))
    written = store.rounds.begin()
    assert files == [logs[number].segments[-1].file for number in started]
    assert all(file in written.files.values() for file in files)
    assert [log.durable_index for log in logs] == [0, 0, 0]


def test_a_long_read_of_small_frames_ends_between_two_of_them(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    _, store, log = a_log(replace(NO_CACHE, segment_bytes=MIB))
    point, frames = LOG_BEGIN, []
    for _ in range(200):
        frames.append(data_frame(LOG_ID, point))
        point = after(point, frames[-1])
        store.append(LOG_ID, frames[-1:])
        commit_round(store)
        run_checkpoint(store)
    log.uncache(log.last_index)
    sizes, pread = [], ShardFile.pread
    monkeypatch.setattr(
        ShardFile, "pread", lambda file, size, at: sizes.append(size) or pread(file, size, at)
    )
    monkeypatch.setattr(partition_log, "ALIGNED_READ_BYTES_MIN", 0)
    bytes_max = len(joined(frames)) // 3 + 1
    reads = [log.read(log.first_index, log.last_index, bytes_max)]
    while reads[-1].last < log.last_index:
        reads.append(log.read(LogIndex(reads[-1].last + 1), log.last_index, bytes_max))
    assert joined([read.data for read in reads]) == joined(frames)
    assert sizes == [len(read.data) for read in reads]
    assert all(bytes_max * 3 // 4 <= size <= bytes_max for size in sizes[:-1])


def test_large_frames_are_found_without_a_read_and_read_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    _, store, log = a_log(replace(NO_CACHE, segment_bytes=MIB))
    point, frames = LOG_BEGIN, []
    for _ in range(6):
        frames.append(data_frame(LOG_ID, point, payload=batch(size=SMALL.index_interval_bytes)))
        point = after(point, frames[-1])
    store.append(LOG_ID, frames)
    commit_round(store)
    run_checkpoint(store)
    log.uncache(log.last_index)
    sizes, pread = [], ShardFile.pread
    monkeypatch.setattr(
        ShardFile, "pread", lambda file, size, at: sizes.append(size) or pread(file, size, at)
    )
    first, size = log.index_of_offset(RecordOffset(1)), len(frames[0])
    for bytes_max, count in ((1, 1), (size, 1), (2 * size - 1, 1), (2 * size + 99, 2)):
        assert log.read(first, log.last_index, bytes_max).data == joined(frames[1 : 1 + count])
        assert sizes == [count * size]
        sizes.clear()
