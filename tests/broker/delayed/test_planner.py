"""The timetable and the planner do what a plain model does.

Times and sizes come from a few values, so that events often fall on one millisecond, and limits
are often met exactly.
"""

from __future__ import annotations

import random
from contextlib import closing
from unittest.mock import Mock

import pytest
from msgspec import DecodeError

from aegis_cluster.broker.delayed import ordering, planning
from aegis_cluster.broker.delayed.commands import ClockReading
from aegis_cluster.broker.delayed.planning import RoundInputs, Route, plan_round
from aegis_cluster.broker.delayed.timetable import SENDING, WAITING, Timetable
from aegis_cluster.broker.index_file import IndexDamaged
from aegis_cluster.errors import OffsetOutOfRange
from aegis_cluster.wire.messages.delayed import SCHEDULE, CancelDelayed
from tests.broker.delayed.model import DAY_MS, Model, fitting, message

SIZE = len(SCHEDULE.encode(message()))
LIMITS = {
    "BATCH_MESSAGES": (2, 3, 1_000),
    "BATCH_BYTES": (1, 2 * SIZE, 2 * SIZE + 1, 10_000),
    "ROUND_MESSAGES": (1, 3, 4_000),
    "ROUND_BYTES": (68, 150, 300, 100_000),
    "KEEP_BYTES": (1, 128, 2 * (SIZE + 64), 100_000),
}


@pytest.fixture
def timetable():
    with closing((timetable := Timetable(None)).file):
        yield timetable


