"""The rule for a target that has lost commits, by a failover or a restore.

Every transaction of a writer compares the position in the target with the one that the writer has
left there. If it is ahead, another writer was faster, and those results are skipped. If it is
behind, the missing results are written again. CDC mirrors and event projections read them from
their logs, and sinks keep their last writes in memory. A writer that cannot do that stops.

A position is an offset or a count of writes, which the target stores in the same transaction as the
rows.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable

from aegis_cluster.limits import MIB

LOSS_CHECK_INTERVAL_S = 5.0
"""An idle writer compares the positions at this interval."""
RECENT_BYTES = 16 * MIB


class RecentWrites[T]:
    """The last writes of a worker's sinks, each with the positions before and after it."""

    def __init__(self) -> None:
        self._writes: deque[tuple[Hashable, range, T, int]] = deque()
        self._size = 0

    def add(self, writer: Hashable, span: range, write: T, size: int) -> None:
        size += 300  # of the entry itself
        self._writes.append((writer, span, write, size))
        self._size += size
        while self._size > RECENT_BYTES:
            self._size -= self._writes.popleft()[-1]

    def covering(self, writer: Hashable, lost: range) -> list[tuple[range, T]] | None:
        """Return the writes with these positions, in order; None unless all are still here."""
        found = []
        at = lost.start
        for of, span, write, _ in self._writes:
            if of == writer and at in span and at in lost:
                found.append((span, write))
                at = span.stop
        return found if at >= lost.stop else None
