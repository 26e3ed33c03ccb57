"""A log's clock never takes a frame to be older than it is, even if its nodes' clocks are wrong.

With correct clocks, it does not take a frame to be younger either.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import pytest

from aegis_cluster.broker.machine_clock import DOUBT_TIMEOUT_MS, MachineClock, this_machines_clock
from aegis_cluster.broker.replica.log_time import MARKS_MAX, LogClock
from aegis_cluster.ids import LogIndex

START_MS: Final = 1_700_000_000_000
SECOND_MS: Final = 1_000
HOUR_MS: Final = 3_600 * SECOND_MS
DAY_MS: Final = 24 * HOUR_MS


class ClockModel:
    """Knows the real time."""

    def __init__(self) -> None:
        self.now_ms = 0

    def wait(self, ms: int) -> None:
        self.now_ms += ms


@dataclass(eq=False)
class Machine:
    """A machine with a clock that may be wrong, be set, or restart."""

    world: ClockModel
    name: str
    wrong_ms: int = 0
    boots: int = 1
    booted_ms: int = 0
    has_ntp: bool = False

    def reboot(self, wrong_ms: int) -> None:
        self.boots, self.booted_ms, self.wrong_ms = self.boots + 1, self.world.now_ms, wrong_ms

    def clock(self) -> MachineClock:
        return MachineClock(
            read_wall_ms=lambda: START_MS + self.world.now_ms + self.wrong_ms,
            steady_ms=lambda: self.world.now_ms - self.booted_ms,
            boot=f"{self.name}-{self.boots}",
            is_kept_right=lambda: self.has_ntp and not self.wrong_ms,
        )


class Frame(NamedTuple):
    at: int
    time_ms: int
    born_ms: int
    """The real time at which the frame was written."""
    payload: bytes | None
    """Only NOOP frames have a payload."""


@dataclass(eq=False)
class Replica:
    """Uses a log's clock as `Partition` does."""

    machine: Machine
    frames: list[Frame] = field(default_factory=list)
    snapshot: tuple[int, list[Any]] = (0, [])
    """The number of frames that the snapshot covers, and their marks."""

    def __post_init__(self) -> None:
        self.start()

    def start(self) -> None:
        """Opens the log as a new process does."""
        self.time = LogClock(self.machine.clock())
        covered, marks = self.snapshot
        if covered:
            self.time.begin(self.frames[covered - 1].time_ms, marks)
        for frame in self.frames[covered:]:
            self.read(frame)
            self.time.recovered(frame.time_ms)

    def save(self) -> None:
        """Takes a snapshot. All frames must be committed."""
        self.snapshot = len(self.frames), self.time.marks_to(LogIndex(len(self.frames)))

    def read(self, frame: Frame) -> None:
        if frame.payload is not None:
            self.time.read(LogIndex(frame.at), frame.time_ms, frame.payload)

    def lead(self) -> None:
        at = len(self.frames) + 1
        time_ms, payload = self.time.set(LogIndex(at))
        self.add(Frame(at, time_ms, self.machine.world.now_ms, payload))

    def write(self) -> None:
        if self.time.is_off:
            self.lead()
        at = len(self.frames) + 1
        self.add(Frame(at, self.time.now(), self.machine.world.now_ms, None))

    def add(self, frame: Frame) -> None:
        assert not self.frames or frame.time_ms >= self.frames[-1].time_ms, (
            "append times never fall"
        )
        self.frames.append(frame)

    def follow(self, leader: Replica) -> None:
        """Makes this log equal to the leader's."""
        same = 0
        while self.frames[same : same + 1] == leader.frames[same : same + 1] != []:
            same += 1
        if same < len(self.frames):
            del self.frames[same:]
            self.time.cut(LogIndex(same + 1))
        for frame in leader.frames[same:]:
            self.frames.append(frame)
            self.read(frame)
        if same < len(leader.frames):
            self.time.received(self.frames[-1].time_ms)

    def check(self) -> None:
        """Checks that no frame is taken to be older than it is."""
        now_ms = self.machine.world.now_ms
        for frame in self.frames:
            assert self.time.age(frame.time_ms) <= now_ms - frame.born_ms
        for ms in (0, HOUR_MS, 7 * DAY_MS):
            before_ms = self.time.ago(ms)
            assert all(
                now_ms - frame.born_ms >= ms for frame in self.frames if frame.time_ms < before_ms
            )