class Play:
    def __init__(self, rng, timetable):
        self.rng, self.timetable, self.model = rng, timetable, Model()
        self.now = ClockReading(0, rng.choice((-5, 10_000)), False)
        self.routes = {10: Route((10,)), 20: Route((20, 21), "gzip")}
        self.receipts = []

    def some(self, items, share):
        return [item for item in items if self.rng.random() < share]

    def living(self):
        return self.rng.choice([target for target, route in self.routes.items() if route.logs])

    def new_message(self):
        choice = self.rng.choice
        at_ms = self.now.wall_ms + choice((-3, 4, 1_000, 2_000, 3_000))
        if self.rng.random() < 0.7 or at_ms < 0:
            at_ms = None
        odd = choice(({}, {}, {"timestamp_ms": 0}, {"value": None, "headers": [("h", b"v")]}))
        key = choice((None, None, b"", b"a", b"b"))
        return message(choice((0, 0, 1, 2, 4, 1_000)), at_ms, key=key, **odd)

    def publish(self):
        messages = [self.new_message() for _ in range(self.rng.randint(1, 4))]
        self.model.schedule(self.now, self.living(), messages, self.rng.choice((0, 0, 0, 1, 2)))
        newest = list(self.model.entries.values())[-len(messages) :]
        self.receipts += [(e.topic, e.id, e.stored_ms) for e in newest]

    def end_transaction(self):
        self.model.end_transaction(self.rng.choice((1, 2)), self.rng.random() < 0.6)

    def wait(self):
        ms = self.rng.choice((1, 1, 1, 2, 2, 2, 1_000, DAY_MS))
        self.now = ClockReading(self.now.lived_ms + ms, self.now.wall_ms + ms, self.now.is_kept)

    def change_leader(self):
        """The next one has another time of day."""
        off_ms = self.rng.choice((-1_000, 999, 1_000, 2_500))
        self.now = ClockReading(
            self.now.lived_ms, self.now.wall_ms + off_ms, self.rng.random() < 0.2
        )
        self.model.log.term += 1
        self.model.note(self.now)

    def rebuild(self):
        """From no more of the log than the timetable has asked for."""
        log, needed_from = self.model.log, self.timetable.needed_from()
        log.first_index = max(1, sum(end < needed_from for end in log.ends))
        self.timetable.file.delete()

    def change_topic(self):
        target, new = self.living(), max(self.routes) + 10
        logs = self.routes[target].logs
        if len(logs) < 4 and self.rng.random() < 0.6:
            self.routes[target] = self.routes[target]._replace(
                logs=(*logs, logs[-1] + 1), has_grown=True
            )
        else:
            self.routes |= {target: Route(), new: Route((new, new + 1))}

    def cancels(self):
        for topic, offset, stored_ms in self.some(self.receipts[-12:] * 2, 0.05):
            wrong = self.rng.choice(({}, {}, {}, {"topic": "other"}, {"stored_ms": 1}))
            yield CancelDelayed(
                **{"topic": topic, "offset": offset, "stored_ms": stored_ms} | wrong
            )

    def round(self):
        model = self.model
        logs = sorted({e.log for e in model.having(SENDING)})
        arrived, held = {*self.some(logs, 0.4)}, {*self.some(logs, 0.3)}
        routes = dict(self.some(self.routes.items(), 0.9))
        horizon = self.rng.choice((0, model.needed_from + 2, model.log.ends[-1]))
        inputs = RoundInputs(self.now, routes, list(self.cancels()), arrived, held, horizon)
        inputs = inputs._replace(refused={*self.some(logs, 0.2)} - arrived - held)
        wanted = model.plan(inputs, self.timetable.targets())
        assert plan_round(self.timetable, inputs) == wanted
        if self.rng.random() < 0.3:  # while the helper thread has planned
            self.rng.choice((self.publish, self.end_transaction, self.wait))()
        if wanted.commands and self.rng.random() < 0.9:  # or the frame is lost with its leader
            model.decide(self.now, wanted.commands)

    def compare(self):
        model, timetable = self.model, self.model.log.read_into(self.timetable)
        for number in {*model.entries, *(offset for _, offset, _ in self.receipts[-12:])}:
            assert timetable.get(number) == model.entries.get(number)
        assert timetable.needed_from() == model.needed_from
        assert timetable.targets().keys() == {e.target for e in model.entries.values()}
        for target, counts in timetable.targets().items():
            kept = model.having(target=target)
            coming = [e for e in kept if e.state in (WAITING, SENDING)]
            assert counts.size == sum(len(e.schedule) + len(e.topic) + 64 for e in kept)
            assert counts.waiting == len(coming)
            assert counts.waiting_size == sum(len(e.schedule) for e in coming)
            seen, count = self.rng.randint(0, len(coming)), self.rng.choice((2, 100))
            after = [(-1, -1), *((e.due_ms, e.id) for e in coming)][seen]
            size = self.rng.choice(LIMITS["KEEP_BYTES"])
            wanted = fitting(coming[seen:][:count], size, 64)
            assert timetable.page(target, after, count, size) == wanted


STEPS = {
    Play.publish: 6,
    Play.round: 9,
    Play.wait: 5,
    Play.end_transaction: 2,
    Play.change_leader: 2,
    Play.change_topic: 1,
    Play.rebuild: 1,
}


@pytest.mark.parametrize("seed", range(30))
def test_every_round_and_query_equals_the_model(seed, timetable, monkeypatch):
    rng = random.Random(seed)
    for name, values in LIMITS.items():
        monkeypatch.setattr(planning, name, rng.choice(values))
    for name in ("TOPIC_REACH_MS", "KEY_REACH_MS"):  # their order has its own tests
        monkeypatch.setattr(ordering, name, 0)
    play = Play(rng, timetable)
    for step in rng.choices(list(STEPS), list(STEPS.values()), k=80):
        step(play)
        play.compare()


def due_times(timetable, *frames):
    """frames: each the time of its arrival, the client's delay, and the time of day it is for."""
    model = Model()
    for now_ms, delay_ms, at_ms in frames:
        model.schedule(ClockReading(now_ms, now_ms), 10, [message(delay_ms, at_ms)])
    return [model.log.read_into(timetable).get(number).due_ms - 2 for number in model.entries]


