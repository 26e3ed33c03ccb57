"""A coordinator's notes on what the workflows of a topic need next. The log does not have them."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Protocol

from aegis_cluster.basics.deadlines import Deadlines
from aegis_cluster.broker.subscriptions.workflows.table import Timer

if TYPE_CHECKING:
    from aegis_cluster.broker.subscriptions.workflows.table import Workflows


class LogTime(Protocol):
    """The part of a `LogClock` that timers need."""

    def now(self) -> int: ...

    def age(self, time_ms: int) -> int: ...


class TimerClock:
    """Measures timers by the ages of a log, so that no wrong time of day ends one early."""

    def __init__(self, time: LogTime) -> None:
        self._time = time
        self.skipped_ms = 0
        """The time that an application's test has skipped."""

    def now(self) -> int:
        return self._time.now()

    @property
    def workflow_ms(self) -> int:
        """The time that histories have, and workflows see."""
        return self.now() + self.skipped_ms

    def age_of(self, time_ms: int) -> int:
        return self._time.age(time_ms)

    def jumps_since(self, time_ms: int) -> int:
        """Return by how much the log's clock has jumped since, beyond the time that has passed."""
        return max(0, self.now() - time_ms - self.age_of(time_ms))

    def start(self, for_ms: int) -> Timer:
        return Timer(self.now(), for_ms + self.skipped_ms)

    def left_ms(self, timer: Timer) -> int:
        return max(0, timer.for_ms - self.skipped_ms - self.age_of(timer.since_ms))


class Agenda:
    """The keys of the workflows that need a look."""

    def __init__(self, workflows: Workflows, clock: TimerClock) -> None:
        self.clock = clock
        self._timers: Deadlines[str] = Deadlines()
        self.to_check: list[str] = list(workflows.encoded)
        """Workflows to compare with the queue, which needs no disk."""
        self.to_wake: list[str] = []
        """Held workflows that a new worker may fit."""
        self.to_review: dict[str, None] = {}
        """Workflows whose records have to be looked up."""
        self.is_reviewing = False
        self.review_alone: set[str] = set()
        """Workflows whose records did not fit a lookup with others."""
        self.unplaced: dict[str, None] = {}
        """Workflows whose messages have not reached the topic."""
        self.rest_of_round: list[str] = []
        """Workflows that the next sweeps check."""
        self.sending: set[int] = set()
        """The topics, by their first logs, to which notes are on their way."""
        self.holders: dict[int, str] = {}
        """The queues that are known to have the task tables of these topics."""

    @property
    def _now_ms(self) -> int:
        return self.clock.workflow_ms

    def schedule(self, key: str, timer: Timer | None) -> None:
        if timer is None:
            self._timers.cancel(key)
        else:
            self._timers.schedule(key, self._now_ms + self.clock.left_ms(timer))

    def take_due(self, count: int) -> list[str]:
        return self._timers.pop_due(self._now_ms, count)

    @property
    def has_due(self) -> bool:
        return self._timers_in_ms == 0

    @property
    def due_in_ms(self) -> float:
        return 0 if self.to_check or self.to_review or self.is_reviewing else self._timers_in_ms

    @property
    def _timers_in_ms(self) -> float:
        first_ms = 0 if self.to_wake else self._timers.first
        return math.inf if first_ms is None else max(0, first_ms - self._now_ms)
