"""Lets a new queue go on with a topic's tasks where the last one has stopped.

A new queue *succeeds* the one that has run them if that was deleted, or if it has no consumers and
their workers have the same handler. The task table (the states of the topic's tasks) then moves to
it, with the offsets that the old queue has finished or parked. The successor settles these before
it delivers anything.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.subscriptions.commands import (
    InheritedFailure,
    InheritFromQueue,
    OffsetRun,
)
from aegis_cluster.ids import LogId
from aegis_cluster.limits import SUBSCRIPTION_REASON_CHARS_MAX

if TYPE_CHECKING:
    from aegis_cluster.broker.subscriptions.commands import Key
    from aegis_cluster.broker.subscriptions.ranges import Ranges
    from aegis_cluster.broker.subscriptions.subscription import Subscription
    from aegis_cluster.wire.messages.subscriptions import FailedBefore, Range

PAGE_RUNS: Final = 10_000
PAGE_PARKED: Final = 500
NO_HANDLER: Final = "-"
"""Stands for an unknown handler, since release 0.7 keeps finished offsets only beside a handler."""


def commands_for(
    key: Key,
    handler: str,
    queue: str,
    finished: Sequence[OffsetRun] = (),
    parked: Sequence[InheritedFailure] = (),
) -> Iterator[InheritFromQueue]:
    """Yield the commands that replace what a task table knows for a successor."""
    handler = handler or NO_HANDLER
    for start in range(0, max(1, len(finished)), PAGE_RUNS):
        yield InheritFromQueue(
            key, handler, queue, tuple(finished[start : start + PAGE_RUNS]), start > 0
        )
    for page in in_pages(parked):
        yield InheritFromQueue(key, handler, queue, (), True, page)


def in_pages(parked: Sequence[InheritedFailure]) -> Iterator[tuple[InheritedFailure, ...]]:
    for start in range(0, len(parked), PAGE_PARKED):
        yield tuple(parked[start : start + PAGE_PARKED])


def parked_in(queue: Subscription) -> list[InheritedFailure]:
    return [
        InheritedFailure(log, offset, parked.count, parked.reason, parked.key)
        for log, offset, parked in queue.parked_after(LogId(0), -1)
    ]


def runs_in(offsets: dict[LogId, Ranges]) -> list[OffsetRun]:
    return [OffsetRun(log, *span) for log, spans in sorted(offsets.items()) for span in spans]


def news_for(
    queue: Subscription, finished: Sequence[Range], parked: Sequence[FailedBefore]
) -> tuple[list[OffsetRun], list[InheritedFailure]]:
    """Return what a queue of plain messages has yet to settle and park, of the work that was done
    under its other names."""
    settled = {log: progress.ahead.copy() for log, progress in queue.progress.items()}
    for log, progress in queue.progress.items():  # this includes what was replayed since
        settled[log].add(0, progress.position)
    failures = {
        (it.log, it.offset): InheritedFailure(
            it.log, it.offset, it.deliveries, it.reason[:SUBSCRIPTION_REASON_CHARS_MAX], None
        )
        for it in parked
        if it.log in settled and it.offset not in settled[it.log]
    }
    spans = [*map(tuple, finished), *((log, offset, offset + 1) for log, offset in failures)]
    done = [
        OffsetRun(log, *gap)
        for log, first, end in spans
        if log in settled and first < end
        for gap in settled[log].gaps(first, end)
    ]
    return done, list(failures.values())
