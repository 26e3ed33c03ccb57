"""The record of how a topic has grown; see docs/internals/design/topics.md#adding-partitions.

When a topic gets more partitions, most keys move to another one. A *boundary* has the offset at
which each partition ended then. The records between two boundaries are a *generation*: their keys
were hashed by the same number of partitions. Reading one generation after the other keeps the order
of each key.
"""

from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from aegis_cluster.wire.protocol import Number

Boundary = tuple[Number, ...]
"""By partition, the first offset of the next generation. Its length is the former number of
partitions."""


class Growth(NamedTuple):
    """The boundaries of a topic, and the attempt to add one.

    attempts: how often the topic has begun to grow. The old partitions store this as their *fence*.
    target: the number of partitions that the last attempt aims at; 0 once it has ended.
    boundaries: oldest first. Those that retention has passed are dropped at the next growth,
        except for the first.
    """

    attempts: Number = 0
    target: Number = 0
    boundaries: tuple[Boundary, ...] = ()

    def knows_outcome(self, fence: int) -> bool:
        """Whether this record shows how the attempt with this number has ended."""
        return fence < self.attempts or (fence == self.attempts and not self.target)

    def next_boundary(self, position_of: Callable[[int], int]) -> Boundary | None:
        """Return the first boundary that a reader has not reached in every partition.

        position_of: gives the reader's next offset in a partition.
        """
        for boundary in self.boundaries:
            if any(position_of(number) < end for number, end in enumerate(boundary)):
                return boundary
        return None

    def first_added_after(self, offsets: Mapping[int, int]) -> int | None:
        """Return the lowest partition that was added after a group had these offsets, if any."""
        for boundary in self.boundaries:
            if any(offsets.get(number, end + 1) <= end for number, end in enumerate(boundary)):
                return len(boundary)
        return None

    def generation_of(self, partition: int, offset: int) -> int:
        """Return the number of boundaries before an offset."""
        return sum(end_of(boundary, partition) <= offset for boundary in self.boundaries)


NOT_GROWN: Final = Growth()


def end_of(boundary: Boundary, partition: int) -> int:
    """Return where a partition's records before a boundary end; 0 if it did not exist yet."""
    return boundary[partition] if partition < len(boundary) else 0
