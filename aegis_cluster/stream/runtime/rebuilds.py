"""Drives the rebuilds of a worker's tasks; see `tables.rebuild`.

The rebuild ends at a transaction boundary (`is_at_consistent_point`), and is committed step by step
like any other work, so another worker can go on with it. A task's partition is paused while it
processes stored rows, or records that it had passed.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.read.checkpoint import Point
from aegis_cluster.client.read.continuity import Continuity
from aegis_cluster.client.read.message_batch import Block
from aegis_cluster.stream.common.reading import read_some, stored_offsets
from aegis_cluster.stream.deployments.application import Application
from aegis_cluster.stream.deployments.deployment import table_feeds
from aegis_cluster.stream.runtime import rebuild_work as work
from aegis_cluster.stream.runtime.fill import decodable

if TYPE_CHECKING:
    from aegis_cluster.client.read.subscriber import Subscriber
    from aegis_cluster.stream.runtime.active_tasks import ActiveTasks
    from aegis_cluster.stream.runtime.feed_rows import FeedRows
    from aegis_cluster.stream.runtime.task import Task
    from aegis_cluster.stream.tables.captured import CapturedStep
    from aegis_cluster.stream.tables.rebuild import Load

LOG = logging.getLogger(__name__)
LOOK_EVERY_S: Final = 0.2
CHANGES_PER_ROW: Final = 2
"""Replacing a stored row by that of a snapshot costs about as much as so many changes."""


@dataclass(slots=True)
class _SourceInfo:
    """The cluster's answers about a task's source.

    end: the offset at which it is caught up.
    unread: the changes that a snapshot may replace; None: not looked for yet.
    """

    rows: FeedRows | None = None
    end: int | None = None
    unread: range | None = None


def _is_revoked(task: Task, subscriber: Subscriber) -> bool:
    """The group may take a partition during any wait, though its task ends only later."""
    return subscriber.consumer.buffer.position(task.source) is None


class Rebuilds:
    """The rebuilds of one worker."""

    def __init__(self, tasks: ActiveTasks) -> None:
        self._tasks = tasks
        self._engine = tasks.engine
        self._app = Application(tasks.engine, tasks.application_id)
        self._table_feeds = table_feeds(tasks.layout.topology)
        self._known: dict[Task, _SourceInfo] = {}
        self._look_at = 0.0
        self._is_time = True
        """When to ask the cluster for snapshots again; and whether this round does."""

    async def advance(self, subscriber: Subscriber) -> bool:
        """Do the next step of each rebuild. Returns whether there is more to do at once."""
        active = [task for task in self._tasks.values() if task.rebuild.is_active]
        self._known = {task: self._known.get(task) or _SourceInfo() for task in active}
        # If the subscriber has to go back, the next poll does that first.
        if not active or subscriber.consumer.transactional.must_rewind:
            return False
        is_busy = False
        buffer = subscriber.consumer.buffer
        self._is_time = self._engine.cluster.now() >= self._look_at
        for task in active:
            position = None if task.source in buffer.coming else buffer.position(task.source)
            if position is not None and not self._tasks.commit_cycle.is_full:
                is_busy |= await self._advance(task, subscriber, position)
        if self._is_time:
            self._look_at = self._engine.cluster.now() + LOOK_EVERY_S
        for topic in dict.fromkeys(task.source.topic for task in active):
            await self._end([task for task in active if task.source.topic == topic])
        return is_busy

    async def _advance(self, task: Task, subscriber: Subscriber, position: int) -> bool:
        progress = task.rebuild.progress
        cycle = self._tasks.commit_cycle
        is_undecided = (
            self._may_pass_unread(task) and await self._pass_unread(task, position) is None
        )
        # A load reads the offsets from `since` to `until`. The task had passed those in `behind`.
        load = progress.load
        if load is not None and load.until is None and self._is_time:
            await self._find_rows(task, load, subscriber, position)
            position = max(position, task.position)
        if _is_revoked(task, subscriber):
            return False
        if task.rebuild.is_pausing:
            subscriber.consumer.buffer.pause(task.source)  # a catalog may begin a load at any time
            self._tasks.touch(task.source)
        if progress.stale:
            cycle.records += work.delete_stale(task)
        elif is_undecided or (load is not None and load.since is None):
            return False
        elif progress.bases:
            cycle.records += await work.send_rows(task)
        elif load is not None and range(*load.behind):
            await self._read_behind(task, load)
        else:
            await self._catch_up(task, subscriber, position)
            return False
        cycle.add(task)
        return True

    # ---- rows from the feed

    def _rows_of(self, task: Task, steps: list[CapturedStep], *, may_skip: bool) -> FeedRows:
        from aegis_cluster.stream.runtime.feed_rows import FeedRows  # it imports all of CDC

        full_name = self._tasks.catalogs.full_name
        tables = {step.node.spec.table: partial(full_name, step.node) for step in steps}
        parts = [part for step in steps for part in step.parts]
        return FeedRows(self._engine, self._app.id, task.source, tables, parts, may_skip=may_skip)

    def _may_pass_unread(self, task: Task) -> bool:
        rebuild = task.rebuild
        is_free = task.source.topic in self._table_feeds
        is_reading = rebuild.progress.load is not None or not rebuild.progress.bases
        # Tables may lag behind their source unless a stream joins them.
        return is_free and rebuild.may_lag and not is_reading

    async def _pass_unread(self, task: Task, position: int) -> bool | None:
        """Load the tables instead, if the old revision has left many more changes unread than they
        have rows. Returns whether it does; None: not decided yet."""
        known = self._known[task]
        if known.unread is None:
            unread = range(position, (await stored_offsets(self._engine, task.source)).stop)
            rows = len(unread) // CHANGES_PER_ROW
            known.unread = unread if rows and await work.has_fewer_rows(task, rows) else range(0)
        if not known.unread:
            return False
        known.rows = known.rows or self._rows_of(task, task.captured, may_skip=True)
        if not self._is_time or (is_shorter := await known.rows.has_shortcut(known.unread)) is None:
            return None
        self._known[task] = _SourceInfo(unread=range(0))
        if is_shorter:
            task.reload()
        return is_shorter

    async def _find_rows(
        self, task: Task, load: Load, subscriber: Subscriber, position: int
    ) -> None:
        known = self._known[task]
        is_alone = len(load.steps) == len(task.captured)
        may_jump = is_alone and task.source.topic in self._table_feeds
        if known.rows is None:
            may_skip = task.rebuild.may_lag and (may_jump or not is_alone)
            known.rows = self._rows_of(task, work.loading(task, load), may_skip=may_skip)
        if load.since is not None:
            load.until = await known.rows.end(load.since)
        elif (found := await known.rows.begin()) and not _is_revoked(task, subscriber):
            if may_jump and found[0] > position:
                await subscriber.seek(task.source, position := found[0])
            await work.begin_load(task, load, found[0], position)
            load.until = found[1]
            self._tasks.commit_cycle.add(task)
            if load.since:
                text = "%s reads its tables from a snapshot at offset %d of %s."
                LOG.info(text, self._app.id, load.since, task.source)

    async def _read_behind(self, task: Task, load: Load) -> None:
        offsets = range(*load.behind)
        cycle = self._tasks.commit_cycle
        stored, left = await read_some(self._engine, task.source, offsets)
        # A `HOLE` means that these records were deleted meanwhile.
        if await self._app.continuity(task.source, Point(offsets.start)) is Continuity.HOLE:
            task.rebuild.progress.reload([])
            self._known[task] = _SourceInfo()
            return
        for columns in stored:
            for batch in decodable(Block(task.source, columns)):
                await work.read_behind(task, load, batch)
                cycle.add(task, batch)
                cycle.records += len(batch)
        load.behind = left.start, left.stop

    # ---- the end

    async def _catch_up(self, task: Task, subscriber: Subscriber, position: int) -> None:
        progress = task.rebuild.progress
        known = self._known[task]
        if task.source in subscriber.consumer.buffer.paused:
            # After a refused commit, the task would have earlier work to do again.
            if task.source in self._tasks.commit_cycle.changed:
                return
            subscriber.consumer.buffer.resume(task.source)
        if (load := progress.load) is not None:
            if load.until is None or position < load.until:
                return
            work.end_load(task, load)
        if progress.is_ready:
            return
        if task.is_behind_repartition:
            # All upstream tasks (`writers`) have to have sent their rows.
            is_ready = task.time.writers.keys() <= {*progress.writers}
        else:
            if known.end is None:
                kept = await stored_offsets(self._engine, task.source)
                known.end = kept.stop if task.rebuild.must_catch_up else 0
            # Its rows cannot move to other tasks before it is ready.
            is_ready = position >= (known.end if task.limit is None else min(known.end, task.limit))
        if is_ready and work.is_at_consistent_point(task):
            await work.become_ready(task)
            self._tasks.commit_cycle.add(task)

    async def _end(self, tasks: list[Task]) -> None:
        """Let the tasks of one topic send their results in one commit, once all are ready."""
        if all(
            task.rebuild.progress.is_ready and work.is_at_consistent_point(task) for task in tasks
        ):
            for task in tasks:
                await work.end_rebuild(task)
                self._tasks.commit_cycle.add(task)
            if any(task.rebuild.progress.is_repeat for task in tasks):
                LOG.info("%s has rebuilt its tables of %s.", self._app.id, tasks[0].source.topic)
