"""Finds which of a workflow's waiting calls ends first, by the times that the cluster has stored.

The rule it protects: the order does not depend on when a worker looks.
"""

from __future__ import annotations

import math
from heapq import heapify, heappop, heappush, heapreplace
from typing import TYPE_CHECKING

from aegis_cluster.errors import CorruptRecord
from aegis_cluster.wire.messages.tasks import State
from aegis_cluster.wire.messages.workflows import (
    ANY_SIGNAL,
    SIGNALS_AWAITED_MAX,
    Awaited,
    EntryKind,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

    from aegis_cluster.client.workflows.calls import Call
    from aegis_cluster.client.workflows.history import Event, History
    from aegis_cluster.wire.messages.workflows import Address


class Agenda:
    """The calls that wait for a time, a signal or children."""

    def __init__(self, history: History) -> None:
        self._history = history
        self._heap: list[tuple[float, int, Call]] = []
        """A call may be due later than it says, since another one has taken its signal."""
        self._count = 0
        self.unfit: dict[str, str] = {}
        """The names of signals whose values a wait has passed over, with the reasons."""

    def __iter__(self) -> Iterator[Call]:
        return (call for _, _, call in self._heap if not call.is_over)

    def add(self, call: Call) -> None:
        self._count += 1
        heappush(self._heap, (self._due_ms(call), self._count, call))

    def sort_again(self) -> None:
        """Take new signals and reports into account."""
        self._heap = [(self._due_ms(c), count, c) for _, count, c in self._heap if not c.is_over]
        heapify(self._heap)

    def first(self) -> tuple[float, Call | None]:
        """Return the call that ends first, and when."""
        while self._heap:
            noted_ms, count, call = self._heap[0]
            if call.is_over:
                heappop(self._heap)
            elif (due_ms := self._due_ms(call)) != noted_ms:
                heapreplace(self._heap, (due_ms, count, call))
            else:
                return due_ms, call
        return math.inf, None

    def remove_first(self) -> None:
        heappop(self._heap)

    def _due_ms(self, call: Call) -> float:
        if call.kind is EntryKind.JOIN:
            if (failed := self.failed_child(call)) is not None:
                return failed.time_ms
            if self.missing_children(call):
                return math.inf
            return max((self._history.reports[c].time_ms for c in call.children), default=0)
        signal = self.signal_for(call) if call.kind is EntryKind.WAIT else None
        return call.ends_ms if signal is None else signal.time_ms

    def signal_for(self, wait: Call) -> Event | None:
        """Return the oldest signal that has come in time, and has a value that fits."""
        for signal in self._history.signals[wait.name].values():
            if signal.time_ms > wait.ends_ms:
                break
            try:
                wait.decode(signal.entry.value)
            except CorruptRecord as error:
                self.unfit[wait.name] = str(error)
            else:
                return signal
        return None

    def failed_child(self, join: Call) -> Event | None:
        """Return the first report of a child that has ended without a result."""
        reports = filter(None, map(self._history.reports.get, join.children))
        failed = (r for r in reports if r.entry.name not in (State.WAITING, State.SUCCEEDED))
        return min(failed, key=lambda report: report.time_ms, default=None)

    def missing_children(self, join: Call) -> list[Address]:
        reports = self._history.reports
        return [
            child
            for child in dict.fromkeys(join.children)
            if child not in reports or reports[child].entry.name != State.SUCCEEDED
        ]

    def awaited(self, own_log: int) -> Awaited:
        """Return what ends any of the waits."""
        calls = sorted(self, key=lambda call: call.ends_ms)
        signals = sorted({call.name for call in calls if call.kind is EntryKind.WAIT})
        joins = [self.missing_children(call) for call in calls if call.kind is EntryKind.JOIN]
        logs = {child.log for missing in joins for child in missing} - {own_log}
        return Awaited(
            sleep=next((call.name for call in calls if call.kind is EntryKind.SLEEP), ""),
            signals=tuple(signals) if len(signals) <= SIGNALS_AWAITED_MAX else (ANY_SIGNAL,),
            children=min(map(len, joins), default=0),
            logs=tuple(sorted(logs)),
            step=next((call.name for call in calls if call.kind is EntryKind.STEP), ""),
        )
