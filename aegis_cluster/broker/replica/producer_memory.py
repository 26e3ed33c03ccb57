"""One memory budget for the producers of all partitions of a shard.

The idea: a producer that is idle, or among the least recently used once the budget is spent, moves
to its partition's archive in a temporary file, and returns with its next batch. It is known all the
time, so replicas need not agree on where they keep it, and no answer depends on that.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

from aegis_cluster.basics.deadlines import Deadlines
from aegis_cluster.limits import PRODUCER_IDLE_MS, PRODUCERS_IN_MEMORY_MAX

if TYPE_CHECKING:
    from aegis_cluster.storage.files.scratch import ScratchFile

IDLE_MS = PRODUCER_IDLE_MS
CAPACITY = PRODUCERS_IN_MEMORY_MAX
PRODUCERS_PER_STEP: Final = 200
TABLES_PER_TICK: Final = 20


class Table(Protocol):
    """The idempotent producers of one partition; see `ProducerTable`."""

    @property
    def in_memory(self) -> int: ...

    def oldest_use_ms(self) -> int | None: ...

    def archive(self, used_by_ms: int, limit: int) -> int: ...


class ProducerMemory:
    """Counts the producers in memory, once for each of their partitions.

    share: the factor for the budget.
    """

    def __init__(self, scratch: ScratchFile, now_ms: int, share: float = 1.0) -> None:
        self.scratch = scratch
        self.now_ms = now_ms
        self.used = 0
        self._capacity = max(1, round(CAPACITY * share))
        self._sizes: dict[Table, int] = {}
        self._oldest_use: Deadlines[Table] = Deadlines()
        """The tables by the time at which their oldest producer was used, or an earlier one."""

    def changed(self, table: Table) -> None:
        """Count a table's producers again, and archive some if the budget is spent."""
        self._count(table)
        while self.used > self._capacity:
            (oldest,) = self._oldest_use.pop_due(self.now_ms, 1)
            oldest.archive(self.now_ms, min(PRODUCERS_PER_STEP, self._capacity // 10 + 1))
            self._count(oldest)

    def tick(self, now_ms: int) -> None:
        """Archive idle producers. Those that will soon be idle go along, to save writes."""
        self.now_ms = now_ms
        left = PRODUCERS_PER_STEP
        for table in self._oldest_use.pop_due(now_ms - IDLE_MS, TABLES_PER_TICK):
            if left > 0:
                left -= table.archive(now_ms - IDLE_MS // 2, PRODUCERS_PER_STEP)
            self._count(table)

    def _count(self, table: Table) -> None:
        """Leave out a table that can archive nothing until a transaction ends. It may have been
        removed from the shard, and would be kept for ever."""
        self.used -= self._sizes.pop(table, 0)
        oldest_ms = table.oldest_use_ms()
        if oldest_ms is not None:
            self._sizes[table] = table.in_memory
            self.used += table.in_memory
            self._oldest_use.schedule(table, oldest_ms)
