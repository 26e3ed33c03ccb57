"""Computes the offsets that retention must keep (holds) for `keep_unfinished` and for workflows.

Nothing is stored for a hold: it follows from the queue's progress. So it ends with the queue or
the option, and is the same after a failover or a restore. `broker.maintenance.holds` asks about
each `AgedLog`, a partition with expired records.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from aegis_cluster.wire.messages.subscription_admin import AgedLog, RetentionHolds
from aegis_cluster.wire.messages.subscriptions import StartOffset

if TYPE_CHECKING:
    from aegis_cluster.broker.subscriptions.commands import Key
    from aegis_cluster.broker.subscriptions.subscription import Subscription
    from aegis_cluster.broker.subscriptions.tasks.table import TaskTable
    from aegis_cluster.ids import LogId


def holds_of(
    queues: Iterable[Subscription], logs: Sequence[AgedLog], tables: Mapping[Key, TaskTable]
) -> RetentionHolds:
    """Return the lowest offset that any of the queues needs in each log."""
    by_topic: defaultdict[str, list[AgedLog]] = defaultdict(list)
    for aged in logs:
        by_topic[aged.topic].append(aged)
    unfinished: list[tuple[LogId, int]] = []
    workflows: list[tuple[LogId, int]] = []
    for queue in queues:
        if queue.rules.keep_unfinished:
            unfinished += _needed_by(queue, by_topic)
        if (table := tables.get(queue.key)) is not None:
            firsts = ((log, offsets.first) for log, offsets in table.workflows.needed.items())
            asked = {aged.log for aged in by_topic[queue.key.topic]}
            workflows += [(log, at) for log, at in firsts if at is not None and log in asked]
    return RetentionHolds(lowest=_lowest(unfinished + workflows), workflows=_lowest(workflows))


def _lowest(needed: Iterable[tuple[LogId, int]]) -> tuple[StartOffset, ...]:
    lowest: dict[LogId, int] = {}
    for log, offset in needed:
        lowest[log] = min(offset, lowest.get(log, offset))
    return tuple(StartOffset(log, offset) for log, offset in lowest.items())


def _needed_by(
    queue: Subscription, by_topic: defaultdict[str, list[AgedLog]]
) -> Iterator[tuple[LogId, int]]:
    for aged in by_topic[queue.key.topic]:
        progress = queue.progress.get(aged.log)
        yield aged.log, 0 if progress is None else progress.lowest_needed
    for aged in (aged for topic in queue.dead_letter_topics for aged in by_topic[topic]):
        replayed = queue.taken_back.get(aged.log)
        yield aged.log, aged.start if replayed is None else replayed.next_missing(aged.start)
