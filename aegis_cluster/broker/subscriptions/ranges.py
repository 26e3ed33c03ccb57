"""A set of integers as disjoint ranges, for offsets that are settled ahead of a position."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator


class Ranges:
    """Ordered ranges [first, end) that do not touch each other."""

    __slots__ = ("_ends", "_firsts")

    def __init__(self, ranges: Iterable[tuple[int, int]] = ()) -> None:
        self._firsts: list[int] = []
        self._ends: list[int] = []
        for first, end in ranges:
            self.add(first, end)

    def add(self, first: int, end: int) -> None:
        """Add a range that is not empty, and merge it with those that it touches."""
        low = bisect_left(self._ends, first)
        high = bisect_right(self._firsts, end)
        if low < high:
            first = min(first, self._firsts[low])
            end = max(end, self._ends[high - 1])
        self._firsts[low:high] = [first]
        self._ends[low:high] = [end]

    def remove(self, first: int, end: int) -> None:
        """Remove the numbers of [first, end)."""
        low = bisect_right(self._ends, first)
        high = bisect_left(self._firsts, end)
        if low < high:
            rests = [(self._firsts[low], first), (end, self._ends[high - 1])]
            self._firsts[low:high] = [start for start, stop in rests if start < stop]
            self._ends[low:high] = [stop for start, stop in rests if start < stop]

    def next_missing(self, number: int) -> int:
        """Return the lowest number from this one on that is not in the set."""
        return self._ends[bisect_right(self._ends, number)] if number in self else number

    def overlaps(self, first: int, end: int) -> bool:
        """Whether any number of [first, end) is in the set."""
        index = bisect_right(self._ends, first)
        return index < len(self._firsts) and self._firsts[index] < end

    def __contains__(self, number: int) -> bool:
        return self.overlaps(number, number + 1)

    def take_prefix(self, position: int) -> int:
        """Remove the range that starts at `position`, if there is one, and return its end."""
        if not self._firsts or self._firsts[0] > position:
            return position
        del self._firsts[0]
        return self._ends.pop(0)

    def keep_last(self, count: int) -> None:
        """Remove the lowest ranges, if there are more than so many."""
        del self._firsts[:-count], self._ends[:-count]

    def gaps(self, first: int, end: int) -> Iterator[tuple[int, int]]:
        """Yield the ranges within [first, end) that are not in the set."""
        for at in range(bisect_right(self._ends, first), bisect_left(self._firsts, end)):
            if first < self._firsts[at]:
                yield first, self._firsts[at]
            first = self._ends[at]
        if first < end:
            yield first, end

    @property
    def first(self) -> int | None:
        """The lowest number, or None for an empty set."""
        return self._firsts[0] if self._firsts else None

    @property
    def end(self) -> int:
        """The largest number plus one, or 0 for an empty set."""
        return self._ends[-1] if self._ends else 0

    @property
    def count(self) -> int:
        """The count of numbers in the set."""
        return sum(self._ends) - sum(self._firsts)

    def count_in(self, first: int, end: int) -> int:
        """The count of numbers of [first, end) that are in the set."""
        indexes = range(bisect_right(self._ends, first), bisect_left(self._firsts, end))
        return sum(min(self._ends[at], end) - max(self._firsts[at], first) for at in indexes)

    def copy(self) -> Ranges:
        duplicate = Ranges()
        duplicate._firsts = self._firsts[:]
        duplicate._ends = self._ends[:]
        return duplicate

    def __iter__(self) -> Iterator[tuple[int, int]]:
        return iter(list(zip(self._firsts, self._ends, strict=True)))

    def __len__(self) -> int:
        """Return the number of ranges."""
        return len(self._firsts)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Ranges) and list(self) == list(other)

    __hash__ = None  # type: ignore[assignment] # it changes
