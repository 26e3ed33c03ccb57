"""Measures the lag of the sources of records: schedules and CDC connectors."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Final

from aegis_cluster.monitoring.model import ObservedConsumer, PartitionBacklog

if TYPE_CHECKING:
    from aegis_cluster.background.scheduling.store import StoredSchedule
    from aegis_cluster.wire.messages.reports import (
        ConsumerIdentity,
        ReportedConsumer,
    )

LATE_MS: Final = 2_000
"""A tick that is less late is being published."""
TICKS_MAX: Final = 1_000
"""Missed ticks are counted up to this number."""


def of_schedule(
    consumer_id: ConsumerIdentity,
    row: ReportedConsumer | None,
    stored: StoredSchedule | None,
    now_ms: int,
) -> ObservedConsumer:
    """Measure a schedule, whose lag is the ticks that are due.

    stored: None for a user who may not read it.
    """
    state = stored and stored.state
    report = row and row.report
    # Prefers the clock of the node that stores the schedule.
    now_ms = (stored and stored.leader_ms) or now_ms
    due_ms = state.next_ms if state else report.due_ms if report else None
    late_s = 0.0 if due_ms is None or now_ms < due_ms + LATE_MS else (now_ms - due_ms) / 1000
    ticks = int(late_s > 0)
    if state and late_s:
        ticks += len([*islice(state.timing.between(state.next_ms, now_ms), TICKS_MAX - 1)])
    behind = (PartitionBacklog(consumer_id.topic, 0, ticks, late_s, late_s),) if due_ms else ()
    # Without a report, a process shows only by its ticks.
    members = None if report else int(not late_s)
    return ObservedConsumer(
        consumer_id, row, members, behind, writes=(consumer_id.topic,), is_stored=bool(state)
    )


def of_connector(row: ReportedConsumer) -> ObservedConsumer:
    """How many changes wait in its database is known only if there are none."""
    report = row.report
    feed = row.subject.topic
    lag_ms = report.lag_ms if report else None
    if not row.processes:
        lag_ms = max(1, row.silent_ms + (lag_ms or 0))
    seconds = None if lag_ms is None else lag_ms / 1000
    return ObservedConsumer(
        row.subject,
        row,
        None,
        (PartitionBacklog(feed, 0, 0 if lag_ms == 0 else None, seconds),),
        writes=(feed,),
    )
