"""Frames and segments that nobody needs go, and the log stays whole for everybody who reads it."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from aegis_cluster.errors import CorruptLog, CorruptRecord
from aegis_cluster.ids import LogIndex, RecordOffset
from aegis_cluster.storage.compaction.job import ShrinkSettings
from aegis_cluster.storage.inspect.replica import inspect_replica, lone_replica
from aegis_cluster.storage.inspect.salvage import SalvagedBatch, salvage
from aegis_cluster.testing.simulator.disk import SimulatedCrash
from aegis_cluster.wire.batch import decode_batch, encode_batch
from aegis_cluster.wire.frame import FrameKind, check_frame, decode_header, frame_payload
from aegis_cluster.wire.gap import Gap, check_received, encode_gap, without_gaps
from aegis_cluster.wire.layout import batch_header
from tests.storage.support import (
    SMALL,
    VOTERS,
    commit_round,
    create_log,
    data_frame,
    new_disk,
    open_store,
    read_all,
    run_checkpoint,
    split,
)
from tests.storage.test_compaction import (
    DIRECTORY,
    LIMITS,
    LOG_ID,
    check_kept,
    crash_at,
    job_of,
    one_pass,
    visible,
    written,
)

SHRINKING = ShrinkSettings(LogIndex(0), 6_000)


def shrink(store, shrink_settings=SHRINKING, **options):
    return one_pass(
        store, job_of(store.logs.get(LOG_ID).log, shrink_settings=shrink_settings, **options)
    )


def kinds(log):
    return [decode_header(frame).kind for frame in read_all(log)]


def one_key(terms, times=None):
    """A log with a frame of one key for each term, in segments of three frames."""
    disk = new_disk()
    store, _ = open_store(disk, limits=LIMITS)
    create_log(store, LOG_ID, "t", 0, VOTERS)
    log = store.logs.get(LOG_ID).log
    log.roll_bytes = 450
    for term, time_ms in zip(terms, times or [1] * len(terms), strict=True):
        batch = encode_batch([(1, b"key", b"value", [])])
        store.append(
            LOG_ID, [data_frame(LOG_ID, log.end, term=term, payload=batch, time_ms=time_ms)]
        )
        commit_round(store)
    store.compactions.roll(LOG_ID)
    run_checkpoint(store)
    return disk, store, log


@pytest.mark.parametrize("seed", range(5))
def test_only_records_and_their_markers_are_left_in_few_files(seed):
    disk, store, writer = written(seed)
    log = store.logs.get(LOG_ID).log
    before, count, end = visible(log, writer.aborted), len(log.segments), log.end
    clean_to, records_max = 0, writer.rng.choice([5, 1_000])
    while (reached := shrink(store, clean_to=clean_to, records_max=records_max)) > clean_to:
        clean_to = reached
        check_kept(before, visible(log, writer.aborted), all_tombstones=True)
    shrink(store, tombstones_to=10_000)
    shrink(store, tombstones_to=10_000)
    now = visible(log, writer.aborted)
    check_kept(before, now, all_tombstones=False)
    with_records = set()
    for frame in read_all(log):
        header = decode_header(frame)
        if header.kind is FrameKind.DATA:
            batch = batch_header(frame_payload(frame, header))
            if batch.base_offset < clean_to - 1:
                assert batch.count
                assert not batch.is_control or batch.producer_id in with_records
                (with_records.discard if batch.is_control else with_records.add)(batch.producer_id)
    assert log.end == end
    assert len(log.segments) < count
    assert not store.compactions.run(job_of(log, shrink_settings=SHRINKING)).rewritten
    run_checkpoint(store)
    names = disk.list_dir(DIRECTORY)
    assert len([name for name in names if name.endswith(".log")]) == len(log.segments)
    for name in names:
        if name.endswith(".index") and writer.rng.random() < 0.5:
            disk.remove(f"{DIRECTORY}/{name}")
    disk.restart()
    _, found = open_store(disk, limits=LIMITS)
    assert found[LOG_ID].log.damage is None
    assert visible(found[LOG_ID].log, writer.aborted) == now


def test_every_index_offset_and_time_is_found():
    _, store, writer = written(3)
    log = store.logs.get(LOG_ID).log
    shrink(store)
    now, frames = visible(log, writer.aborted), read_all(log)
    for index in range(1, log.last_index + 1):
        holder = next(frame for frame in frames if decode_header(frame).index >= index)
        assert log.read(LogIndex(index), LogIndex(index), 1).data == holder
    for offset in range(log.end_offset):
        read = log.read(log.index_of_offset(RecordOffset(offset)), log.last_index, 1)
        frame = without_gaps(LOG_ID, read.data) if read.may_have_gaps else read.data
        payload = frame_payload(frame, check_frame(LOG_ID, frame, previous_chain=None))
        batch = batch_header(payload)
        assert batch.base_offset <= offset <= batch.base_offset + batch.last_offset_delta
        assert offset not in now or offset in [record.offset for record in decode_batch(payload)]
    for time in {seen.time for seen in now.values()}:
        assert log.offset_of_time(time) <= min(
            at for at, record in now.items() if record.time >= time
        )


@pytest.mark.parametrize("power_loss", [False, True])
def test_a_crash_at_any_step_of_joining_leaves_a_whole_log(power_loss):
    step, is_done = 0, False
    while not is_done:
        step += 1
        disk, store, writer = written(2, steps=30)
        before = visible(store.logs.get(LOG_ID).log, writer.aborted)
        crash_at(disk, step)
        try:
            shrink(store, replace(SHRINKING, segment_bytes=2_000), tombstones_to=10_000)
            run_checkpoint(store)
            is_done = True
        except SimulatedCrash:
            pass
        disk.before = lambda operation, path: None
        disk.crash(random.Random(step)) if power_loss else disk.restart()
        again, found = open_store(disk, limits=LIMITS)
        log = found[LOG_ID].log
        assert log.damage is None, f"step {step}"
        check_kept(before, visible(log, writer.aborted), all_tombstones=False)
        assert sum(name.endswith(".log") for name in disk.list_dir(DIRECTORY)) == len(log.segments)
        shrink(again, tombstones_to=10_000)
        check_kept(before, visible(log, writer.aborted), all_tombstones=False)
    assert len(log.segments) < len(written(2, steps=30)[1].logs.get(LOG_ID).log.segments)


@pytest.mark.parametrize("has", range(0, 60, 7))
def test_a_log_that_ends_inside_a_gap_gets_the_rest_of_it(has):
    """From memory, from the journal after a loss of power, and from its segments."""
    _, store, writer = written(4, steps=80)
    log = store.logs.get(LOG_ID).log
    old = read_all(log)[:has]
    shrink(store)
    disk = new_disk()
    behind, _ = open_store(disk, limits=SMALL)
    create_log(behind, LOG_ID, "t", 0, VOTERS)
    copy = behind.logs.get(LOG_ID).log
    behind.append(LOG_ID, old)
    while copy.last_index < log.last_index:
        index = LogIndex(copy.last_index + 1)
        frame = log.read(index, log.last_index, 1).data
        check_received(LOG_ID, frame, 0, index, copy.last_chain)
        behind.append(LOG_ID, [frame])
    wanted = visible(copy, writer.aborted)
    check_kept(wanted, visible(log, writer.aborted), all_tombstones=True)
    commit_round(behind)
    for seed in range(2):
        disk.crash(random.Random(seed))
        _, found = open_store(disk, limits=SMALL)
        assert found[LOG_ID].log.end == log.end
        assert visible(found[LOG_ID].log, writer.aborted) == wanted


def test_a_gap_has_one_term_unless_every_member_has_its_frames():
    disk, store, log = one_key([1, 1, 2, 2, 3, 3, 4, 4, 4])
    shrink(store)
    assert [decode_header(frame).index for frame in read_all(log)] == [2, 4, 6, 8, 9]
    shrink(store, replace(SHRINKING, held=LogIndex(5)))
    assert [decode_header(frame).index for frame in read_all(log)] == [4, 6, 8, 9]
    disk.restart()
    assert open_store(disk, limits=LIMITS)[1][LOG_ID].log.term_runs() == [(1, 2), (5, 3), (7, 4)]


def test_segments_that_retention_will_delete_keep_their_ages():
    _, store, log = one_key([1] * 12, times=range(0, 120, 10))
    for _ in range(3):
        shrink(store, replace(SHRINKING, segment_ms=50))
        assert [segment.first_append_ms() for segment in log.segments] == [0, 60, 0]


def test_a_pass_whose_segment_was_deleted_is_void():
    disk, store, log = one_key([1] * 9)
    job = job_of(log, shrink_settings=SHRINKING)
    store.drop_before(LOG_ID, log.segments[1].base_index)
    run_checkpoint(store)
    assert store.compactions.run(job).is_void
    assert not [name for name in disk.list_dir(DIRECTORY) if name.endswith(".compact")]


def test_every_changed_byte_of_a_gap_is_noticed():
    disk, store, log = one_key([1] * 3)
    shrink(store)
    assert kinds(log) == [FrameKind.GAP, FrameKind.DATA]
    file = disk.open(log.segments[0].path)
    for position in range(64, 64 + 88):
        right = file.pread(1, position)
        file.pwrite(bytes([right[0] ^ 4]), position)
        with pytest.raises(CorruptLog):
            log.plan_read(LogIndex(1), LogIndex(3), 1_000).read()
        file.pwrite(right, position)


def test_a_gap_that_leaves_frames_out_is_refused():
    _, _, log = one_key([1] * 3)
    first, _, last = read_all(log)
    gap = Gap(LogIndex(2), decode_header(first).chain, RecordOffset(1), RecordOffset(3))
    frame = encode_gap(LOG_ID, gap, decode_header(last))
    for index, chain in ((1, None), (4, None), (2, bytes(8))):
        with pytest.raises(CorruptRecord):
            check_received(LOG_ID, frame, 0, index, chain)


def test_a_client_gets_to_the_end_of_a_gap_of_any_length():
    _, _, log = one_key([1])
    last = decode_header(read_all(log)[0])
    frames = [encode_gap(LOG_ID, Gap(LogIndex(1), bytes(8), 5, end), last) for end in (5, 2**40)]
    (frame,) = split(without_gaps(LOG_ID, b"".join(frames)))
    payload = frame_payload(frame, decode_header(frame))
    assert batch_header(payload).base_offset + batch_header(payload).last_offset_delta == 2**40 - 1
    assert decode_batch(payload) == []


def test_reports_show_neither_a_loss_nor_the_rests_of_joined_segments(tmp_path):
    disk, store, _ = one_key([1] * 9)
    shrink(store)
    for name in disk.list_dir(DIRECTORY):
        (tmp_path / name).write_bytes(disk.files()[f"{DIRECTORY}/{name}"])
    assert len(list(tmp_path.glob("*.log"))) == 4
    replica = lone_replica(store.recovered(LOG_ID).entry, str(tmp_path))
    report = inspect_replica(replica, frames=True)
    assert (report.state, report.records, len(report.segments)) == ("ok", 1, 2)
    assert (report.first_index, report.last_index, report.end_offset) == (1, 9, 9)
    gap = report.segments[0].frame_list[0]
    assert (gap["kind"], gap["first_index"], gap["index"], gap["end_offset"]) == ("gap", 1, 8, 8)
    assert [(type(item), item[0]) for item in salvage(replica)] == [(SalvagedBatch, 9)]