def alone(wrong_ms: int = 0) -> tuple[ClockModel, Machine, Replica]:
    world = ClockModel()
    machine = Machine(world, "one", wrong_ms)
    replica = Replica(machine)
    replica.lead()
    replica.write()
    return world, machine, replica


def age_of_first(replica: Replica) -> int:
    return replica.time.age(replica.frames[0].time_ms)


@pytest.mark.parametrize("wrong_ms", [8 * DAY_MS, -8 * DAY_MS])
def test_a_short_clock_error_leaves_no_trace(wrong_ms: int) -> None:
    world, machine, replica = alone()
    machine.wrong_ms = wrong_ms
    for _ in range(5):
        world.wait(SECOND_MS)
        replica.write()
        replica.check()
    machine.wrong_ms = 0
    world.wait(SECOND_MS)
    replica.write()
    assert replica.frames[-1].time_ms == START_MS + world.now_ms
    assert age_of_first(replica) == world.now_ms


def test_a_lasting_clock_change_is_followed_and_ages_no_frame() -> None:
    world, machine, replica = alone(wrong_ms=-8 * DAY_MS)
    machine.wrong_ms = 0
    while replica.frames[-1].time_ms < START_MS:
        assert world.now_ms <= DOUBT_TIMEOUT_MS + 2 * SECOND_MS
        world.wait(SECOND_MS)
        replica.write()
        replica.check()
    assert replica.frames[-1].time_ms == START_MS + world.now_ms
    assert age_of_first(replica) == world.now_ms


def test_a_clock_set_by_ntp_is_followed_at_once() -> None:
    _, machine, replica = alone(wrong_ms=-8 * DAY_MS)
    machine.wrong_ms, machine.has_ntp = 0, True
    replica.write()
    assert replica.frames[-1].time_ms == START_MS
    assert replica.time.skipped_ms == 8 * DAY_MS
    assert age_of_first(replica) == 0


@pytest.mark.parametrize("reboots", [False, True])
def test_a_restart_before_the_clock_is_set_ages_no_frame(reboots: bool) -> None:
    world, machine, replica = alone(wrong_ms=-8 * DAY_MS)
    world.wait(2 * SECOND_MS)
    if reboots:
        machine.reboot(0)
    machine.wrong_ms = 0
    replica.start()
    replica.lead()
    replica.check()
    assert replica.frames[-1].time_ms == START_MS + world.now_ms, "the new clock counts at once"
    world.wait(7 * DAY_MS)
    assert age_of_first(replica) >= 7 * DAY_MS


def test_a_copy_that_starts_within_a_second_repeats_no_time_of_its_original() -> None:
    world, machine, original = alone(wrong_ms=0)
    copied = [*original.frames]
    world.wait(300)
    original.lead()
    machine.reboot(0)
    world.wait(1)
    copy = Replica(machine, copied)
    copy.lead()
    assert copy.frames[-1].time_ms > original.frames[-1].time_ms


def test_a_clock_that_was_set_back_is_caught_up_with() -> None:
    world, machine, replica = alone(wrong_ms=DAY_MS)
    machine.wrong_ms = 0
    for _ in range(5 * 24):
        world.wait(HOUR_MS)
        replica.write()
        replica.check()
    assert replica.frames[-1].time_ms == START_MS + world.now_ms
    assert age_of_first(replica) >= world.now_ms * 3 // 4


@pytest.mark.parametrize(("reboots", "has_ntp"), [(False, False), (True, True), (True, False)])
def test_time_between_processes_counts_where_it_is_known(reboots: bool, has_ntp: bool) -> None:
    """A program that runs for one minute a day must delete old records too."""
    world = ClockModel()
    machine = Machine(world, "one", has_ntp=has_ntp)
    replica = Replica(machine)
    for _ in range(8):
        replica.lead()
        world.wait(60 * SECOND_MS)
        replica.write()
        world.wait(DAY_MS)
        if reboots:
            machine.reboot(0)
        replica.start()
    replica.lead()
    replica.check()
    known = has_ntp or not reboots
    assert age_of_first(replica) == (world.now_ms if known else 8 * 60 * SECOND_MS)


