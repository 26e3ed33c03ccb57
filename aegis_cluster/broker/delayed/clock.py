"""A replicated monotonic clock (`lived_ms`), by which delayed messages become due.

The idea: it does not follow the time of day. A leader runs it by its machine's monotonic clock, and
notes it in every frame. The next leader goes on from the last note, and adds only what is known to
have passed since; see `replica.log_time`.

The rule it protects: between any two notes it moves by no more than the time that has passed. So
a wrong clock can make a message late, but never early.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.broker.delayed.commands import ClockReading, decode_delay_annotation
from aegis_cluster.broker.machine_clock import UTC
from aegis_cluster.broker.replica.log_time import CLOCK_TOLERANCE_MS
from aegis_cluster.broker.replica.state_machine import SliceLoader, StateMachine

if TYPE_CHECKING:
    from aegis_cluster.broker.machine_clock import MachineClock
    from aegis_cluster.broker.replica.log_time import LogClock
    from aegis_cluster.broker.replica.state_machine import RestorePoint
    from aegis_cluster.ids import ProducerId
    from aegis_cluster.wire.batch import BatchHeader
    from aegis_cluster.wire.frame import FrameHeader
    from aegis_cluster.wire.messages.delayed import Schedule

ROUNDING_MS: Final = 2
"""Clocks are read in whole milliseconds, at the beginning of a wait and at its end."""
NOTE_MS = 10_000
"""While messages wait, the time is noted this often. After a power cut on machines without NTP,
the clock goes on from the last note."""


class DelayStateMachine(StateMachine):
    """All that a replica of `__later+`, the topic of delayed messages, keeps in memory: the last
    note of the time, the append time of its frame, and the number of messages whose topic was
    deleted."""

    def __init__(self) -> None:
        self.moment = ClockReading()
        self.time_ms = 0
        self.dropped = 0

    def apply(self, header: FrameHeader, batch: BatchHeader | None, data: memoryview) -> None:
        note = decode_delay_annotation(data)
        if note.moment is not None:
            self.moment = note.moment
            self.time_ms = header.time_ms
        self.dropped += note.dropped

    def open_transactions(self) -> Iterable[tuple[ProducerId, int]]:
        return ()

    def restored(self, restore: RestorePoint) -> None:
        return

    def slices(self) -> Iterator[list[Any]]:
        return iter([[list(self.moment), self.time_ms, self.dropped]])

    def loader(self) -> SliceLoader:
        loaded = DelayStateMachine()

        def add(chunk: list[Any]) -> None:
            moment, loaded.time_ms, loaded.dropped = chunk
            loaded.moment = ClockReading(*moment)

        return SliceLoader(add, lambda: vars(self).update(vars(loaded)))


class ElapsedClock:
    """The clock of one leader, which has applied all frames of earlier ones."""

    def __init__(
        self, state_machine: DelayStateMachine, time: LogClock, machine: MachineClock
    ) -> None:
        self._machine = machine
        self.noted = state_machine.moment
        """The newest moment in the log, committed or not."""
        passed_ms = (
            max(0, time.age(state_machine.time_ms) - ROUNDING_MS) if state_machine.time_ms else 0
        )
        self._ahead_ms = state_machine.moment.lived_ms + passed_ms - machine.steady_ms()

    def now(self) -> ClockReading:
        machine = self._machine
        noted = self.noted
        wall_ms = machine.wall_ms()
        is_kept = UTC in machine.even_clocks()  # whether NTP synchronizes the wall clock
        lived_ms = machine.steady_ms() + self._ahead_ms
        # NTP may need a while after a boot, and a restored log has forgotten all clocks.
        missed_ms = (wall_ms - noted.wall_ms) - (lived_ms - noted.lived_ms) - ROUNDING_MS
        if (
            is_kept and noted.is_kept and missed_ms >= CLOCK_TOLERANCE_MS
        ):  # beyond the tolerated clock skew
            self._ahead_ms += missed_ms
            lived_ms += missed_ms
        return ClockReading(lived_ms, wall_ms, is_kept)

    def skip(self, ms: int) -> None:
        """Let time pass at once, for a test of an application."""
        self._ahead_ms += ms

    @property
    def is_note_due(self) -> bool:
        """Whether the last note is old, or the time of day has jumped forward since."""
        now = self.now()
        noted = self.noted
        passed_ms = now.lived_ms - noted.lived_ms
        return passed_ms >= NOTE_MS or now.wall_ms - noted.wall_ms - passed_ms >= CLOCK_TOLERANCE_MS

    def note(self) -> ClockReading:
        """Return the time for a frame."""
        self.noted = self.now()
        return self.noted


class DueTime(NamedTuple):
    """When a message is due, on this clock.

    doubted_ms: the time of day that it waits for, if the leader's clock was far behind the client's
        and may be wrong. A later clock that shows that time then lets it go, from `least_ms` on.
    """

    due_ms: int
    doubted_ms: int | None = None
    least_ms: int = 0


def due_of(schedule: Schedule, stored: ClockReading) -> DueTime:
    """A time of day becomes a delay, by the leader's clock if NTP synchronizes it. Otherwise the
    client's clock may be the right one, so the longer delay counts."""
    begin_ms = stored.lived_ms + ROUNDING_MS
    at_ms = schedule.at_ms
    if at_ms is None:
        return DueTime(begin_ms + schedule.delay_ms)
    by_leader_ms = max(0, at_ms - stored.wall_ms)
    if stored.is_kept:
        return DueTime(begin_ms + by_leader_ms)
    if by_leader_ms < schedule.delay_ms + CLOCK_TOLERANCE_MS:
        return DueTime(begin_ms + max(by_leader_ms, schedule.delay_ms))
    return DueTime(begin_ms + by_leader_ms, at_ms, begin_ms + schedule.delay_ms)
