"""Finds the offset at which a task has got all that its sources had when one of its rows failed.

A correction of that row may be on its way, through the tasks of any worker.

A task that is still backfilling new steps (a `BackfillTask`) counts as behind.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING

from aegis_cluster.stream.common.reading import read_some, stored_offsets
from aegis_cluster.stream.deployments.application import Application
from aegis_cluster.stream.runtime.fill import BackfillTask

if TYPE_CHECKING:
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.stream.runtime.active_tasks import ActiveTasks
    from aegis_cluster.stream.topology import Topology


class Backlog:
    """The records that the tasks before one task still have to process, topic after topic."""

    def __init__(self, tasks: ActiveTasks, source: TopicPartition) -> None:
        self._tasks = tasks
        self._source = source
        self._app = Application(tasks.engine, tasks.application_id)
        self._topics = [*dict.fromkeys(_topics_before(tasks.layout.topology, source.topic))]
        self._left: dict[TopicPartition, range] = {}

    async def end(self, finished: Collection[str]) -> int | None:
        """Return the offset, or None while earlier tasks are behind. Call it when the worker has
        committed everything.

        finished: the tasks that will read no further.
        """
        engine = self._tasks.engine
        while self._topics:
            partitions = self._app.logs(self._topics[:1])
            self._left = self._left or {p: await stored_offsets(engine, p) for p in partitions}
            committed = {p: at.offset for p, at in (await self._app.positions()).items()}
            self._left = {
                p: kept
                for p, kept in self._left.items()
                if str(p) not in finished and await self._is_behind(p, kept, committed.get(p, 0))
            }
            if self._left:
                return None
            del self._topics[0]
        return (await stored_offsets(engine, self._source)).stop

    async def _is_behind(self, partition: TopicPartition, kept: range, committed: int) -> bool:
        task = self._tasks.get(partition)
        if task is not None and (task.has_more_to_do or isinstance(task, BackfillTask)):
            return True
        left = range(max(kept.start, committed), kept.stop)
        return bool((await read_some(self._tasks.engine, partition, left, records=1))[0])


def _topics_before(topology: Topology, topic: str) -> Iterator[str]:
    for other in topology.upstream(topic):
        yield from _topics_before(topology, other)
        yield other
