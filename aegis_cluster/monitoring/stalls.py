"""Measures how long a consumer has made no progress, by comparing successive observations."""

from __future__ import annotations

from collections.abc import Hashable
from typing import NamedTuple


class Stall(NamedTuple):
    """For how long a consumer has not moved.

    has_moved: the beginning of this time was seen; otherwise it may be longer.
    """

    seconds: float
    has_moved: bool

    def at_least(self, reported_s: float) -> float:
        """Combine it with what the cluster reports, which counts only for the time before."""
        return self.seconds if self.has_moved else max(self.seconds, reported_s)


class StallTracker:
    """The last observed progress value (mark) of each key, such as an offset. A key that an
    observation leaves out is forgotten.
    """

    def __init__(self) -> None:
        self._now_s = 0.0
        self._marks: dict[Hashable, tuple[object, float, bool]] = {}
        self._earlier = self._marks

    def begin(self, now_s: float) -> None:
        self._now_s = now_s
        self._earlier = self._marks
        self._marks = {}

    def of(self, key: Hashable, mark: object) -> Stall:
        before = self._earlier.get(key)
        if before is None or before[0] != mark:
            before = mark, self._now_s, before is not None
        self._marks[key] = before
        return Stall(self._now_s - before[1], before[2])
