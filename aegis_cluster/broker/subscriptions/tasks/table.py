"""What one partition of `__subscriptions` knows of the tasks of a topic.

The rule it protects: its size does not depend on the number of waiting or finished tasks. Rows
stay only until they are filed, and claims and cancellations have limits.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.subscriptions.commands import (
    ARRIVING,
    HERE,
    LEFT,
    Claim,
    Flushed,
    Ownership,
    Run,
    TaskChanges,
)
from aegis_cluster.broker.subscriptions.ranges import Ranges
from aegis_cluster.limits import KIB, TASK_CANCELLED_RUNS_MAX

if TYPE_CHECKING:
    from aegis_cluster.broker.subscriptions.commands import Key, TaskCommand
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.messages.tasks import Position, TaskRow

ROW_BYTES: Final = 100
"""About the size of a stored row beside its key and data."""
PAGE_BYTES = 256 * KIB
PAGE_ROWS = 500


def size_of(row: TaskRow) -> int:
    return ROW_BYTES + len(row.key) + len(row.data or b"")


def in_pages(rows: list[TaskRow], size: int) -> Iterator[list[TaskRow]]:
    """Yield the rows in parts of at most this size, or of one row."""
    page: list[TaskRow] = []
    left = size
    for row in rows:
        left -= (taken := size_of(row))
        if page and left < 0:
            yield page
            page = []
            left = size - taken
        page.append(row)
    if page:
        yield page


class TaskTable:
    """The table of a topic with one queue.

    ownership: whether it is here; see `Ownership`.
    """

    def __init__(self, key: Key, log: LogId) -> None:
        self.ownership = Ownership(key, log, 0, HERE)
        self._clear()

    def _clear(self) -> None:
        self.rows: dict[str, tuple[TaskRow, ...]] = {}
        """Those that are not filed yet, by their keys."""
        self.size = 0
        self.claims: dict[str, tuple[Claim, ...]] = {}
        """By their unique name, the one or two unfinished tasks, the older one first."""
        self.unique_of: dict[str | Position, str] = {}
        """The unique names by the keys of their tasks, and by their positions."""
        self.cancelled: dict[LogId, Ranges] = {}
        """The tasks that may never begin, even after a reset."""

    def copy(self) -> TaskTable:
        made = TaskTable(self.ownership.key, self.ownership.log)
        made.ownership = self.ownership
        made.rows = dict(self.rows)
        made.size = self.size
        made.claims = dict(self.claims)
        made.unique_of = dict(self.unique_of)
        made.cancelled = {log: offsets.copy() for log, offsets in self.cancelled.items()}
        return made

    def all_rows(self) -> list[TaskRow]:
        return list(chain.from_iterable(self.rows.values()))

    def is_cancelled(self, log: LogId, offset: int) -> bool:
        return log in self.cancelled and offset in self.cancelled[log]

    def is_behind_another(self, log: LogId, offset: int) -> bool:
        """Whether an earlier task with its unique name is unfinished."""
        unique = self.unique_of.get((log, offset))
        return unique is not None and self.claims[unique][0].position != (log, offset)

    # ---- commands

    def apply(self, command: TaskCommand) -> None:
        match command:
            case TaskChanges():
                for row in command.rows:
                    self._put(row)
                for unique, claims in command.claims:
                    self._claim(unique, claims)
                for log, first, end in command.cancelled:
                    offsets = self.cancelled.setdefault(log, Ranges())
                    offsets.add(first, end)
                    offsets.keep_last(TASK_CANCELLED_RUNS_MAX)
            case Flushed():
                left = [row for row in self.all_rows() if row.version > command.through]
                self.rows = {}
                self.size = 0
                for row in left:
                    self._put(row)
            case Ownership():
                if command.log != self.ownership.log or command.state in (ARRIVING, LEFT):
                    self._clear()
                self.ownership = command

    def forget_claims(self) -> None:
        """Free all unique names, since the queue may never meet their tasks."""
        self.claims = {}
        self.unique_of = {}

    def _put(self, row: TaskRow) -> None:
        self.size += size_of(row)
        known = self.rows.get(row.key)
        if known is None:
            self.rows[row.key] = (row,)
            return
        self.size -= sum(size_of(old) for old in known if old.slot == row.slot)
        self.rows[row.key] = (*(old for old in known if old.slot != row.slot), row)

    def _claim(self, unique: str, claims: tuple[Claim, ...]) -> None:
        for claim in self.claims.pop(unique, ()):
            self.unique_of.pop(claim.key, None)
            self.unique_of.pop(claim.position or "", None)
        if claims:
            self.claims[unique] = claims
        for claim in claims:
            self.unique_of[claim.key] = self.unique_of[claim.position or claim.key] = unique

    def pages(self) -> Iterator[TaskChanges]:
        """Yield commands that fill an empty table like this one, which must not change."""
        key = self.ownership.key
        for rows in in_pages(sorted(self.all_rows(), key=lambda row: row.version), PAGE_BYTES):
            yield TaskChanges(key, rows=tuple(rows))
        claims = list(self.claims.items())
        for start in range(0, len(claims), PAGE_ROWS):
            yield TaskChanges(key, claims=tuple(claims[start : start + PAGE_ROWS]))
        runs = [Run(log, *span) for log, spans in sorted(self.cancelled.items()) for span in spans]
        for start in range(0, len(runs), PAGE_ROWS):
            yield TaskChanges(key, cancelled=tuple(runs[start : start + PAGE_ROWS]))
