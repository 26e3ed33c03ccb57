"""The clock by which messages wait: the time that their log is known to have lived.

The idea: it does not follow the time of day. A leader runs it by its machine's steady clock, and
notes it in every frame. The next leader goes on from the last note, and adds only what is known to
have passed since; see `replica.log_time`.

The rule it protects: between any two notes it moves by no more than the time that has passed. So
a wrong clock can make a message late, but never early.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.broker.later.commands import Moment, decode_note
from aegis_cluster.broker.machine_clock import UTC
from aegis_cluster.broker.replica.fold import Fold, FoldLoader
from aegis_cluster.broker.replica.log_time import OFF_MS

if TYPE_CHECKING:
    from collections.abc import Iterator

    from aegis_cluster.broker.machine_clock import MachineClock
    from aegis_cluster.broker.replica.log_time import LogTime
    from aegis_cluster.wire.batch import BatchHeader
    from aegis_cluster.wire.frame import FrameHeader
    from aegis_cluster.wire.messages.later import Schedule

ROUNDING_MS: Final = 2
"""Clocks are read in whole milliseconds, at the beginning of a wait and at its end."""


class LaterFold(Fold):
    """All that a replica of `__later+` keeps in memory: the last note of the time, the append time
    of its frame, and the number of messages whose topic was deleted."""

    def __init__(self) -> None:
        self.moment = Moment()
        self.time_ms = 0
        self.dropped = 0

    def apply(self, header: FrameHeader, batch: BatchHeader | None, data: memoryview) -> None:
        note = decode_note(data)
        if note.moment is not None:
            self.moment, self.time_ms = note.moment, header.time_ms
        self.dropped += note.dropped

    def slices(self) -> Iterator[list[Any]]:
        return iter([[list(self.moment), self.time_ms, self.dropped]])

    def loader(self) -> FoldLoader:
        loaded = LaterFold()

        def add(piece: list[Any]) -> None:
            moment, loaded.time_ms, loaded.dropped = piece
            loaded.moment = Moment(*moment)

        return FoldLoader(add, lambda: vars(self).update(vars(loaded)))


class LivedClock:
    """The clock of one leader, which has applied all frames of earlier ones."""

    def __init__(self, fold: LaterFold, time: LogTime, machine: MachineClock) -> None:
        self._machine = machine
        self.noted = fold.moment
        """The newest moment in the log, committed or not."""
        passed_ms = max(0, time.age(fold.time_ms) - ROUNDING_MS) if fold.time_ms else 0
        self._ahead_ms = fold.moment.lived_ms + passed_ms - machine.steady_ms()

    def now(self) -> Moment:
        machine, noted = self._machine, self.noted
        wall_ms, is_kept = machine.wall_ms(), UTC in machine.even_clocks()
        lived_ms = machine.steady_ms() + self._ahead_ms
        # NTP may need a while after a boot, and a restored log has forgotten all clocks.
        missed_ms = (wall_ms - noted.wall_ms) - (lived_ms - noted.lived_ms) - ROUNDING_MS
        if is_kept and noted.is_kept and missed_ms >= OFF_MS:
            self._ahead_ms += missed_ms
            lived_ms += missed_ms
        return Moment(lived_ms, wall_ms, is_kept)

    def note(self) -> Moment:
        """Return the time for a frame."""
        self.noted = self.now()
        return self.noted


def due_ms(schedule: Schedule, stored: Moment) -> int:
    """Return the time at which a message is due that was stored at this moment.

    A time of day becomes a delay once, here. Without NTP, the client's clock may be the right one
    or the leader's, so the longer delay counts.
    """
    delay_ms = schedule.delay_ms
    if schedule.at_ms is not None:
        delay_ms = max(schedule.at_ms - stored.wall_ms, 0 if stored.is_kept else delay_ms)
    return stored.lived_ms + delay_ms + ROUNDING_MS
