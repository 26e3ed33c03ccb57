"""The clock of one log, which dates its frames and measures their age.

The idea: while a replica leads, its log's clock runs evenly, whatever happens to the time of day.
Only a NOOP frame sets the clock, and every leader begins with one. The frame also says how much of
the jump to the new time is not known to have passed. Ages leave that part out. All replicas read
these *marks* in the log, so they agree on all ages under every leader.

The rule it protects: a wrong clock on any node never makes a record older than it is. If all
replicas were off, on machines without NTP, nobody knows how much time has passed. Records then
count as younger, and are kept for longer.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.errors import CorruptLog
from aegis_cluster.storage.files.checked_file import pack_body, unpack_body

if TYPE_CHECKING:
    from aegis_cluster.broker.machine_clock import MachineClock
    from aegis_cluster.ids import LogIndex

CLOCK_TOLERANCE_MS: Final = 1_000
"""Smaller differences between the log's clock and the time of day are ignored."""
MARKS_MAX: Final = 32
"""Above this, the two oldest marks are merged, and older frames count as slightly younger."""


class ClockSetting(NamedTuple):
    """A mark: the clock setting in a NOOP frame."""

    at: LogIndex
    time_ms: int
    """The append time of the frame."""
    skipped_ms: int = 0
    """The part of the jump to this time that is not known to have passed."""
    clocks: Mapping[str, int] = {}
    """Readings of the clocks that survive the process: time since boot, and NTP time."""


class LogClock:
    """The clock of one log, in milliseconds since 1970. Append times never fall within a log."""

    def __init__(self, clock: MachineClock) -> None:
        self._clock = clock
        self._marks: list[ClockSetting] = []
        """The marks by index: those with skipped time and the newest one, whose clocks are used."""
        self._set_to_ms = 0
        self._set_at_ms = clock.steady_ms()
        self._is_ahead = False
        """Whether the log's clock is ahead of the time of day. It can't go back, and if it stopped,
        nothing would ever expire. So it runs slower until the time of day has caught up."""
        self._has_watched = False
        """Whether this process has followed the log's clock since it opened the log."""

    # ---- queries

    def now(self) -> int:
        """Return the append time for a new frame."""
        passed_ms = self._clock.steady_ms() - self._set_at_ms
        if self._is_ahead:
            passed_ms -= passed_ms // 4
        return self._set_to_ms + passed_ms

    def wall_ms(self) -> int:
        """Return the time of day by the clock of this machine."""
        return self._clock.wall_ms()

    def ago(self, ms: int) -> int:
        """Return the append time of frames that are `ms` milliseconds old."""
        time_ms = self.now() - ms
        for mark in reversed(self._marks):
            if time_ms >= mark.time_ms:
                break
            time_ms -= mark.skipped_ms
        return time_ms

    def age(self, time_ms: int) -> int:
        """Return the age in milliseconds of a frame with this append time."""
        skipped_ms = sum(mark.skipped_ms for mark in self._marks if mark.time_ms > time_ms)
        return self.now() - time_ms - skipped_ms

    @property
    def skipped_ms(self) -> int:
        """The part of the jump to the newest mark that is not known to have passed.

        Every leadership begins with such a mark.
        """
        return self._marks[-1].skipped_ms if self._marks else 0

    @property
    def is_off(self) -> bool:
        """Whether the leader should set the clock now."""
        ahead_ms = self.now() - self._clock.wall_ms()
        return ahead_ms <= -CLOCK_TOLERANCE_MS or (ahead_ms >= CLOCK_TOLERANCE_MS) != self._is_ahead

    # ---- on the leader

    def set(self, at: LogIndex) -> tuple[int, bytes]:
        """Set the clock to the time of day, and return the append time and payload of its frame."""
        clocks = self._clock.even_clocks()
        wall_ms = self._clock.wall_ms()
        lived_ms = self.now()
        known_ms = self._lived_to(clocks)
        # A follower's clock is behind by the time that the last frame took to reach it.
        if not self._has_watched or known_ms - lived_ms < CLOCK_TOLERANCE_MS:
            lived_ms = max(lived_ms, known_ms)
        # A copy of the data directory must not repeat the times of its original; see `timeline`.
        least_ms = CLOCK_TOLERANCE_MS if self._has_watched else 1
        time_ms = wall_ms if wall_ms - lived_ms >= least_ms else lived_ms
        skipped_ms = time_ms - lived_ms if at > 1 else 0
        self._run_from(time_ms)
        self._has_watched = True
        self._is_ahead = time_ms - wall_ms >= CLOCK_TOLERANCE_MS
        if self._is_ahead:
            clocks = {}  # a slowed clock does not keep pace with them
        self._note(ClockSetting(at, time_ms, skipped_ms, clocks))
        return time_ms, pack_body([skipped_ms, clocks])

    def _lived_to(self, clocks: Mapping[str, int]) -> int:
        """Return the log's time by a clock that kept running since the last mark, or 0."""
        if self._marks:
            last = self._marks[-1]
            for name, then_ms in last.clocks.items():
                if name in clocks:
                    return last.time_ms + clocks[name] - then_ms
        return 0

    # ---- following the log

    def received(self, time_ms: int) -> None:
        """Follow the leader's clock, by the append time of the newest frame."""
        self._run_from(time_ms)
        self._has_watched = True

    def recovered(self, time_ms: int) -> None:
        """Use the append time of a stored frame after opening the log."""
        if not self._has_watched and time_ms > self.now():
            self._run_from(time_ms)

    def _run_from(self, time_ms: int) -> None:
        self._set_at_ms = self._clock.steady_ms()
        self._set_to_ms = time_ms
        self._is_ahead = False

    def read(self, at: LogIndex, time_ms: int, payload: bytes) -> None:
        """Read the mark in a NOOP frame. The frames of release 0.1.0 are empty."""
        try:
            skipped_ms, clocks = unpack_body(payload)
            self._note(ClockSetting(at, time_ms, int(skipped_ms), dict(clocks)))
        except CorruptLog, TypeError, ValueError:
            self._note(ClockSetting(at, time_ms))

    def forget_clocks(self) -> None:
        """Count no time from the newest mark, because a later one may be unreadable."""
        self._marks = [mark._replace(clocks={}) for mark in self._marks]

    def cut(self, from_index: LogIndex) -> None:
        """Remove the marks of truncated frames."""
        self._marks = [mark for mark in self._marks if mark.at < from_index]

    def _note(self, mark: ClockSetting) -> None:
        marks = sorted({known.at: known for known in (*self._marks, mark)}.values())
        older = [known._replace(clocks={}) for known in marks[:-1] if known.skipped_ms]
        self._marks = older + marks[-1:]
        if len(self._marks) > MARKS_MAX:
            oldest, second, *others = self._marks
            both_ms = oldest.skipped_ms + second.skipped_ms
            self._marks = [second._replace(skipped_ms=both_ms), *others]

    # ---- snapshots

    def marks_to(self, last: LogIndex) -> list[Any]:
        """Return the marks up to `last`, for a snapshot."""
        return [[*mark[:3], dict(mark.clocks)] for mark in self._marks if mark.at <= last]

    def begin(self, time_ms: int, marks: Iterable[Any]) -> None:
        """Start from a snapshot.

        time_ms: the append time of its last frame.
        """
        self._marks = [ClockSetting(*values[:4]) for values in marks]
        self._has_watched = False
        self._run_from(time_ms)
