"""Decides which messages a purge removes from a subscription."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from aegis_cluster.broker.subscriptions.commands import OffsetRun
from aegis_cluster.broker.subscriptions.locks import REJOIN_MS, UNKNOWN_CONSUMER
from aegis_cluster.broker.subscriptions.ranges import Ranges
from aegis_cluster.errors import NotReady
from aegis_cluster.wire.task_header import is_task

if TYPE_CHECKING:
    from aegis_cluster.broker.subscriptions.dispatcher import Dispatcher
    from aegis_cluster.broker.subscriptions.subscription import Subscription
    from aegis_cluster.broker.subscriptions.workflows.table import Workflows
    from aegis_cluster.ids import LogId


def waiting_runs(
    state: Subscription,
    dispatcher: Dispatcher,
    ends: Mapping[LogId, int],
    workflows: Workflows | None = None,
) -> list[OffsetRun]:
    """Return the runs (ranges) of offsets below these ends that are unsettled, except for the
    messages that a consumer has, those that wait for their dead letters, and the workflows that
    have begun."""
    runs = []
    for log, end in sorted(ends.items()):
        progress = state.of(log)
        kept = progress.ahead.copy()
        waiting = Ranges()
        for offset in sorted(progress.open):
            if dispatcher.locks.get(log, offset) or dispatcher.needs_dead_letter(log, offset):
                kept.add(offset, offset + 1)
            elif offset < end:
                waiting.add(offset, offset + 1)
        for first, stop in (*progress.spilled, *kept.gaps(progress.position, end)):
            waiting.add(first, stop)
        for offset in workflows.begun_in(log) if workflows else ():
            waiting.remove(offset, offset + 1)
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
    state: Subscription, dispatcher: Dispatcher, ends: Mapping[LogId, int], now_ms: int
) -> list[tuple[LogId, int]]:
    """Return the tasks below these ends that are locked, although no worker has begun them.

    A new coordinator locks all tasks that its predecessor has delivered, even if the reply was
    lost. Raises `NotReady` while a worker may yet say that it runs one of these.
    """
    found = []
    for log, end in sorted(ends.items()):
        for offset, delivery in state.of(log).open.items():
            lock = dispatcher.locks.get(log, offset)
            if lock is None or offset >= end or not is_task(delivery.key):
                continue
            is_unclaimed = lock.consumer == UNKNOWN_CONSUMER and not (
                lock.dead_letter or delivery.at_ms
            )
            if is_unclaimed and now_ms < lock.deadline_ms - state.rules.ack_timeout_ms + REJOIN_MS:
                raise NotReady(f"The workers of {state.key} have yet to say which tasks they run.")
            if is_unclaimed or lock.unseen:
                found.append((log, offset))
    return found
