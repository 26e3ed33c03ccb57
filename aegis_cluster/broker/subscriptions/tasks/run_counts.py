"""Counts the attempts at a queue's tasks, and their run times, by function.

The counts are only in memory, so they begin again with each coordinator.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import TYPE_CHECKING

from msgspec.structs import replace

from aegis_cluster.limits import TASK_FUNCTIONS_COUNTED_MAX
from aegis_cluster.wire.messages.subscription_admin import RUN_TIME_BOUNDS_MS, FunctionRuns
from aegis_cluster.wire.messages.tasks import State, key_at
from aegis_cluster.wire.task_records import Attempt, Outcome

if TYPE_CHECKING:
    from collections.abc import Iterable

    from aegis_cluster.wire.messages.subscriptions import SettleRange
    from aegis_cluster.wire.task_records import TaskRecord


class RunCounts:
    def __init__(self) -> None:
        self._by_function: dict[str, FunctionRuns] = {}

    def counted(self) -> tuple[FunctionRuns, ...]:
        return tuple(replace(runs, buckets=runs.buckets[:]) for runs in self._by_function.values())

    def count(self, marks: Iterable[SettleRange], records: Iterable[TaskRecord]) -> None:
        """Count the records that a worker's request has caused."""
        functions = {
            key_at(mark.log, offset): mark.function
            for mark in marks
            if mark.function
            for offset in range(mark.first, mark.end)
        }
        for record in records if functions else ():
            if isinstance(record, Attempt | Outcome) and record.key in functions:
                self._add(self._runs_of(functions[record.key]), record)

    def _runs_of(self, function: str) -> FunctionRuns:
        known = self._by_function
        if function not in known and len(known) >= TASK_FUNCTIONS_COUNTED_MAX:
            function = ""
        if function not in known:
            known[function] = FunctionRuns(function, [0] * (len(RUN_TIME_BOUNDS_MS) + 1))
        return known[function]

    def _add(self, runs: FunctionRuns, record: Attempt | Outcome) -> None:
        if isinstance(record, Attempt):
            runs.retried += 1
        elif record.state is State.FAILED:
            runs.failed += 1
        else:
            runs.succeeded += 1
        if record.started_ms:  # a failover hides the start
            took_ms = max(0, record.time_ms - record.started_ms)
            runs.total_ms += took_ms
            runs.buckets[bisect_left(RUN_TIME_BOUNDS_MS, took_ms)] += 1
