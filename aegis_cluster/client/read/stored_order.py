"""The merge of several logs by stored order, for joins of processors and for the event store.

Each input delivers records whose stamps (append times or logical timestamps) never fall. A record
is held until every input is past its stamp. An input without records gets past a stamp once it was
read up to its *end*: an offset before which everything lies that has a lower stamp. This needs no
timeout and no clock of the reader, and nothing happens while no record waits.

The rule it protects: the order depends only on the stamps, never on arrival.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple, Protocol, TypeVar

Item_co = TypeVar("Item_co", covariant=True)


class HeldRecords(Protocol[Item_co]):
    """The held records, in memory or in a task's state.

    next_due: their lowest stamp.
    """

    @property
    def next_due(self) -> int: ...

    def take_until(self, stamp: int, /) -> Iterable[Item_co]: ...


class TimestampMerge[Input, Item]:
    """Merges inputs by stamp.

    stamps: for each input, the lowest stamp that it may still deliver.
    """

    def __init__(self, waiting: HeldRecords[Item], stamps: dict[Input, int]) -> None:
        self._waiting = waiting
        self.stamps = stamps

    def reach(self, source: Input, stamp: int) -> int:
        """Note that an input has come to a stamp, and return its highest so far."""
        stamp = self.stamps[source] = max(self.stamps.get(source, 0), stamp)
        return stamp

    @property
    def slowest(self) -> int:
        return min(self.stamps.values(), default=0)

    def take(self, below: int | None = None) -> Iterator[Iterable[Item]]:
        """Remove and yield the records of one stamp after the other.

        below: by default, the stamp of the slowest input.
        """
        below = self.slowest if below is None else below
        while self._waiting.next_due < below:
            yield self._waiting.take_until(self._waiting.next_due)


class End(NamedTuple):
    """Everything that a partition has stored before `stamp` lies before `offset`."""

    offset: int
    stamp: int


class SourceEnds[Input]:
    """The ends that the inputs of a merge have to reach."""

    def __init__(self) -> None:
        self._ends: dict[Input, End] = {}

    def lacking(self, stamps: Mapping[Input, int], wanted: int) -> list[Input]:
        """Return the inputs that need an end to get to `wanted`. A known end is kept until it is
        reached, because a busy partition never reaches its newest one."""
        self._ends = {
            source: end
            for source, end in self._ends.items()
            if stamps.get(source, end.stamp) < end.stamp
        }
        return [s for s, stamp in stamps.items() if stamp < wanted and s not in self._ends]

    def found(self, high_watermarks: Mapping[Input, int], wanted: int) -> None:
        """Committed records may lie behind an open transaction, so its end is waited for."""
        self._ends |= {source: End(offset, wanted) for source, offset in high_watermarks.items()}

    def reached(self, positions: Mapping[Input, int]) -> dict[Input, int]:
        """Return the new stamps of the inputs that were read up to their end."""
        return {
            source: end.stamp
            for source, end in self._ends.items()
            if positions.get(source, -1) >= end.offset
        }
