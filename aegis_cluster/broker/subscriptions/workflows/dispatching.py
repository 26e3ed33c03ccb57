"""The part of a queue's dispatcher that knows of workflows.

In an ordered queue, a suspended workflow still holds back the later tasks of its key.
"""

from __future__ import annotations

from itertools import groupby
from typing import TYPE_CHECKING

from msgspec.structs import replace

from aegis_cluster.wire.messages.tasks import key_at

if TYPE_CHECKING:
    from collections.abc import Iterator

    from aegis_cluster.broker.subscriptions.scan import LogScan
    from aegis_cluster.broker.subscriptions.subscription import Subscription
    from aegis_cluster.broker.subscriptions.tasks.table import TaskTable
    from aegis_cluster.broker.subscriptions.turns import RoundRobinQueue
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.messages.subscriptions import DeliveredRun
    from aegis_cluster.wire.messages.tasks import Position
    from aegis_cluster.wire.messages.workflows import Suspend


class DispatchedWorkflows:
    """Lives as long as one dispatcher."""

    def __init__(
        self, state: Subscription, table: TaskTable | None, turns: RoundRobinQueue, scan: LogScan
    ) -> None:
        self._state = state
        self._table = table
        self._turns = turns
        self.to_suspend: dict[Position, Suspend] = {}
        """The workflows that leave the queue if the present request releases them."""
        self._suspended: dict[Position, Suspend] = {}
        self._labels: dict[Position, int | None] = {}
        """The labels of the suspended workflows that hold their keys."""
        self._delivered: dict[LogId, int] = {}
        if table is None or not table.workflows.suspended:
            return
        for log, progress in state.progress.items():
            # Otherwise workers would read all that has come since the oldest workflow began.
            scan.skip_reports(log, self._first_undelivered(log))
            spans = progress.spilled if state.rules.ordered else ()
            for offset in (offset for span in spans for offset in range(*span)):
                workflow = table.workflows.at((log, offset))
                if workflow and (suspension := workflow.suspension_in(state.key.name)):
                    self._labels[log, offset] = suspension.label
                    turns.hold(log, offset, suspension.label)

    def _first_undelivered(self, log: LogId) -> int:
        self._delivered[log] = self._state.of(log).first_undelivered(self._delivered.get(log, 0))
        return self._delivered[log]

    def backlog_from(self, log: LogId) -> int | None:
        """Return where the backlog begins, to which no workflow belongs once it has begun. None
        if there are no such workflows."""
        if self._table is None or not (workflows := self._table.workflows).needed.get(log):
            return None
        others = (at for at in self._state.of(log).open if not workflows.has_begun(key_at(log, at)))
        return min([self._first_undelivered(log), *others])

    def suspend(self, position: Position) -> None:
        """Note that a workflow in `to_suspend` was unlocked."""
        self._suspended[position] = self.to_suspend.pop(position)
        if self._state.rules.ordered:
            self._labels[position] = self._state.of(position[0]).open[position[1]].key

    def take_suspended(self) -> dict[Position, Suspend]:
        """Return the workflows that have left the queue. Their commands have to follow."""
        suspended = self._suspended
        self._suspended = {}
        return suspended

    def free_key(self, position: Position) -> None:
        """Note that a task is no longer suspended, if it was."""
        if position in self._labels:
            self._turns.free(*position, self._labels.pop(position))

    def without_expiry(self, runs: Iterator[DeliveredRun]) -> Iterator[DeliveredRun]:
        """Mark the workflows that have begun as replayed, which no worker lets expire."""
        if self._table is None or not (workflows := self._table.workflows):
            yield from runs
            return
        for run in runs:
            begun = [workflows.has_begun(key_at(run.log, at)) for at in range(run.first, run.end)]
            first = run.first
            for has_begun, alike in groupby(begun):
                end = first + len(list(alike))
                yield replace(run, first=first, end=end, replayed=run.replayed or has_begun)
                first = end
