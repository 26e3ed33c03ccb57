"""Computes the offsets that retention and compaction must keep (holds) for queues.

Nothing is stored for a hold: it follows from the queue's progress. So it ends with the queue, and
is the same after a failover or a restore. Tasks that no queue has met yet are held by their table.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice
from typing import TYPE_CHECKING, Final

from aegis_cluster.wire.messages.subscription_admin import AgedLog, RetentionHolds
from aegis_cluster.wire.messages.subscriptions import StartOffset

if TYPE_CHECKING:
    from aegis_cluster.broker.subscriptions.commands import Key
    from aegis_cluster.broker.subscriptions.subscription import Subscription
    from aegis_cluster.broker.subscriptions.tasks.table import TaskTable
    from aegis_cluster.ids import LogId

FULL_MS: Final = 3_000
"""The leader of a full log asks about it every second."""


class FullLogs:
    """The logs that refuse new messages. Delayed messages and tasks with a name do not go there
    directly, so their coordinators have to refuse them."""

    def __init__(self) -> None:
        self._until_ms: dict[LogId, int] = {}

    def note(self, logs: Iterable[AgedLog], now_ms: int) -> None:
        until = self._until_ms | {aged.log: now_ms + FULL_MS * aged.is_full for aged in logs}
        self._until_ms = {log: ms for log, ms in until.items() if ms > now_ms}

    def has_any(self, logs: Container[LogId], now_ms: int) -> bool:
        return any(log in logs and ms > now_ms for log, ms in self._until_ms.items())


def holds_of(
    queues: Iterable[Subscription],
    tables: Mapping[Key, TaskTable],
    logs: Sequence[AgedLog],
) -> RetentionHolds:
    """Return the lowest offset that any of the queues or tables needs in each log."""
    by_topic: defaultdict[str, list[AgedLog]] = defaultdict(list)
    for aged in logs:
        by_topic[aged.topic].append(aged)
    needed: list[tuple[LogId, int]] = []
    backlogs: list[tuple[LogId, int]] = []
    keys = set()
    for queue in queues:
        keys.add(queue.key)
        for log, offset in _needed_by(queue, by_topic):
            needed.append((log, offset))
            backlogs.append((log, _backlog_from(queue, tables.get(queue.key), log, offset)))
    for key, table in tables.items():
        if key not in keys and table.awaits_queue:
            held = [(aged.log, table.lowest_needed(aged.log)) for aged in by_topic[table.topic]]
            needed += held
            backlogs += held
    return RetentionHolds(_lowest(needed), _lowest(needed), _lowest(backlogs))


def _lowest(offsets: Iterable[tuple[LogId, int]]) -> tuple[StartOffset, ...]:
    lowest: dict[LogId, int] = {}
    for log, offset in offsets:
        lowest[log] = min(offset, lowest.get(log, offset))
    return tuple(StartOffset(log, offset) for log, offset in lowest.items())


def _backlog_from(queue: Subscription, table: TaskTable | None, log: LogId, needed: int) -> int:
    """Return the lowest offset of unfinished work, leaving out workflows that have begun."""
    if table is None or log not in queue.progress or not table.workflows.needed.get(log):
        return needed
    progress = queue.progress[log]
    spans = chain(((at, at + 1) for at in progress.open), progress.spilled)
    others = (first for span in spans for first, _ in table.workflows.needed[log].gaps(*span))
    parked = (offset for offset, _ in islice(progress.parked.after(-1), 1))
    return min(chain([progress.first_undelivered()], others, parked))


def _needed_by(
    queue: Subscription, by_topic: defaultdict[str, list[AgedLog]]
) -> Iterator[tuple[LogId, int]]:
    for aged in by_topic[queue.key.topic]:
        progress = queue.progress.get(aged.log)
        yield aged.log, 0 if progress is None else progress.lowest_needed
    for aged in (aged for topic in queue.dead_letter_topics for aged in by_topic[topic]):
        replayed = queue.taken_back.get(aged.log)
        yield aged.log, aged.start if replayed is None else replayed.next_missing(aged.start)
