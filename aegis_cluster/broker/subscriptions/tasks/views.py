"""Says what state a task has, from its rows and from its queue."""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster.wire.messages.tasks import (
    EXPIRED,
    FAILED,
    OUTCOME,
    PLACE,
    PLACED,
    RETRYING,
    RUNNING,
    UNKNOWN,
    WAITING,
    TaskView,
    position_in,
)

if TYPE_CHECKING:
    from aegis_cluster.broker.subscriptions.tasks.hosts import Queue
    from aegis_cluster.broker.subscriptions.tasks.table import TaskTable
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.messages.tasks import TaskRow


def view_of(key: str, rows: tuple[TaskRow, ...], table: TaskTable, queue: Queue | None) -> TaskView:
    """Return the state of one task.

    rows: all that are not forgotten. Whether a position has a task at all is not known here.
    """
    view = TaskView(key, WAITING, rows)
    outcome = view.row(OUTCOME)
    position = position_in(key)
    if position is None:
        view.state = PLACED if view.row(PLACE) else WAITING if rows else UNKNOWN
    elif table.is_cancelled(*position):
        view.state = EXPIRED
    elif queue is not None and position[0] in queue.state.progress:
        _look_into(queue, *position, view)
        if view.state not in (FAILED, EXPIRED):  # after a replay or a reset, it runs again
            return view
    if outcome is not None:
        view.state = outcome.state
        view.attempts = outcome.attempt
    return view


def _look_into(queue: Queue, log: LogId, offset: int, view: TaskView) -> None:
    """Set the state that a task has if no outcome is known."""
    progress = queue.state.of(log)
    dispatcher = queue.dispatcher
    if offset not in progress.open:
        if offset in progress.parked:
            view.state = FAILED
            view.attempts = progress.parked[offset].count
        elif offset in progress.shelved:
            view.state = RETRYING
            view.attempts = max((row.attempt for row in view.rows), default=0)
        elif progress.is_settled(offset):
            view.state = EXPIRED
        return
    lock = dispatcher.lock_of(log, offset)
    is_ahead = lock is not None and lock.unseen
    view.attempts = progress.deliveries(offset) - is_ahead
    if dispatcher.needs_letter(log, offset) or (lock is not None and lock.dead_letter):
        view.state = FAILED
    elif lock is not None and not is_ahead:
        view.state = RUNNING
        view.worker, view.started_ms = queue.attempt_under(lock)
    elif progress.open[offset].tries > is_ahead:
        view.state = RETRYING
