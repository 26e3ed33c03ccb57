"""The clock of delayed messages, the arrival of outbox batches and the space of logs, each
alone."""

from __future__ import annotations

import random
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from aegis_cluster.broker.delayed import space
from aegis_cluster.broker.delayed.arrivals import ReceivedBatchIndexes, receive
from aegis_cluster.broker.delayed.clock import DelayStateMachine, ElapsedClock, due_of
from aegis_cluster.broker.delayed.commands import ClockReading, DelayAnnotation
from aegis_cluster.broker.machine_clock import UTC
from aegis_cluster.errors import NotLeader
from aegis_cluster.wire.messages.delayed import ForwardBatch
from tests.broker.delayed.model import message


@pytest.mark.parametrize(
    ("delay_ms", "at_ms", "has_ntp", "due"),
    [
        (30, None, False, (132, None, 0)),
        (30, None, True, (132, None, 0)),
        (30, 5_010, True, (112, None, 0)),
        (30, 9_000, True, (4_102, None, 0)),
        (30, 0, True, (102, None, 0)),
        (30, 5_010, False, (132, None, 0)),
        (30, 6_029, False, (1_131, None, 0)),
        (30, 6_030, False, (1_132, 6_030, 132)),
    ],
)
def test_a_time_of_day_becomes_the_delay_that_cannot_be_early(delay_ms, at_ms, has_ntp, due):
    assert due_of(message(delay_ms, at_ms), ClockReading(100, 5_000, has_ntp)) == due


def state_machine_of(*notes):
    state_machine = DelayStateMachine()
    for time_ms, note in enumerate(notes, start=1):
        state_machine.apply(SimpleNamespace(time_ms=time_ms), None, note.encode())
    return state_machine


def load(state_machine, chunks):
    loader = state_machine.loader()
    for chunk in chunks:
        loader.add(chunk)
    loader.finish()
    return state_machine


def test_a_snapshot_has_the_last_time_and_all_that_was_dropped():
    state_machine = state_machine_of(
        DelayAnnotation(ClockReading(1, 2), dropped=3),
        DelayAnnotation(ClockReading(4, 5, True)),
        DelayAnnotation(dropped=6),
    )
    loaded = load(DelayStateMachine(), state_machine.slices())
    assert (loaded.moment, loaded.time_ms, loaded.dropped) == (ClockReading(4, 5, True), 2, 9)


def new_leader(*moments, age_ms=0, has_ntp=False):
    """Its clock, and a function that moves the steady clock and the time of day."""
    now = [70_000, 5_000]
    machine = Mock(steady_ms=lambda: now[0], wall_ms=lambda: now[1])
    machine.even_clocks.return_value = {UTC: 0} if has_ntp else {}

    def move(steady_ms, wall_ms):
        now[:] = now[0] + steady_ms, now[1] + wall_ms

    return ElapsedClock(
        state_machine_of(*map(DelayAnnotation, moments)), Mock(age=lambda _: age_ms), machine
    ), move


@pytest.mark.parametrize(("age_ms", "lived_ms"), [(0, 100), (2, 100), (3, 101), (900, 998)])
def test_a_new_leader_adds_only_the_time_that_has_surely_passed(age_ms, lived_ms):
    clock, move = new_leader(ClockReading(100, 5_000), age_ms=age_ms)
    move(10, -3_000)
    assert clock.now() == (lived_ms + 10, 2_000, False)
    assert new_leader(age_ms=age_ms, has_ntp=True)[0].now() == (0, 5_000, True)


@pytest.mark.parametrize("had_ntp", [False, True])
@pytest.mark.parametrize("has_ntp", [False, True])
@pytest.mark.parametrize(("jump_ms", "added_ms"), [(-4_000, 0), (1_001, 0), (1_002, 1_000)])
def test_the_time_of_day_counts_only_from_ntp_to_ntp(had_ntp, has_ntp, jump_ms, added_ms):
    clock, move = new_leader(ClockReading(100, 5_000, had_ntp), has_ntp=has_ntp)
    move(50, 50 + jump_ms)
    wanted = 150 + (added_ms if had_ntp and has_ntp else 0)
    assert [clock.note().lived_ms, clock.now().lived_ms] == [wanted, wanted]


