"""Tracks how far the messages of a subscription's topic are known to its coordinator.

The coordinator does not read the topic. Consumers read ahead, and report which runs (ranges) of
offsets have messages. A delivered message is open until it is settled, or spilled while a long
retry delay is spent on disk.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from aegis_cluster.broker.subscriptions.commands import (
    OffsetRun,
)
from aegis_cluster.wire.growth import end_of

if TYPE_CHECKING:
    from aegis_cluster.broker.subscriptions.queues import ReadyQueue
    from aegis_cluster.broker.subscriptions.subscription import Subscription
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.descriptions import TopicInfo


class LogScan:
    """Adds reported messages to the queue of those that are ready for delivery."""

    def __init__(self, state: Subscription, ready: ReadyQueue) -> None:
        self._state = state
        self._ready = ready
        self._scanned: dict[LogId, int] = {}
        self._seen_end: dict[LogId, int] = {}

    def next_offset(self, log: LogId) -> int:
        """Return the next offset that consumers should report for a log."""
        return self._scanned.setdefault(log, self._state.of(log).position)

    def limit_of(self, log: LogId, topic: TopicInfo, fence: int) -> int | None:
        """Return the offset at which the reports of a log have to wait for those of other logs.

        An ordered queue takes one generation of a grown topic after the other, so that each key's
        messages wait in their order.

        fence: the newest one that the reporting consumer has seen in this log.
        """
        if not self._state.rules.ordered:
            return None
        if not topic.growth.knows_outcome(fence):
            return 0
        logs = (
            [partition.log_id for partition in topic.partitions] if topic.growth.boundaries else []
        )
        boundary = topic.growth.next_boundary(lambda number: self.next_offset(logs[number]))
        return None if boundary is None else end_of(boundary, logs.index(log))

    def skip_reports(self, log: LogId, end: int) -> None:
        """Note that all messages below an offset are settled or open, so that none is reported."""
        self._scanned[log] = max(self.next_offset(log), end)

    def reported(
        self,
        log: LogId,
        first: int,
        end: int,
        runs: Iterable[tuple[int, int]],
        keys: Sequence[int | None] | None,
    ) -> list[OffsetRun]:
        """Take in a report of all messages in the offsets [first, end) of a log.

        Returns the gaps between them, which have to be settled because there is nothing to handle.
        Open messages in the gaps are left out: they were deleted after their delivery, and the
        consumer that holds or gets them settles them. A report that does not continue the last one
        is ignored.
        """
        if first != self.next_offset(log):
            return []
        progress = self._state.of(log)
        # Nothing from `delivered_end` on was ever delivered or settled.
        fresh_from = self._seen_end.setdefault(log, progress.delivered_end)
        gaps: list[OffsetRun] = []
        position = first
        number = 0
        for start, stop in runs:
            if start > position:
                gaps.append(OffsetRun(log, position, start))
            run_keys = None if keys is None else keys[number : number + stop - start]
            if start >= fresh_from:
                self._ready.add(log, start, stop, run_keys)
            else:
                self._add_unseen(log, start, stop, run_keys)
            number += stop - start
            position = stop
        if position < end:
            gaps.append(OffsetRun(log, position, end))
        self._scanned[log] = end
        is_fresh = first >= fresh_from
        return gaps if is_fresh else _without(gaps, [o for o in progress.open if first <= o < end])

    def _add_unseen(
        self, log: LogId, start: int, stop: int, keys: Sequence[int | None] | None
    ) -> None:
        """Add the messages of a range that an earlier coordinator knew but never delivered."""
        progress = self._state.of(log)
        for index, offset in enumerate(range(start, stop)):
            is_delivered = offset in progress.open or offset in progress.spilled
            if not (is_delivered or progress.is_settled(offset)):
                key = None if keys is None else (keys[index],)
                self._ready.add(log, offset, offset + 1, key)


def runs_below(runs: Iterable[tuple[int, int]], end: int) -> list[tuple[int, int]]:
    return [(start, min(stop, end)) for start, stop in runs if start < end]


def _without(runs: Iterable[OffsetRun], offsets: Iterable[int]) -> list[OffsetRun]:
    """Return the parts of the runs that remain without these offsets."""
    ordered = sorted(offsets)
    left: list[OffsetRun] = []
    for log, first, end in runs:
        position = first
        for offset in ordered[bisect_left(ordered, first) : bisect_left(ordered, end)]:
            if offset > position:
                left.append(OffsetRun(log, position, offset))
            position = offset + 1
        if position < end:
            left.append(OffsetRun(log, position, end))
    return left
