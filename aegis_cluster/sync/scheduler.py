"""Periodic jobs for code that blocks."""

from __future__ import annotations

from aegis_cluster.background.scheduling import schedule
from aegis_cluster.client.portal import BlockingJob, blocking_close, blocking_health_check
from aegis_cluster.sync.engine import StreamingEngine, portal_and_engine


class Scheduler(BlockingJob[schedule.Scheduler]):
    """See `aegis_cluster.Scheduler`; it publishes in the background of a `with` block."""

    healthy = blocking_health_check(schedule.Scheduler.healthy)
    close = blocking_close(schedule.Scheduler.close)

    def __init__(self, engine: StreamingEngine, *schedules: schedule.Schedule) -> None:
        portal, inner = portal_and_engine(engine)
        super().__init__(portal, schedule.Scheduler(inner, *schedules))
