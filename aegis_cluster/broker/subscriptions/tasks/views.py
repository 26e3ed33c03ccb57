"""Says what state a task has, from its facts and from its queue."""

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
    from aegis_cluster.broker.subscriptions.tasks.ledger import Ledger
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.messages.tasks import Fact


def view_of(key: str, facts: tuple[Fact, ...], ledger: Ledger, queue: Queue | None) -> TaskView:
    """Return the state of one task.

    facts: all that are not forgotten. Whether a position has a task at all is not known here.
    """
    view = TaskView(key, WAITING, facts)
    outcome = view.fact(OUTCOME)
    position = position_in(key)
    if position is None:
        view.state = PLACED if view.fact(PLACE) else WAITING if facts else UNKNOWN
    elif ledger.is_cancelled(*position):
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
            view.attempts = max((fact.attempt for fact in view.facts), default=0)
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
