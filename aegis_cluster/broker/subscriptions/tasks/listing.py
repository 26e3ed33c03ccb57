"""Finds the offsets at which tasks in a state can be, as far as their coordinator knows.

Outcomes that have been flushed are indexed in the internal topic `__later+`. Clients check each
candidate, so there may be too many, but none may be missing."""

from __future__ import annotations

from collections.abc import Iterator
from heapq import nlargest
from typing import TYPE_CHECKING

from aegis_cluster.wire.messages.tasks import UNFINISHED, Candidates, State, position_in
from aegis_cluster.wire.task_records import Slot

if TYPE_CHECKING:
    from aegis_cluster.broker.subscriptions.tasks.deliveries import Deliveries
    from aegis_cluster.broker.subscriptions.tasks.table import TaskTable
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.messages.tasks import ListTasks

    Span = tuple[int, int]


def candidates(table: TaskTable, queue: Deliveries | None, request: ListTasks) -> Candidates:
    """Return the highest candidates below the request's offset."""
    log = request.of_log
    state = request.state
    spans = [*_in_table(table, log, state), *_in_queue(queue, log, state, request.below)]
    clipped = ((min(end, request.below), first) for first, end in spans if first < request.below)
    highest = nlargest(request.count + 1, clipped)
    floor = highest.pop()[0] if len(highest) > request.count else 0
    # Spans that end together must not stop the paging.
    floor = min(floor, max(0, request.below - 1))
    return Candidates(spans=tuple((first, end) for end, first in highest), floor=floor)


def _in_table(table: TaskTable, log: LogId, state: str) -> Iterator[Span]:
    for row in table.all_rows():
        if row.slot == Slot.OUTCOME and row.state == state:
            position = position_in(row.key)
            if position is not None and position[0] == log:
                yield position[1], position[1] + 1
    if state == State.CANCELLED and table.purges:
        purged = [run for purge in table.purges for run in purge.spans if run.log == log]
        for first, end in table.cancelled.get(log, ()):
            if any(run.first < end and first < run.end for run in purged):
                yield first, end


def _in_queue(queue: Deliveries | None, log: LogId, state: str, below: int) -> Iterator[Span]:
    progress = None if queue is None else queue.state.progress.get(log)
    is_waiting = state in (State.WAITING, UNFINISHED)
    if queue is None or progress is None:
        if is_waiting:
            yield 0, below
        return
    if is_waiting:
        yield from progress.ahead.gaps(progress.position, below)
    elif state == State.FAILED:
        yield from ((offset, offset + 1) for offset in progress.parked)
    elif state not in (State.RUNNING, State.RETRYING):
        return
    if is_waiting or state == State.RETRYING:  # suspended workflows are waiting
        yield from progress.spilled
    for offset in progress.open:
        if offset < below and state in (UNFINISHED, queue.status_of((log, offset)).state):
            yield offset, offset + 1
