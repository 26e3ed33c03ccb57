"""The time of day on this machine, used to date records and to measure their age.

The idea: a steady (monotonic) clock is never adjusted, and the time of day is kept as an offset
from it. The offset at the start of the process is trusted. A later jump is accepted if NTP has made
it, or once it has lasted five minutes. So a clock that is wrong for a moment does not date
anything.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from aegis_cluster.host import system
from aegis_cluster.host.steady_clock import steady_ns

JUMP_MS: Final = 1_000
"""The clock follows smaller changes at once."""
DOUBT_TIMEOUT_MS = 5 * 60_000
"""A jump is accepted after this time."""
UTC: Final = "utc"
"""The name under which `even_clocks` reports a time of day that NTP keeps."""


@dataclass(eq=False, kw_only=True)
class MachineClock:
    """The time of day in milliseconds since 1970, without short-lived errors.

    read_wall_ms: the time of day with such errors.
    steady_ms: a clock that never jumps, and is the same for all processes since the machine booted.
    boot: the id of that boot; "" if unknown.
    is_kept_right: returns whether NTP synchronises the time of day and has already set it.
    """

    read_wall_ms: Callable[[], int]
    steady_ms: Callable[[], int]
    boot: str = ""
    is_kept_right: Callable[[], bool] = lambda: False

    def __post_init__(self) -> None:
        self._offset_ms = self.read_wall_ms() - self.steady_ms()
        self._pending_jump: tuple[int, int] | None = None
        """An offset that is not accepted yet, and the steady time at which it was first seen."""

    def wall_ms(self) -> int:
        """Return the accepted time of day. Call it regularly, so that jumps are noticed."""
        steady_ms = self.steady_ms()
        offset_ms = self.read_wall_ms() - steady_ms
        if abs(offset_ms - self._offset_ms) < JUMP_MS or self._has_lasted(offset_ms):
            self._offset_ms = offset_ms
            self._pending_jump = None
        return steady_ms + self._offset_ms

    def _has_lasted(self, offset_ms: int) -> bool:
        """Whether a jump of the time of day should be accepted."""
        if self.is_kept_right():
            return True
        steady_ms = self.steady_ms()
        if self._pending_jump is None or abs(offset_ms - self._pending_jump[0]) >= JUMP_MS:
            self._pending_jump = (offset_ms, steady_ms)
        return steady_ms - self._pending_jump[1] >= DOUBT_TIMEOUT_MS

    def even_clocks(self) -> dict[str, int]:
        """Return the clocks that keep running while no process does, by name, the most reliable
        first.

        A later process that finds one of them again, possibly on another machine, can compute how
        much time has passed.
        """
        clocks = {self.boot: self.steady_ms()} if self.boot else {}
        wall_ms = self.wall_ms()
        if self._pending_jump is None and self.is_kept_right():
            clocks[UTC] = wall_ms
        return clocks


def this_machines_clock() -> MachineClock:
    """Return a clock that reads this machine's time."""
    # Joins compare the times of different logs. If the two clocks stepped to their next millisecond
    # at different moments, a log could date an entry before an earlier one of another log.
    phase_ns = (time.time_ns() - steady_ns()) % 1_000_000
    return MachineClock(
        read_wall_ms=lambda: time.time_ns() // 1_000_000,
        steady_ms=lambda: (steady_ns() + phase_ns) // 1_000_000,
        boot=system.boot_id(),
        is_kept_right=system.is_clock_synchronised,
    )
