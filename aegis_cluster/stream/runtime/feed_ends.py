"""Asks where feeds end, and whether their snapshots are complete.

A task sends the changes of its materialized ("live") tables only at a consistent point: a
transaction boundary outside any snapshot. Doing so settles the task. Usually a record marks that
point. Otherwise the connector notes its offset with the partition's leader, which is asked here. A
backfill (`BackfillTask`) is not settled, nor is a task that gathers more changes for one batch.
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.connection.leaders import ask_partition
from aegis_cluster.client.message import now_ms
from aegis_cluster.errors import AegisError, InvalidTopic
from aegis_cluster.stream.common.reading import stored_offsets
from aegis_cluster.stream.runtime.backlog import Backlog
from aegis_cluster.stream.runtime.fill import BackfillTask
from aegis_cluster.stream.runtime.notices import WARN_EVERY_S
from aegis_cluster.stream.stores.state import NEVER
from aegis_cluster.wire.feed_writers import consistent_at
from aegis_cluster.wire.messages.feeds import ReadFeed

if TYPE_CHECKING:
    from aegis_cluster.client.read.subscriber import Subscriber
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.stream.runtime.active_tasks import ActiveTasks
    from aegis_cluster.stream.runtime.task import Task

LOG = logging.getLogger(__name__)
ASK_EVERY_S: Final = 0.25
ASK_TIMEOUT_S: Final = 2.0
UNMARKED_WARNING_S: Final = 5.0
"""The wait before a warning if no record marks a consistent point, as with older connectors."""


class FeedEnds:
    """Lets the live tables of a worker show their changes when no further record does."""

    def __init__(self, tasks: ActiveTasks, finished: Collection[str]) -> None:
        self._tasks = tasks
        self._cluster = tasks.engine.cluster
        self._finished = finished
        self._backlogs: dict[Task, Backlog] = {}
        self._ask_at = self._backlogs_at = 0.0
        self._warn_at: dict[TopicPartition, float] = {}

    async def maintain(self, subscriber: Subscriber) -> None:
        """Look after each task that waits. Call it before a task gets its first batch."""
        now = self._cluster.now()
        is_time = now >= self._ask_at
        is_gathering = False
        for source, task in self._tasks.items():
            consistency = task.context.consistency
            # Tables may lag behind their source unless a stream joins them.
            may_lag = task.rebuild.may_lag and not isinstance(task, BackfillTask)
            # If a row fails before the feed's end, a later change may still correct it.
            if consistency.captured and consistency.end is None:
                consistency.end = (await stored_offsets(self._tasks.engine, source)).stop
            elif may_lag and not consistency.tables and not consistency.is_postponed:
                consistency.end = NEVER
            # An SQL view may need an update without a record, as when it reads the clock.
            if any(view.is_due for view in task.views):
                consistency.is_settled = False
            if consistency.is_settled or isinstance(task, BackfillTask):
                self._warn_at.pop(source, None)
            elif self._tasks.is_gathering(task, task.position):
                is_gathering = True
            elif is_time and not subscriber.consumer.transactional.must_rewind:
                await self._settle(task, subscriber.consumer.buffer.positions().get(source, -1))
                self._warn(task, now)
        if is_time and not is_gathering:
            # A slow view must leave time for the records that wait.
            took_s = self._cluster.now() - now if subscriber.consumer.buffer.has_more else 0.0
            self._ask_at = self._cluster.now() + max(ASK_EVERY_S, took_s)
        if now >= self._backlogs_at and not self._tasks.commit_cycle.changed:
            await self._find_ends()
            self._backlogs_at = self._cluster.now() + ASK_EVERY_S

    async def _find_ends(self) -> None:
        """Inform the tasks with failing rows how far to read before these count."""
        self._backlogs = {
            task: self._backlogs.get(task) or Backlog(self._tasks, source)
            for source, task in self._tasks.items()
            if task.context.consistency.is_postponed and task.context.consistency.end == NEVER
        }
        for task, backlog in [*self._backlogs.items()]:
            with suppress(AegisError):  # the next round retries
                if (end := await backlog.end(self._finished)) is not None:
                    task.context.consistency.end = end
                    del self._backlogs[task]

    async def _settle(self, task: Task, read: int) -> None:
        """Settle a task if it can be.

        read: the offset up to which its partition was read.
        """
        consistency = task.context.consistency
        was_reading = consistency.is_in_snapshot
        consistency.is_merging = False
        if read >= (consistency.end or 0):
            consistency.end = 0
            consistency.is_postponed = False
        if not consistency.is_at_consistent_point and (consistency.captured or was_reading):
            with suppress(AegisError):  # the next round retries
                await self._ask(task, read)
        # A rebuild may hold the results back, in which case the task is not at the point yet.
        if consistency.is_at_point or consistency.is_in_snapshot != was_reading:
            if was_reading and self._tasks.layout.partitions[task.source.topic] > 1:
                # Advance the log append time by which joins order this task's records.
                task.reach(now_ms())  # other partitions may have got their rows later
            await task.settle()
            if task.has_done_something or was_reading:
                self._tasks.commit_cycle.add(task)

    async def _ask(self, task: Task, read: int) -> None:
        cluster = self._cluster
        (topic, number) = task.source
        deadline = cluster.deadline(ASK_TIMEOUT_S)
        noted = None
        info = await cluster.topic(topic, deadline)
        with suppress(InvalidTopic, IndexError):  # a copy of a feed has no writer
            request = ReadFeed(info.partitions[number].log_id)
            feed = await ask_partition(
                cluster, info, number, request, deadline, try_s=ASK_TIMEOUT_S
            )
            noted = consistent_at(feed.writer)
        if noted is None:
            if read >= (await stored_offsets(self._tasks.engine, task.source)).stop:
                task.context.consistency.is_in_snapshot = False
        elif task.position <= noted <= read and task.context.consistency.note(task.position):
            # Only once: a rebuild reads on when its task has nothing to commit.
            self._tasks.commit_cycle.add(task)

    def _warn(self, task: Task, now: float) -> None:
        consistency = task.context.consistency
        is_waiting = consistency.is_in_snapshot or (
            consistency.captured and not consistency.is_at_consistent_point
        )
        if not (is_waiting and task.position) or task.rebuild.progress.load:
            self._warn_at.pop(task.source, None)
            return
        first_s = WARN_EVERY_S if consistency.has_marks else UNMARKED_WARNING_S
        if now >= self._warn_at.setdefault(task.source, now + first_s):
            self._warn_at[task.source] = now + WARN_EVERY_S
            LOG.warning(
                "%s holds results back until it has read a whole snapshot or transaction from %s."
                " If that lasts, check with `aegis cdc status` that the feed's connector runs.",
                *(self._tasks.application_id, task.source),
            )