@pytest.mark.parametrize(
    ("steady_ms", "wall_ms", "is_due"),
    [(9_999, 9_999, False), (10_000, 0, True), (5, 1_004, False), (5, 1_005, True)],
)
def test_the_time_is_noted_every_ten_seconds_and_after_a_jump(steady_ms, wall_ms, is_due):
    clock, move = new_leader(ClockReading(100, 5_000))
    move(steady_ms, wall_ms)
    assert clock.is_note_due is is_due
    clock.note()
    assert not clock.is_note_due


@pytest.mark.parametrize("seed", range(10))
def test_a_batch_is_appended_unless_a_search_of_the_log_finds_it_or_a_later_one(seed):
    rng, arrivals, log, committed = random.Random(seed), ReceivedBatchIndexes(), [], 0
    partition, exchange = Mock(), Mock()

    def append(note):
        log.append(note)
        return len(log), 0

    for step in range(120):
        if (chance := rng.random()) < 0.6:
            name = (rng.choice((1, 2)), rng.randint(1, 1 + step // 15), rng.randint(1, 3))
            names = [note.arrived for note in log]
            is_new = all(other < name for other in names if other[0] == name[0])
            partition.state.of.return_value = arrivals
            receive(partition, exchange, ForwardBatch(9, *name), append)
            assert [note.arrived for note in log] == names + [name] * is_new
            last = max(at for at, note in enumerate(log, 1) if note.arrived[0] == name[0])
            assert max(partition.on_commit.call_args.args[0], committed) == max(last, committed)
        elif chance < 0.85:
            for note in (*log[committed : committed + 1], DelayAnnotation(topic="arrived")):
                arrivals.apply(None, None, note.encode())
            committed = min(committed + 1, len(log))
        else:
            del log[committed:]
            if chance < 0.93:
                arrivals.leadership_lost()
            else:
                arrivals = load(
                    rng.choice((arrivals, ReceivedBatchIndexes())), list(arrivals.slices())
                )
    assert not exchange.reply.called


@pytest.mark.parametrize("is_committed", [False, True])
@pytest.mark.parametrize(
    ("start", "horizon", "needed_from", "needed_bytes", "new_start", "new_horizon"),
    [
        (0, 0, 9, 140, None, 0),
        (0, 0, 9, 139, None, 20),
        (0, 0, 10, 0, 10, 0),
        (10, 0, 19, 90, None, 0),
        (10, 10, 19, 89, None, 20),
        (10, 15, 14, 0, None, 15),
        (10, 15, 15, 0, 15, 15),
        (20, 20, 20, 39, None, 30),
        (25, 0, 29, 40, None, 0),
    ],
)
def test_a_log_gives_back_whole_segments_and_copies_only_to_free_half_of_it(
    is_committed, start, horizon, needed_from, needed_bytes, new_start, new_horizon, monkeypatch
):
    """The log has three segments, each of 10 offsets and 100 bytes."""
    monkeypatch.setattr(space, "SLACK_BYTES", 20)
    monkeypatch.setattr(space, "age_of", lambda *_: 0)
    partition = Mock(log_start_offset=start if is_committed else 0, high_watermark=30)
    partition.log.log_starts = [] if is_committed else [(99, start)]
    partition.log.segments = [Mock(end=100, **{"header.before.offset": n}) for n in (0, 10, 20)]
    partition.set_log_start.side_effect = NotLeader("It hands over.")
    capacity = space.SpaceReclaimer(partition)
    capacity.horizon += horizon
    capacity.reclaim(needed_from, needed_bytes)
    call = partition.set_log_start.call_args
    assert (call and call.args[0], capacity.horizon) == (new_start, new_horizon)


@pytest.mark.parametrize(("age_ms", "horizon"), [(space.SLACK_MS - 1, 0), (space.SLACK_MS, 30)])
def test_a_small_log_is_freed_once_it_is_old(age_ms, horizon, monkeypatch):
    monkeypatch.setattr(space, "age_of", lambda *_: age_ms)
    partition = Mock(log_start_offset=0, high_watermark=30)
    partition.log.log_starts = []
    partition.log.segments = [Mock(end=100, **{"header.before.offset": 0})]
    log = space.SpaceReclaimer(partition)
    log.reclaim(0, 0)
    assert log.horizon == horizon
