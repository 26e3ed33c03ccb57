"""Merges the stored records (rows) of some tasks from the in-memory task table and from disk.

The rule it protects: no row is missed, even if it is flushed while the disk is being asked.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from operator import attrgetter
from typing import TYPE_CHECKING

from aegis_cluster.wire.task_records import Slot, TaskRecords

if TYPE_CHECKING:
    from aegis_cluster.broker.subscriptions.tasks.table import TaskTable
    from aegis_cluster.wire.messages.tasks import TaskRow


class Lookup:
    """Create it before asking the disk for these keys, and `add` the reply.

    age_of: returns the age of a time on the log's clock.
    """

    def __init__(self, table: TaskTable, keys: Iterable[str], age_of: Callable[[int], int]) -> None:
        self._table = table
        self._age_of = age_of
        self._version = table.version
        self._rows = {key: list(table.rows.get(key, ())) for key in keys}

    def add(self, flushed: Iterable[TaskRow]) -> None:
        for row in flushed:
            self._rows[row.key].append(row)

    def is_complete(self, table: TaskTable) -> bool:
        """False once a row may have been both written and flushed since the lookup began."""
        return table is self._table and table.flushed <= self._version

    def has_begun(self, key: str) -> bool:
        return self._table.workflows.has_begun(key)

    def rows_of(self, key: str) -> tuple[TaskRow, ...]:
        """Return the newest row of each slot, unless it is forgotten."""
        rows = [*self._rows.get(key, ()), *self._table.rows.get(key, ())]
        newest = {row.slot: row for row in sorted(rows, key=attrgetter("version"))}
        return tuple([row for row in newest.values() if self._is_kept(row)])

    def _is_kept(self, row: TaskRow) -> bool:
        # A departure records the delivery of a task's delayed message. It is dated by the clock of
        # the topic of delayed messages, which has checked its age.
        return row.slot == Slot.DEPARTURE or self._age_of(row.time_ms) < row.keep_ms

    def records_of(self, key: str) -> TaskRecords | None:
        """Return the records of a task; None if its key was not looked up."""
        return TaskRecords.decode(self.rows_of(key)) if key in self._rows else None
