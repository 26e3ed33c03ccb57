"""Counts a topic's tasks by function and state, and measures how long they have run."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from dataclasses import dataclass
from statistics import median
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.client.tasks.listing import STATES, list_tasks

if TYPE_CHECKING:
    from aegis_cluster.client.session import Session
    from aegis_cluster.client.tasks.status import TaskStatus

COUNTED_STATES: Final = tuple(state for state in STATES if state != "expired")
"""Expired tasks have no index, and most of them have only outlived their results."""
PAGE: Final = 1_000


@dataclass(frozen=True, slots=True)
class FunctionSummary:
    """The tasks of one function.

    function: None for the tasks that name none.
    counts: by state.
    median_seconds, max_seconds: of the attempts that have ended; None if there is none.
    """

    function: str | None
    counts: dict[str, int]
    median_seconds: float | None
    max_seconds: float | None


class Place(NamedTuple):
    """Where a count goes on: in the list of this state, behind this task."""

    state: str = COUNTED_STATES[0]
    before: str | None = None


class FunctionSummaries(NamedTuple):
    """incomplete: the states that have more tasks than were counted.
    rest: where the time was up; None if it was not.
    """

    functions: list[FunctionSummary]
    incomplete: list[str]
    rest: Place | None = None


class _Counted(NamedTuple):
    function: str | None
    state: str
    seconds: tuple[float, ...]


async def summarize(
    session: Session,
    topic: str,
    per_state: int | None = None,
    *,
    start: Place | None = None,
    seconds: float = math.inf,
) -> FunctionSummaries:
    """Summarize the tasks of a topic. Raises what `list_tasks` does.

    per_state: count only so many of each state.
    seconds: stop after about this time.
    """
    counted: dict[str, _Counted] = {}  # a task that changes its state meanwhile counts once
    incomplete = []
    until = session.cluster.now() + seconds
    first, before = start or Place()
    states = COUNTED_STATES[COUNTED_STATES.index(first) :]
    for number, state in enumerate(states):
        left = per_state or math.inf
        while True:
            limit = int(min(PAGE, left + 1))
            found = await list_tasks(session, topic, state, limit, before, session.deadline(None))
            counted |= {status.id: _counted(status) for status in found[: int(min(limit, left))]}
            if (left := left - len(found)) < 0:
                incomplete.append(state)
            if left < 0 or len(found) < limit:
                break
            before = found[-1].id
            if session.cluster.now() >= until:
                incomplete += states[number:]
                return FunctionSummaries(_summaries(counted), incomplete, Place(state, before))
        before = None
    return FunctionSummaries(_summaries(counted), incomplete)


def _counted(status: TaskStatus) -> _Counted:
    times = (attempt.seconds for attempt in status.history)
    return _Counted(status.function, status.state, tuple(t for t in times if t is not None))


def _summaries(counted: dict[str, _Counted]) -> list[FunctionSummary]:
    by_function: defaultdict[str | None, list[_Counted]] = defaultdict(list)
    for task in counted.values():
        by_function[task.function].append(task)
    names = sorted(by_function, key=lambda name: name or "")
    return [_summary(name, by_function[name]) for name in names]


def _summary(function: str | None, tasks: list[_Counted]) -> FunctionSummary:
    counts = Counter(task.state for task in tasks)
    times = [seconds for task in tasks for seconds in task.seconds]
    return FunctionSummary(
        function,
        {state: counts[state] for state in COUNTED_STATES},
        round(median(times), 3) if times else None,
        max(times, default=None),
    )
