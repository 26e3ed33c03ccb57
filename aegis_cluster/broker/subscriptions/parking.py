"""The parked messages of one log, which can be read page by page.

The rule it protects: the cost of a page does not depend on the number of parked messages.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from typing import NamedTuple


class Parked(NamedTuple):
    count: int  # type: ignore[assignment] # hides tuple.count
    reason: str
    time_ms: int
    key: int | None


class ParkedByOffset(dict[int, Parked]):
    """The parked messages by offset. Change it by `parking[offset] = …`, `pop` and `clear` only."""

    __slots__ = ("_order",)

    def __init__(self) -> None:
        super().__init__()
        self._order: list[int] = []
        """The offsets in order. Removed ones are only deleted when there are too many of them."""

    def __setitem__(self, offset: int, parked: Parked) -> None:
        super().__setitem__(offset, parked)
        order = self._order
        if not order or order[-1] < offset:
            order.append(offset)
            return
        index = bisect_left(order, offset)
        if order[index] != offset:
            order.insert(index, offset)

    def copy(self) -> ParkedByOffset:
        duplicate = ParkedByOffset()
        dict.update(duplicate, self)
        duplicate._order = self._order[:]
        return duplicate

    def after(self, offset: int) -> Iterator[tuple[int, Parked]]:
        """Yield the messages after an offset, in order."""
        if len(self._order) > 2 * len(self):
            self._order = [kept for kept in self._order if kept in self]
        for index in range(bisect_right(self._order, offset), len(self._order)):
            parked = self.get(self._order[index])
            if parked is not None:
                yield self._order[index], parked