@pytest.mark.parametrize(
    ("delay_ms", "at_ms", "due_ms"),
    [(5_001, 100, 5_001), (4_001, 100, 5_000), (4_000, 100, 4_000), (4_500, 101, 5_000)],
)
def test_a_message_does_not_overtake_one_for_the_same_time(timetable, delay_ms, at_ms, due_ms):
    assert due_times(timetable, (0, 5_000, 100), (0, delay_ms, at_ms)) == [5_000, due_ms]


def test_nor_does_it_with_another_message_between_them(timetable):
    first, _, second = due_times(timetable, (9, 500, 500), (10, 9_000, None), (11, 490, 500))
    assert first <= second


@pytest.mark.parametrize(("seed", "travel_ms"), [(0, 5), (1, 50), (2, 900), (3, 20_000)])
def test_messages_arrive_by_time_and_then_as_stored_however_long_their_ways(
    timetable, seed, travel_ms
):
    rng, model, given = random.Random(seed), Model(), []
    for now_ms in range(200):
        at_ms = rng.choice((90_000, 90_000 + rng.randrange(40), 900_000))
        delay_ms = at_ms - now_ms + rng.randrange(travel_ms)
        given.append(message(delay_ms, at_ms, key=rng.choice((b"a", b"b", None))))
        model.schedule(ClockReading(now_ms, now_ms), 10, given[-1:])
    entries = list(model.log.read_into(timetable).waiting(10, 0))
    for key in (b"a", b"b", None) if travel_ms < 1_000 else (b"a", b"b"):
        order = [(given[e.id].at_ms, e.id) for e in entries if given[e.id].key == key]
        assert order == sorted(order)
    assert len(entries) == 200
    for e in entries:
        assert model.entries[e.id].due_ms <= e.due_ms <= given[e.id].at_ms + travel_ms + 2


def test_messages_for_one_time_keep_their_order_across_keys(timetable):
    model = Model()
    model.schedule(ClockReading(), 10, [message(509 - n, 500, key=bytes([n])) for n in range(9)])
    assert [e.id for e in model.log.read_into(timetable).waiting(10, 0)] == list(range(9))


def log_of(*delays):
    model = Model()
    for delay_ms in delays:
        model.schedule(ClockReading(), 10, [message(delay_ms)])
    return model.log


@pytest.mark.parametrize(
    ("delays", "first_index", "says"),
    [((), 1, "does not go on"), ((1, 2, 3), 3, "does not go on"), ((7, 2), 1, "other frames")],
)
def test_a_timetable_of_another_log_is_refused(timetable, delays, first_index, says):
    log_of(1).read_into(timetable)
    other = log_of(*delays)
    other.first_index = first_index
    with pytest.raises(IndexDamaged, match=says):
        other.read_into(timetable)


def test_it_reads_only_what_is_applied_and_goes_on_at_the_start_of_the_log(timetable):
    log = log_of(1, 2, 3)
    assert timetable.follow(log, 1) == timetable.follow(log, 0) == 1
    assert timetable.get(1) is None
    log.first_index = 2
    assert timetable.follow(log, 2) == 2
    log.read_range = Mock(side_effect=OffsetOutOfRange("It was just deleted."))
    assert timetable.follow(log, 3) == 2


@pytest.mark.parametrize("change", ["schedule = x'00'", "target = 20"])
def test_a_message_that_has_changed_in_the_file_is_not_sent(timetable, change):
    with log_of(1).read_into(timetable).file.opened() as db:
        db.execute("INSERT INTO targets (target) VALUES (20)")
        db.execute(f"UPDATE messages SET {change}")
    with pytest.raises(IndexDamaged, match="checksum"):
        timetable.get(0)


def test_a_chunk_that_fails_leaves_nothing(timetable):
    log = log_of(1, 2)
    log.add(b"no note")
    with pytest.raises(DecodeError):
        log.read_into(timetable)
    assert (timetable.progress().frame, timetable.targets()) == (0, {})
