"""Remembers when each offset of a partition was appended, without asking for it.

The idea: each time that metrics are collected, the end of the partition is known. A message was
appended between the last collection before which its offset did not exist and the next one. Older
points are thinned out, so a long lag is less exact than a short one.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import Final

POINTS_MAX: Final = 64


class AppendTimes:
    """The ends of one partition, with their times in milliseconds."""

    def __init__(self) -> None:
        self._ends: list[int] = []
        self._times: list[int] = []

    def note(self, end: int, now_ms: int) -> None:
        """Note the end of the partition at this moment."""
        if self._ends and end < self._ends[-1]:  # it was deleted and created again
            self._ends.clear()
            self._times.clear()
        if len(self._ends) > 1 and self._ends[-2] == end:
            self._times[-1] = now_ms  # nothing came meanwhile
            return
        self._ends.append(end)
        self._times.append(now_ms)
        if len(self._ends) > POINTS_MAX:
            half = POINTS_MAX // 2
            self._ends[:half] = self._ends[:half:2]
            self._times[:half] = self._times[:half:2]

    @property
    def first_ms(self) -> int:
        """The time of the first look. Offsets whose time is not known were appended before it."""
        return self._times[0]

    def appended(self, offset: int) -> int | None:
        """The time at which this offset was appended; None if that is not known."""
        after = bisect_right(self._ends, offset)
        if after in (0, len(self._ends)):
            return None
        first = self._ends[after - 1]
        last = self._ends[after]
        began = self._times[after - 1]
        ended = self._times[after]
        return began + (ended - began) * (offset + 1 - first) // (last - first)
