"""Computes the offsets that retention and compaction must keep (holds) for queues.

Nothing is stored for a hold: it follows from the queue's progress. So it ends with the queue, and
is the same after a failover or a restore. Tasks that no queue has met yet are held by their table.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Final

from aegis_cluster.wire.messages.subscription_admin import AgedLog, RetentionHolds
from aegis_cluster.wire.messages.subscriptions import StartOffset

if TYPE_CHECKING:
    from aegis_cluster.broker.subscriptions.subscription import Subscription
    from aegis_cluster.broker.subscriptions.tasks.table import TaskTable
    from aegis_cluster.ids import LogId

FULL_MS: Final = 3_000
"""The leader of a full log asks about it every second."""


class FullLogs:
    """The logs that refuse new messages. Tasks with a name do not go there directly, so their
    coordinator has to refuse them."""

    def __init__(self) -> None:
        self._until_ms: dict[LogId, int] = {}

    def note(self, logs: Iterable[AgedLog], now_ms: int) -> None:
        until = self._until_ms | {aged.log: now_ms + FULL_MS * aged.is_full for aged in logs}
        self._until_ms = {log: ms for log, ms in until.items() if ms > now_ms}

    def has_any(self, logs: Container[LogId], now_ms: int) -> bool:
        return any(log in logs and ms > now_ms for log, ms in self._until_ms.items())


def holds_of(
    queues: Iterable[Subscription], tables: Iterable[TaskTable], logs: Sequence[AgedLog]
) -> RetentionHolds:
    """Return the lowest offset that any of the queues or tables needs in each log."""
    by_topic: defaultdict[str, list[AgedLog]] = defaultdict(list)
    for aged in logs:
        by_topic[aged.topic].append(aged)
    needed: list[tuple[LogId, int]] = []
    keys = set()
    for queue in queues:
        keys.add(queue.key)
        if queue.keeps_unfinished:
            needed += _needed_by(queue, by_topic)
    for table in tables:
        if table.ownership.key not in keys and table.awaits_queue:
            needed += [(aged.log, table.lowest_needed(aged.log)) for aged in by_topic[table.topic]]
    lowest: dict[LogId, int] = {}
    for log, offset in needed:
        lowest[log] = min(offset, lowest.get(log, offset))
    holds = tuple(StartOffset(log, offset) for log, offset in lowest.items())
    return RetentionHolds(holds, holds)


def _needed_by(
    queue: Subscription, by_topic: defaultdict[str, list[AgedLog]]
) -> Iterator[tuple[LogId, int]]:
    for aged in by_topic[queue.key.topic]:
        progress = queue.progress.get(aged.log)
        yield aged.log, 0 if progress is None else progress.lowest_needed
    for aged in (aged for topic in queue.dead_letter_topics for aged in by_topic[topic]):
        replayed = queue.taken_back.get(aged.log)
        yield aged.log, aged.start if replayed is None else replayed.next_missing(aged.start)
