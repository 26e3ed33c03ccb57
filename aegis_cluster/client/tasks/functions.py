"""Counts a topic's tasks by function and state, and measures how long they have run."""

from __future__ import annotations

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
PER_STATE: Final = 1_000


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


class FunctionSummaries(NamedTuple):
    """incomplete: the states that have more tasks than were counted."""

    functions: list[FunctionSummary]
    incomplete: list[str]


async def summarize(session: Session, topic: str, per_state: int = PER_STATE) -> FunctionSummaries:
    """Summarize the first tasks in the list of each state. Raises what `list_tasks` does."""
    statuses: dict[str, TaskStatus] = {}
    incomplete = []
    for state in COUNTED_STATES:
        found = await list_tasks(session, topic, state, per_state + 1, None, session.deadline(None))
        statuses |= {status.id: status for status in found[:per_state]}
        if len(found) > per_state:
            incomplete.append(state)
    by_function: defaultdict[str | None, list[TaskStatus]] = defaultdict(list)
    for status in statuses.values():
        by_function[status.function].append(status)
    names = sorted(by_function, key=lambda name: name or "")
    return FunctionSummaries([_summary(name, by_function[name]) for name in names], incomplete)


def _summary(function: str | None, statuses: list[TaskStatus]) -> FunctionSummary:
    counts: Counter[str] = Counter(status.state for status in statuses)
    times = [
        attempt.seconds
        for status in statuses
        for attempt in status.history
        if attempt.seconds is not None
    ]
    return FunctionSummary(
        function,
        {state: counts[state] for state in COUNTED_STATES},
        round(median(times), 3) if times else None,
        max(times, default=None),
    )
