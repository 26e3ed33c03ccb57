"""Drives the sequencers of one partition at random, and judges each of their acts by a plain model.

Leaders have wrong clocks. A deposed one may go on for a while, though nothing of it is committed.
Stamps are drawn near all borders that matter, and times near the ends of reservations.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from random import Random
from types import SimpleNamespace

import msgpack

from aegis_cluster.broker.events.sequencer import LEAD, Sequencer
from aegis_cluster.errors import NotLeader, StreamHeld, TransactionAborted
from aegis_cluster.wire.event_frames import STAMP_KEY, STAMPS_PER_MS, next_stamp, stamp_at

PARTITION = 3
OTHER_PARTITIONS = (2, 4)


@dataclass(eq=False)
class Call:
    """A reservation, an append or a seal, until it has had its turn.

    place: a seal comes after its own stamp. until_ms: so long it may hold up higher stamps.
    """

    kind: str
    stamp: int
    place: int
    until_ms: int = 0
    is_held: bool = False
    is_in_time: bool = False


class Leader:
    """Stands in for a partition during one term, and has the model of its sequencer."""

    def __init__(self, world, log):
        self.world, self.seen = world, world.seen
        self.log, self.applied, self.waiters = list(log), len(log), []
        self.skew_ms = world.rng.choice((0, 0, 0, -50, 50, -5_000, 5_000))
        self.is_ready_leader, self.replica = True, SimpleNamespace(term=1)
        self.name = SimpleNamespace(partition=PARTITION)
        self.time = SimpleNamespace(wall_ms=lambda: 10**6 + world.now_ms + self.skew_ms)
        self.state = SimpleNamespace(of=lambda _: SimpleNamespace(stamp=self.written))
        self.sequencer = Sequencer(world, self)
        self.closed = self.highest = self.written + LEAD
        self.calls, self.reserved, self.unanswered = [], [], set()
        if 0 < (ahead := self.closed - self.now) <= LEAD + STAMPS_PER_MS:
            until_ms = world.now_ms + ahead // STAMPS_PER_MS
            self.calls.append(Call("start", self.closed, self.closed, until_ms))

    @property
    def written(self):
        return self.log[-1] if self.log else 0

    @property
    def now(self):
        return stamp_at(self.time.wall_ms())

    @property
    def leads(self):
        return self.is_ready_leader and self.replica.term == 1

    # What the sequencer calls

    @property
    def integrity(self):
        return self

    def not_serving_error(self):
        return NotLeader("It leads no more.", leader=None)

    def append_state_entry(self, payload):
        stamp = msgpack.unpackb(payload)[STAMP_KEY]
        assert stamp > self.written + LEAD, "a seal within the lead needs no write"
        self.seen["a seal is written"] += 1
        return self.write(stamp)

    def on_commit(self, index, then, otherwise, *, is_proposer):
        assert not is_proposer, "a reader has changed nothing, and may ask again"
        then.has_turn()
        self.waiters.append((index, then, otherwise))
        self.apply(self.applied)

    # The log

    def write(self, stamp):
        assert self.leads, "a leader writes after its term"
        assert stamp > self.written, "stamps rise"
        self.log.append(stamp)
        self.closed = max(self.closed, stamp)
        return len(self.log)

    def apply(self, count):
        self.applied = count
        due = [then for index, then, _ in self.waiters if index <= count]
        self.waiters = [waiter for waiter in self.waiters if waiter[0] > count]
        for then in due:
            then()

    def step_down(self):
        if self.world.rng.random() < 0.5:
            self.is_ready_leader = False
        else:  # it is elected again before the sequencer notices
            self.replica.term += 1
        for _, _, otherwise in self.waiters:
            otherwise(self.not_serving_error())
        self.advance()
        assert not self.unanswered, "a call outlives its leader"

    # The model

    def holds_up(self, call):
        """Whether a call may keep those with higher stamps waiting."""
        waits = call.is_held or call.kind in ("reservation", "start")
        return waits and self.leads and self.world.now_ms < call.until_ms

    def before(self, call):
        ordered = sorted(self.calls, key=lambda other: other.place)
        return ordered[: ordered.index(call)]

    def check_turn(self, call):
        assert self.leads, "work is done after the term"
        for other in self.before(call):
            assert other.kind in ("reservation", "start"), f"{call} overtakes {other}"
            assert not self.holds_up(other), f"{call} does not wait for {other}"

    def check_rest(self):
        for call in self.calls:
            if call.kind in ("append", "seal"):
                causes = [
                    earlier for earlier in (*self.before(call), call) if self.holds_up(earlier)
                ]
                assert causes, f"{call} waits for nothing"
                self.seen[f"{call.kind} waits for {causes[0].kind}"] += 1

    def advance(self):
        self.sequencer.advance()
        self.check_rest()

    def check_new(self, stamp, after):
        assert stamp > max(after, self.highest, self.now), "a new stamp is above all known ones"
        assert next_stamp(stamp - 2**14, PARTITION) == stamp, "a stamp names its partition"
        self.highest = stamp
        return stamp

    def refusal_of(self, call):
        def refuse(error):
            self.unanswered.remove(call)
            if call in self.calls:
                self.calls.remove(call)
            self.seen[f"{call.kind} gets {type(error).__name__}"] += 1
            assert isinstance(error, NotLeader) == (not self.leads)
            assert not self.holds_up(call), "an append does not wait for its stream"

        self.calls.append(call)
        self.unanswered.add(call)
        return refuse

    # Calls, as `EventRequests` makes them

    def reserve(self, after, hold_ms):
        stamp = self.check_new(self.sequencer.reserve(after, hold_ms), after)
        self.calls.append(Call("reservation", stamp, stamp, self.world.now_ms + hold_ms))
        self.world.reserved.append(stamp)

    def append(self, after):
        stamp = self.check_new(self.sequencer.issue(after), after)
        self.enter(Call("append", stamp, stamp, is_in_time=True))

    def append_reserved(self, reserved, stamp):
        is_proposer = [c for c in self.calls if (c.kind, c.stamp) == ("reservation", reserved)]
        self.sequencer.observe(stamp)
        self.highest = max(self.highest, stamp)
        until_ms = self.sequencer.release(reserved)
        is_in_time = any(map(self.holds_up, is_proposer))
        assert until_ms == is_proposer[0].until_ms if is_in_time else until_ms <= self.world.now_ms
        self.calls = [call for call in self.calls if call not in is_proposer]
        self.enter(Call("append", stamp, stamp, until_ms, is_in_time=is_in_time))

    def enter(self, call):
        call.is_held = self.world.rng.random() < 0.2

        def work():
            self.check_turn(call)
            if call.is_held:
                raise StreamHeld("A transaction holds the stream.")
            is_late = call.stamp <= self.closed
            assert not (is_late and call.is_in_time), "a stamp was closed while it was reserved"
            try:
                self.sequencer.check_open(call.stamp)
            except TransactionAborted:
                assert is_late, "an append is refused without a cause"
                self.seen["late for a seal alone"] += call.stamp > self.written
                self.seen["late by nothing"] += call.stamp == self.closed
                raise
            assert not is_late, "an append is written after its stamp was closed"
            self.sequencer.written(call.stamp, self.write(call.stamp))
            self.calls.remove(call)
            self.unanswered.remove(call)
            self.seen["append in time" if call.is_in_time else "append late, and open"] += 1

        self.sequencer.in_turn(call.stamp, work, self.refusal_of(call), call.until_ms)
        self.check_rest()

    def seal(self, stamp):
        call = Call("seal", stamp, stamp + 1)

        def has_turn():
            self.check_turn(call)
            assert stamp <= self.written + LEAD, "the next leader may write below this seal"
            self.calls.remove(call)
            self.closed = max(self.closed, stamp)

        def answer():
            self.unanswered.remove(call)
            needed = sum(other_stamp <= stamp for other_stamp in self.log)
            assert self.applied >= needed, "a seal is answered before its frames are committed"
            self.world.promise(stamp, self.applied)
            self.seen["seal answered" if self is self.world.leader else "seal of a deposed"] += 1

        answer.has_turn = has_turn
        self.highest = max(self.highest, stamp)
        self.sequencer.seal(stamp, answer, self.refusal_of(call))
        self.check_rest()


class SequencerSimulation:
    """The committed log, its leaders, and the promises that readers have got."""

    def __init__(self, seed):
        self.rng, self.now_ms, self.seen = Random(seed), 0, Counter()
        self.committed, self.promises, self.reserved = [], [], []
        self.leader, self.deposed = Leader(self, []), []

    def run(self, steps):
        names = ["reserve"] * 3 + ["append", "append_reserved", "seal", "wait"] * 3
        names += ["commit", "commit", "free", "step_down"] + ["elect"] * self.rng.randint(0, 2)
        names += ["come_late"]
        for _ in range(steps):
            is_deposed = self.deposed and self.rng.random() < 0.3
            leader = self.rng.choice(self.deposed) if is_deposed else self.leader
            getattr(self, self.rng.choice(names))(leader)
        self.now_ms += 10_000
        self.leader.advance()
        self.commit_up_to(len(self.leader.log))
        assert not self.leader.unanswered
        return self.seen

    def promise(self, stamp, offset):
        assert stamp <= max(self.committed, default=0) + LEAD, "an election would undo this seal"
        self.promises.append((stamp, offset))
        self.check_promises()

    def check_promises(self):
        for stamp, offset in self.promises:
            later = self.committed[offset : offset + 1]
            assert all(other_stamp > stamp for other_stamp in later), "a reader has missed an event"

    def commit_up_to(self, count):
        self.committed = self.leader.log[:count]
        self.leader.apply(count)
        self.check_promises()

    def some_stamp(self, leader):
        borders = [leader.now, leader.closed, leader.highest, leader.written, leader.written + LEAD]
        borders += [*self.reserved[-3:], *(call.stamp for call in leader.calls)]
        near = (0, 0, 0, 0, -1, 1, -20 * STAMPS_PER_MS, 20 * STAMPS_PER_MS, 3 * LEAD)
        return max(1, self.rng.choice(borders) + self.rng.choice(near))

    # Steps

    def reserve(self, leader):
        leader.reserve(self.some_stamp(leader), self.rng.choice((1, 20, 200)))

    def append(self, leader):
        leader.append(self.rng.choice((0, self.some_stamp(leader))))

    def append_reserved(self, leader):
        """The reservation may have expired, or be one of an earlier leader."""
        if self.reserved:
            stamp = reserved = self.reserved.pop(self.rng.randrange(len(self.reserved)))
            if self.rng.random() < 0.5:  # another partition has reserved a higher one
                other = self.rng.choice(OTHER_PARTITIONS)
                stamp = next_stamp(max(reserved, self.some_stamp(leader)), other)
            if all(call.stamp != stamp for call in leader.calls if call.kind == "append"):
                leader.append_reserved(reserved, stamp)

    def come_late(self, leader):
        """A reader seals an expired reservation, so soon after a write that it needs none."""
        self.append(leader)
        self.reserve(leader)
        self.now_ms += 200
        leader.seal(self.reserved[-1] + self.rng.choice((-1, 0, 1)))

    def seal(self, leader):
        is_reserved = self.reserved and self.rng.random() < 0.3
        leader.seal(self.rng.choice(self.reserved) if is_reserved else self.some_stamp(leader))

    def wait(self, leader):
        ends = [call.until_ms - self.now_ms for call in leader.calls if leader.holds_up(call)]
        self.now_ms += self.rng.choice((1, 30, 300, *ends, *(ms - 1 for ms in ends)))
        if self.rng.random() < 0.1:
            leader.skew_ms += self.rng.choice((-1_000, 1_000))
        if self.rng.random() < 0.7:  # or a request comes before the next tick
            leader.advance()

    def free(self, leader):
        for call in leader.calls:
            call.is_held = False
        leader.advance()

    def commit(self, _):
        self.commit_up_to(self.rng.randint(len(self.committed), len(self.leader.log)))

    def elect(self, _):
        """The next leader has some of the frames that were not committed, and commits them."""
        self.deposed.append(old := self.leader)
        self.leader = Leader(self, old.log[: self.rng.randint(old.applied, len(old.log))])
        self.commit_up_to(len(self.leader.log))

    def step_down(self, _):
        if self.deposed:
            self.deposed.pop(0).step_down()
