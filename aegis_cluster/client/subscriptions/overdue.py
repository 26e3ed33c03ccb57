"""Renews the names of tasks that their queue has kept beyond their topic's retention.

A task with a delay, a unique name or a chosen ID is found by a name, which its coordinator maps to
an offset. A queue suspends retention, but a name is known only for a
fixed time after its task was enqueued. A task that begins later would finish without a way from its
ID to its result.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from aegis_cluster.client.message import now_ms
from aegis_cluster.limits import TASKS_AT_ONCE_MAX
from aegis_cluster.wire.messages.subscriptions import ReportMessages
from aegis_cluster.wire.task_header import header_in

if TYPE_CHECKING:
    from aegis_cluster.client.subscriptions.calls import ConsumerKey, SubscriptionCalls
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.records import Record


async def renew_names(
    calls: SubscriptionCalls,
    key: ConsumerKey,
    log: LogId,
    records: Sequence[Record],
    deadline: float,
) -> None:
    """Renew the names of those of these messages that are older than the retention, if any."""
    info = calls.cluster.metadata.topics.get(calls.topic)
    if info is None or info.settings.retention_ms is None:
        return
    oldest_ms = now_ms() - info.settings.retention_ms
    old = [record for record in records if record.timestamp_ms < oldest_ms]
    await report_names(calls, key, log, old, deadline)


async def report_names(
    calls: SubscriptionCalls,
    key: ConsumerKey,
    log: LogId,
    records: Sequence[Record],
    deadline: float,
) -> None:
    """Have the coordinator keep the names of these locked messages, whose offsets have to rise."""
    headers = ((record.offset, header_in(record.headers)) for record in records)
    names = [(at, header.terms.name) for at, header in headers if header and header.terms.name]
    for start in range(0, len(names), TASKS_AT_ONCE_MAX // 2):
        part = tuple(names[start : start + TASKS_AT_ONCE_MAX // 2])
        span = part[0][0], part[-1][0] + 1
        await calls.ask(
            ReportMessages(*key, log, *span, [], None, names=part, renews=True), deadline
        )