def test_no_time_counts_from_a_mark_whose_successor_is_unreadable() -> None:
    world, machine, replica = alone(wrong_ms=8 * DAY_MS)
    machine.wrong_ms = 0
    for _ in range(4):
        world.wait(DAY_MS)
        replica.write()
    replica.frames[1:] = [frame._replace(payload=None) for frame in replica.frames[1:]]
    replica.start()
    replica.time.forget_clocks()
    replica.lead()
    replica.check()


def test_clock_frames_of_other_versions_are_ignored() -> None:
    world, _, replica = alone()
    replica.frames.append(Frame(3, START_MS, world.now_ms, b""))
    replica.read(replica.frames[-1])
    replica.time.received(START_MS)
    world.wait(DAY_MS)
    assert age_of_first(replica) == DAY_MS
    replica.time.read(LogIndex(4), START_MS, b"\x93\x01\x02\x03")  # a frame of a later version
    replica.check()


def test_a_new_leader_makes_up_for_the_delay_of_its_last_frame() -> None:
    world = ClockModel()
    first, second = (Replica(Machine(world, name, has_ntp=True)) for name in ("one", "two"))
    first.lead()
    world.wait(400)
    second.follow(first)
    second.lead()
    second.write()
    second.check()
    assert second.frames[-1].time_ms == START_MS + world.now_ms


def test_logs_of_one_machine_agree_whenever_they_began(monkeypatch: pytest.MonkeyPatch) -> None:
    now_ns = 0
    monkeypatch.setattr("time.time_ns", lambda: START_MS * 1_000_000 + now_ns)
    monkeypatch.setattr("aegis_cluster.broker.machine_clock.steady_ns", lambda: now_ns + 450_000)
    logs = []
    for _ in range(10):
        now_ns += 130_000
        logs.append(LogClock(this_machines_clock()))
        logs[-1].set(LogIndex(1))
        assert {log.now() for log in logs} == {START_MS + now_ns // 1_000_000}


def test_marks_are_bounded() -> None:
    world, machine, replica = alone(wrong_ms=-1_000 * DAY_MS)
    for _ in range(3 * MARKS_MAX):
        replica.save()
        world.wait(HOUR_MS)
        machine.reboot(machine.wrong_ms + DAY_MS)
        replica.start()
        replica.lead()
        replica.write()
        replica.check()
    assert len(replica.time.marks_to(LogIndex(10**9))) <= MARKS_MAX


@pytest.mark.parametrize("seed", range(30))
def test_no_frame_is_taken_to_be_older_than_it_is(seed: int) -> None:
    rng = random.Random(seed)
    world = ClockModel()
    jumps = (0, 0, 0, 700, -700, HOUR_MS, -HOUR_MS, 8 * DAY_MS, -8 * DAY_MS, -19_000 * DAY_MS)
    machines = [
        Machine(world, f"machine {n}", rng.choice(jumps), has_ntp=rng.random() < 0.5)
        for n in range(3)
    ]
    replicas = [Replica(machine) for machine in machines]
    leader = replicas[0]
    leader.lead()
    for _ in range(150):
        world.wait(rng.choice((0, 1, 300, SECOND_MS, 90 * SECOND_MS, HOUR_MS, DAY_MS)))
        match rng.randrange(10):
            case 0:
                rng.choice(machines).wrong_ms = rng.choice(jumps)
            case 1:  # any replica with the longest log may lead
                longest = max(len(replica.frames) for replica in replicas)
                leader = rng.choice(
                    [replica for replica in replicas if len(replica.frames) == longest]
                )
                leader.lead()
            case 2:  # a leader with an entry of its own is replaced
                others = [replica for replica in replicas if replica is not leader]
                leader.write()
                leader = max(others, key=lambda replica: len(replica.frames))
                if leader.frames:
                    leader.lead()
                    for replica in replicas:
                        replica.follow(leader)
                else:
                    leader = replicas[0]
            case 3:
                replica = rng.choice(replicas)
                if rng.random() < 0.5:
                    replica.machine.reboot(rng.choice(jumps))
                replica.start()
                if replica is leader:
                    leader.lead()
            case 4 | 5:
                rng.choice(replicas).follow(leader)
            case _:
                leader.write()
                for replica in replicas:
                    if replica is not leader and rng.random() < 0.8:
                        replica.follow(leader)
                if all(len(replica.frames) == len(leader.frames) for replica in replicas):
                    rng.choice(replicas).save()
                rng.choice(replicas).check()
