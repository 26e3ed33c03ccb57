"""Keys with the times at which they are due, so that a timer visits no others."""

from __future__ import annotations

from collections.abc import Iterable
from heapq import heapify, heappop, heappush
from itertools import count
from typing import Final

STALE_MIN: Final = 16
"""The heap is rebuilt once its stale entries outnumber the valid ones by this many."""


class Deadlines[K]:
    """At most one deadline for each key, on any clock. Equal deadlines keep their order."""

    def __init__(self, deadlines: Iterable[tuple[K, int]] = ()) -> None:
        self._numbers = count()
        self._entries = {key: (at, next(self._numbers), key) for key, at in deadlines}
        self._heap: list[tuple[int, int, K]] = []
        self._rebuild()

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, key: K) -> bool:
        return key in self._entries

    @property
    def first(self) -> int | None:
        """The earliest deadline, if there is any."""
        while self._heap and self._entries.get(self._heap[0][2]) is not self._heap[0]:
            heappop(self._heap)
        return self._heap[0][0] if self._heap else None

    def schedule(self, key: K, at: int) -> None:
        """Make a key due at this time, unless it is due earlier already."""
        known = self._entries.get(key)
        if known is not None and known[0] <= at:
            return
        entry = (at, next(self._numbers), key)
        self._entries[key] = entry
        heappush(self._heap, entry)
        self._limit_stale()

    def cancel(self, key: K) -> None:
        """Remove a key, if it has a deadline."""
        self._entries.pop(key, None)
        self._limit_stale()

    def pop_due(self, now: int, limit: int) -> list[K]:
        """Remove and return up to `limit` keys that are due, the earliest first."""
        due: list[K] = []
        while self._heap and self._heap[0][0] <= now and len(due) < limit:
            entry = heappop(self._heap)
            key = entry[2]
            if self._entries.get(key) is entry:
                del self._entries[key]
                due.append(key)
        return due

    def _limit_stale(self) -> None:
        if len(self._heap) > 2 * len(self._entries) + STALE_MIN:
            self._rebuild()

    def _rebuild(self) -> None:
        self._heap = list(self._entries.values())
        heapify(self._heap)
