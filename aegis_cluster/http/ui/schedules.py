"""The dashboard's route that lists the schedules of periodic jobs.

They are cached for all users in the `ClusterMonitor`, and filtered by permissions and the search
text.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import asdict
from typing import TYPE_CHECKING

from aegis_cluster.background.scheduling.store import (
    ScheduleDescription,
    ScheduleStore,
    scheduled_topics,
)
from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.basics.topic_roles import SCHEDULES_PREFIX
from aegis_cluster.errors import AegisError
from aegis_cluster.http.ui import queue_shapes
from aegis_cluster.http.ui.parameters import filter_text, page, visibility
from aegis_cluster.http.ui.watch import SNAPSHOT_S

if TYPE_CHECKING:
    from aegis_cluster.http.data.calls import HttpCall
    from aegis_cluster.http.ui.watch import ClusterMonitor


async def listed(watch: ClusterMonitor, call: HttpCall) -> queue_shapes.Schedules:
    text = filter_text(call)
    sees = visibility(call)
    seen = [row for row in await watch.shared(_by_topic) if sees(SCHEDULES_PREFIX + row[0])]
    rows = [
        queue_shapes.ScheduleRow(**asdict(schedule))
        for topic, found in seen
        for schedule in found or ()
        if text in f"{topic}/{schedule.name}".casefold()
    ]
    silent = ", ".join(topic for topic, found in seen if found is None)
    unknown = f"The schedules of {silent} cannot be read now." if silent else None
    return queue_shapes.Schedules(len(rows), page(call, rows), unknown)


async def _by_topic(watch: ClusterMonitor) -> list[tuple[str, list[ScheduleDescription] | None]]:
    async def of(topic: str) -> tuple[str, list[ScheduleDescription] | None]:
        with suppress(AegisError, TimeoutError):
            async with asyncio.timeout(SNAPSHOT_S):
                return topic, await ScheduleStore(watch.engine, topic).describe()
        return topic, None

    return await map_concurrently(of, await scheduled_topics(watch.engine))
