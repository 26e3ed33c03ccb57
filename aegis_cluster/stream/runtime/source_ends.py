"""Moves the stamps of sources that have nothing to read, so that joins do not wait for them.

Joins hold records back until all sources have passed their stamps, and workers share the stamp that
they wait for on the `board`. The idea: once any record with some stamp is committed, everything
that was stored before it lies before the present end of its partition. See
`client.read.stored_order`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aegis_cluster.client.read.offsets import offsets_of
from aegis_cluster.client.read.stored_order import SourceEnds
from aegis_cluster.errors import AegisError

if TYPE_CHECKING:
    from aegis_cluster.client.read.subscriber import Subscriber
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.stream.runtime.active_tasks import ActiveTasks
    from aegis_cluster.stream.runtime.notices import WorkerWarnings
    from aegis_cluster.stream.runtime.shared_time import WatermarkExchange
    from aegis_cluster.stream.runtime.task import Task

OFFSETS_TIMEOUT_S: Final = 2.0
"""The timeout for asking the leaders, and the pause after a failure. Nothing is processed while
they are asked."""


class JoinOrder:
    """Keeps the held records of a worker's joins moving."""

    def __init__(
        self, tasks: ActiveTasks, board: WatermarkExchange, notices: WorkerWarnings
    ) -> None:
        self._tasks = tasks
        self._board = board
        self._notices = notices
        self._ends: SourceEnds[TopicPartition] = SourceEnds()
        self._ask_at = 0.0

    def due(self) -> list[Task]:
        """Return the tasks with held records that are due."""
        return [
            task for task in self._tasks.values() if task.join_buffer and task.join_buffer.has_due
        ]

    async def release(self, task: Task) -> None:
        """Process more of a task's due records, unless the next commit is full."""
        if task.join_buffer and not self._tasks.commit_cycle.is_full:
            await task.release()
            self._tasks.commit_cycle.add(task)
            self._tasks.commit_cycle.records += len(task.join_buffer.taken)

    async def pass_ends(self, subscriber: Subscriber) -> None:
        """Move the stamps of the sources that were read to their end."""
        tasks = self._tasks
        now_ms = tasks.now_ms()
        wanted = max([self._board.wanted, *(task.wanted_at(now_ms) for task in tasks.values())])
        stamps = {p: task.context.stamp for p, task in tasks.items() if task.is_stamping_source}
        await self._find_ends(self._ends.lacking(stamps, wanted), wanted)
        for partition, stamp in self._ends.reached(subscriber.consumer.buffer.positions()).items():
            tasks[partition].reach(stamp)
            # A table that is loaded before the join begins (`load_first`) is complete now.
            tasks[partition].is_loading = False
            tasks.commit_cycle.add(tasks[partition])
        waits = {
            task.name: task.join_buffer.slowest_writer
            for task in tasks.values()
            if task.join_buffer
        }
        awaited = {name: wait for name, wait in waits.items() if wait is not None}
        self._notices.log_waits(awaited, tasks.engine.cluster.now())

    async def _find_ends(self, partitions: list[TopicPartition], wanted: int) -> None:
        cluster = self._tasks.engine.cluster
        if not partitions or cluster.now() < self._ask_at:
            return
        try:
            offsets = await offsets_of(cluster, partitions, cluster.deadline(OFFSETS_TIMEOUT_S))
        except AegisError:  # the joins wait meanwhile
            self._ask_at = cluster.now() + OFFSETS_TIMEOUT_S
            return
        self._ends.found({p: bounds.high_watermark for p, bounds in offsets.items()}, wanted)
