"""Takes waiting workflows out of their queue, and puts them back.

A suspended workflow is a spilled message that the queue tracks: it is neither open nor settled. Its
counts and its timer are in the task table, so that a signal can bring it back early.

The rule it protects: a workflow is suspended only if its worker has seen all its news. So whatever
arrives either prevents the suspension, or finds it and ends it.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.backoff import Backoff
from aegis_cluster.broker.subscriptions.commands import (
    TRACKED,
    ReopenSpilled,
    Spill,
    SpilledMessage,
)
from aegis_cluster.broker.subscriptions.workflows.table import Suspension
from aegis_cluster.wire.messages.tasks import read_part
from aegis_cluster.wire.messages.workflows import SUSPEND

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from aegis_cluster.broker.subscriptions.subscription import Subscription
    from aegis_cluster.broker.subscriptions.tasks.effects import Effects
    from aegis_cluster.broker.subscriptions.workflows.agenda import TimerClock
    from aegis_cluster.broker.subscriptions.workflows.table import Workflow, Workflows
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.messages.subscriptions import SettleRange
    from aegis_cluster.wire.messages.tasks import Position
    from aegis_cluster.wire.messages.workflows import Suspend

HOLDS: Final = Backoff(0.5, 86_400, jitter=0)
"""The pauses of a held run begin short, since a worker with other code may run already."""


def requested(
    workflows: Workflows, marks: Iterable[SettleRange], results: Mapping[Position, bytes]
) -> dict[Position, Suspend]:
    """Return the released tasks that may be suspended. Raises `PeerViolation`."""
    released = (
        (mark.log, offset)
        for mark in marks
        if mark.kind == "release"
        for offset in range(mark.first, mark.end)
    )
    asked = {at: read_part(SUSPEND, results[at]) for at in released if at in results}
    return {at: request for at, request in asked.items() if _is_current(workflows.at(at), request)}


def _is_current(workflow: Workflow | None, request: Suspend) -> bool:
    return workflow is not None and workflow.news == request.news


def suspend(
    workflows: Workflows,
    state: Subscription,
    requests: Mapping[Position, Suspend],
    clock: TimerClock,
    effects: Effects,
) -> list[Spill]:
    """Return the commands that have to follow the release of these tasks, in the same frame."""
    offsets: defaultdict[LogId, list[int]] = defaultdict(list)
    for (log, offset), request in sorted(requests.items()):
        workflow = workflows.at((log, offset))
        assert workflow is not None
        count, _, _, label = state.of(log).open[offset]
        workflow.uncounted = count  # it has come this far, so earlier failures no longer count
        workflow.end_suspension(state.key.name)
        workflow.suspension = Suspension(count, count, label, request.awaited, state.key.name)
        wake_in_ms = request.wake_in_ms
        if request.awaited.held:
            wake_in_ms = round(HOLDS.pause_s(workflow.holds) * 1000)
        workflow.timer = None if wake_in_ms is None else clock.start(wake_in_ms)
        workflow.holds = workflow.holds + 1 if request.awaited.held else 0
        workflow.must_cancel |= request.is_cancelled
        workflow.writer = 0
        effects.workflows[workflow.key] = workflow
        offsets[log].append(offset)
    return [Spill(state.key, log, tuple(of_log), True) for log, of_log in offsets.items()]


def is_suspended(state: Subscription | None, workflow: Workflow) -> bool:
    """Whether the queue still has a workflow as it was suspended, which a reset changes."""
    if state is None or workflow.suspension is None:
        return False
    return workflow.suspension.queue == state.key.name and _is_spilled(state, workflow)


def is_left_behind(state: Subscription | None, workflow: Workflow) -> bool:
    """Whether the queue had suspended a workflow that went on under another name of the queue."""
    return state is not None and any(each.queue == state.key.name for each in workflow.left_behind)


def _is_spilled(state: Subscription, workflow: Workflow) -> bool:
    if workflow.position is None:
        return False
    log, offset = workflow.position
    return log in state.progress and offset in state.progress[log].spilled


def resume(
    state: Subscription | None, due: Iterable[Workflow], effects: Effects
) -> list[ReopenSpilled]:
    """End the suspensions of these workflows, and return the commands for their queue."""
    returning: defaultdict[LogId, list[SpilledMessage]] = defaultdict(list)
    for workflow in due:
        left = None if state is None else workflow.suspension_in(state.key.name)
        if state is not None and left and workflow.position and _is_spilled(state, workflow):
            log, offset = workflow.position
            message = SpilledMessage(offset, left.count, left.not_counted, left.label, False)
            returning[log].append(message)
        if workflow.suspension is not None:
            workflow.timer = None
        workflow.end_suspension(None if state is None else state.key.name)
        effects.workflows[workflow.key] = workflow
    if state is None:
        return []
    return [
        ReopenSpilled(state.key, log, state.of(log).spill_set.name + TRACKED, tuple(messages))
        for log, messages in returning.items()
    ]
