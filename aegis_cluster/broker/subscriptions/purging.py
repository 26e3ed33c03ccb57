"""Decides which messages a purge removes from a subscription."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from aegis_cluster.broker.subscriptions.commands import OffsetRun
from aegis_cluster.broker.subscriptions.ranges import Ranges
from aegis_cluster.wire.task_header import is_task

if TYPE_CHECKING:
    from aegis_cluster.broker.subscriptions.dispatcher import Dispatcher
    from aegis_cluster.broker.subscriptions.subscription import Subscription
    from aegis_cluster.ids import LogId


def waiting_runs(
    state: Subscription, dispatcher: Dispatcher, ends: Mapping[LogId, int]
) -> list[OffsetRun]:
    """Return the runs (ranges) of offsets below these ends that are unsettled, except for the
    messages that a consumer has and those that wait for their dead letters."""
    runs = []
    for log, end in sorted(ends.items()):
        progress = state.of(log)
        # Offsets below `position` or in `ahead` are settled. `open` ones were delivered, and
        # `spilled` ones wait on disk for a retry.
        kept = progress.ahead.copy()
        waiting = Ranges()
        for offset in sorted(progress.open):
            if dispatcher.locks.get(log, offset) or dispatcher.needs_dead_letter(log, offset):
                kept.add(offset, offset + 1)
            elif offset < end:
                waiting.add(offset, offset + 1)
        for first, stop in (*progress.spilled, *kept.gaps(progress.position, end)):
            waiting.add(first, stop)
        runs += [OffsetRun(log, first, stop) for first, stop in waiting]
    return runs


def count_waiting(
    runs: Iterable[OffsetRun], starts: Mapping[LogId, int], cancelled: Mapping[LogId, Ranges]
) -> int:
    """Count the offsets of these runs that were neither removed by retention nor cancelled."""
    count = 0
    for log, first, end in runs:
        start = max(first, starts.get(log, 0))
        if start < end:
            count += end - start - cancelled.get(log, Ranges()).count_in(start, end)
    return count


def prefetched_tasks(
    state: Subscription, dispatcher: Dispatcher, ends: Mapping[LogId, int]
) -> list[tuple[LogId, int]]:
    """Return the tasks below these ends that workers have fetched, but not begun (`unseen`)."""
    return [
        (log, offset)
        for log, end in sorted(ends.items())
        for offset, delivery in state.of(log).open.items()
        # `key` packs the hash of the message's key with its task options.
        if offset < end and is_task(delivery.key)
        if (lock := dispatcher.locks.get(log, offset)) is not None and lock.unseen
    ]
