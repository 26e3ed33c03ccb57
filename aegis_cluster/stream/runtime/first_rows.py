"""Notices when the table of a join, which was empty at its first start, has got its first rows.

Until then the join's records wait, so that it does not matter which topic is filled first.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from msgspec import structs

from aegis_cluster.errors import AegisError
from aegis_cluster.stream.common.reading import last_batches
from aegis_cluster.stream.deployments.application import Application
from aegis_cluster.stream.tables.planner import table_topics

if TYPE_CHECKING:
    from aegis_cluster.stream.runtime.active_tasks import ActiveTasks
    from aegis_cluster.stream.topology import Topology

LOG = logging.getLogger(__name__)
QUIET_S: Final = 5.0
"""The first rows end with a pause of this time."""
ROUNDS_MAX: Final = 12
"""They also end after so many of these times."""


async def last_stored(app: Application, topology: Topology) -> dict[str, int]:
    """Return when the last record was stored in each source that feeds the table of a join."""
    topics = {topic for node in topology.nodes for topic in table_topics(topology, node)}
    times: dict[str, int] = {}
    for partition in app.logs(sorted(topics)):
        for batch in await last_batches(app.engine, partition):
            times[partition.topic] = max(times.get(partition.topic, 0), batch.appended_ms or 0)
    return times


async def watch_empty_tables(tasks: ActiveTasks) -> None:
    """Store the end of each such table, and give it to the tasks. It runs until it is cancelled."""
    await asyncio.gather(
        *(_watch(tasks, join) for join in sorted(tasks.layout.deployment.empty_tables))
    )
    await asyncio.Future()


async def _watch(tasks: ActiveTasks, join: str) -> None:
    app = Application(tasks.engine, tasks.application_id)
    topology = tasks.layout.topology
    (topics,) = (table_topics(topology, node) for node in topology.nodes if node.name == join)
    seen: list[int] = []
    # After its deadline, the join has stopped waiting.
    has_warned = tasks.now_ms() >= tasks.layout.deployment.table_deadlines[join]
    while join in tasks.layout.deployment.empty_tables:
        await asyncio.sleep(QUIET_S)
        with suppress(AegisError):  # the next round tries again
            times = await last_stored(app, topology)
            if not (found := [times[topic] for topic in topics & times.keys()]):
                if not has_warned:
                    LOG.warning(
                        "%s: %s keeps its records while it waits for the first rows of %s. If the"
                        " table may stay empty, give the join wait=0.",
                        *(tasks.application_id, join, ", ".join(sorted(topics))),
                    )
                has_warned = True
                continue
            seen.append(1 + max(found))
            if seen.count(seen[-1]) > 1 or len(seen) >= ROUNDS_MAX:
                await _end(app, tasks, join, seen[-1])


async def _end(app: Application, tasks: ActiveTasks, join: str, end: int) -> None:
    stored = await app.deployment()
    if join in stored.empty_tables and not stored.unfinished:
        end = min(end, stored.table_deadlines[join])
        await app.store(structs.replace(stored, table_ends=stored.table_ends | {join: end}))
        stored = await app.deployment()
    if join in stored.table_ends:  # all workers take the first one
        tasks.layout.deployment.table_ends[join] = stored.table_ends[join]
        for task in tasks.values():
            task.context.table_ends = tasks.layout.deployment.table_ends
