"""Runs an application to the end of finite input.

A source's task ends at the offset that its partition had at the request, or at the next transaction
boundary of a CDC topic. The task of a repartition topic ends where its partition does once all
writers have finished. A task has finished when it has sent all that is due, and that is committed.

Workers notify each other of finished tasks.

They do so through the topic in which they share watermarks (`board`). A task cannot finish while it
backfills new steps (`BackfillTask`), rebuilds tables, or holds records back for a join.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from aegis_cluster.client.read.offsets import offsets_of
from aegis_cluster.ids import TopicPartition
from aegis_cluster.stream.runtime.fill import BackfillTask
from aegis_cluster.stream.runtime.notices import WARN_EVERY_S

if TYPE_CHECKING:
    from aegis_cluster.client.read.subscriber import Subscriber
    from aegis_cluster.stream.runtime.active_tasks import ActiveTasks
    from aegis_cluster.stream.runtime.shared_time import EventTime, WatermarkExchange
    from aegis_cluster.stream.runtime.task import Task

LOG = logging.getLogger(__name__)


class EndOfInput:
    """Finishes the tasks of one worker.

    closes: whether they close their windows.
    """

    def __init__(
        self, tasks: ActiveTasks, board: WatermarkExchange, time: EventTime, *, closes: bool
    ) -> None:
        self._time = time
        self.closes = closes
        self._tasks = tasks
        self._finished = board.finished
        self._cluster = tasks.engine.cluster
        self._ends: dict[TopicPartition, int] = {}
        self._closed: dict[TopicPartition, Task] = {}
        """Closed tasks. A refused commit replaces them, so that they are closed again."""
        self.left_open: dict[TopicPartition, int] = {}
        self._busy_at = self._cluster.now()
        self._list_tasks()
        board.is_finishing = True

    def _list_tasks(self) -> None:
        layout = self._tasks.layout
        topology = layout.topology
        self._counts = counts = layout.partitions
        inner = [TopicPartition(t, n) for t in topology.repartitions for n in range(counts[t])]
        self._sources = sorted(TopicPartition(*source) for source in layout.sources)
        everything = [*self._sources, *inner]
        upstream = {topic: {*topology.upstream(topic)} for topic in counts}
        self._writers = {
            task: {str(writer) for writer in everything if writer.topic in upstream[task.topic]}
            for task in everything
        }

    async def advance(self, subscriber: Subscriber, now_ms: int) -> bool:
        """Close the tasks that are at their end. Returns whether all tasks have finished."""
        # After an aborted transaction, the consumer first has to rewind to its committed offsets.
        if subscriber.consumer.transactional.must_rewind:
            return False
        if self._counts != self._tasks.layout.partitions:  # open windows may move to other tasks
            self._list_tasks()
            self._ends.clear()
            self._closed.clear()
            self._finished.clear()
        await self._find_ends()
        for source, position in subscriber.consumer.buffer.positions().items():
            task = self._tasks.get(source)
            if task is None or source not in self._ends or isinstance(task, BackfillTask):
                continue
            if task.rebuild.is_active:
                if position >= self._ends[source] and task.join_buffer and task.join_buffer.wanted:
                    await task.release(at_once=True)  # no upstream task will advance
                    self._tasks.commit_cycle.add(task)
                continue
            is_at_end = position >= self._ends[source] and not task.has_more_to_do
            # Later records stay for the next run, where most of them are not late.
            if is_at_end != (source in subscriber.consumer.buffer.paused):
                if is_at_end:
                    subscriber.consumer.buffer.pause(source)
                else:
                    subscriber.consumer.buffer.resume(source)
            if is_at_end:
                await self._finish(task, now_ms)
        left = [str(task) for task in self._writers if str(task) not in self._finished]
        self._warn_of_wait(left)
        return not left

    async def _find_ends(self) -> None:
        waiting = (task for task in self._writers if task not in self._ends)
        if ready := [task for task in waiting if self._writers[task] <= self._finished]:
            found = await offsets_of(self._cluster, ready, self._tasks.engine.deadline(None))
            self._ends |= {task: offsets.high_watermark for task, offsets in found.items()}

    async def _finish(self, task: Task, now_ms: int) -> None:
        if task.name in self._finished:
            return
        if self._closed.get(task.source) is not task:
            if not (self.closes or task.is_behind_repartition):
                # Otherwise a partition without records would keep all windows open for ever.
                self._finished.add(f"{task.name} read")
                if any(f"{source} read" not in self._finished for source in self._sources):
                    return
                await self._time.follow_fastest(task)
            elif not self.closes:
                # The tasks of the sources may have finished without knowing their event time.
                task.time.level_writers()
            self._closed[task.source] = task
            await task.close(now_ms, closes_windows=self.closes)
            self.left_open[task.source] = sum(step.count_open() for step in task.steps)
            self._tasks.commit_cycle.add(task)
        elif task.source not in self._tasks.commit_cycle.changed:
            self._finished.add(task.name)

    def _warn_of_wait(self, left: list[str]) -> None:
        if self._tasks.commit_cycle.changed:
            self._busy_at = self._cluster.now()
        elif left and self._cluster.now() - self._busy_at >= WARN_EVERY_S:
            self._busy_at = self._cluster.now()
            LOG.warning(
                "%s waits for the end of %s. It has an open transaction, or its worker is busy or"
                " does not run to the end.",
                *(self._tasks.application_id, left[0]),
            )
