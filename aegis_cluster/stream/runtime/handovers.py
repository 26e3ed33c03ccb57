"""Takes the tasks of a grown source across its boundaries, and moves their state with the keys.

At a boundary, each task goes through these steps, and commits each before the next:

1. *Reach*: it has processed all earlier records, and notes its watermark.
2. *Align*: once all have, it takes the latest of these watermarks. So all tasks have closed the
   same windows, and no result of a moved key is late for a later step.
3. *Leave*: once its table sinks are written, it sends an export to every other task.
4. *Arrive*: once all have left, it merges its exports, and reads on.

The next step follows from committed notes and state alone, so any worker can go on after a crash.
A backfill crosses the same boundaries again, with the state of its own steps.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

from msgspec import structs

from aegis_cluster.errors import AegisError
from aegis_cluster.ids import TopicPartition
from aegis_cluster.limits import STREAM_STORE_ROWS_WAITING
from aegis_cluster.stream.deployments.application import Application
from aegis_cluster.stream.operators.context import Placement
from aegis_cluster.stream.runtime import exports
from aegis_cluster.stream.runtime.fill import BackfillTask
from aegis_cluster.stream.runtime.handover_notes import MAIN, Handover, HandoverNotes, Note
from aegis_cluster.stream.runtime.notices import WARN_EVERY_S
from aegis_cluster.stream.runtime.placement import check_keys, split_key_error
from aegis_cluster.stream.runtime.table_sinks import Databases
from aegis_cluster.stream.stores.changelog import record_key
from aegis_cluster.stream.stores.state import prefix_end
from aegis_cluster.wire.values import pack

if TYPE_CHECKING:
    from collections.abc import Mapping

    from aegis_cluster.client.read.subscriber import Subscriber
    from aegis_cluster.stream.runtime.active_tasks import ActiveTasks
    from aegis_cluster.stream.runtime.task import Task
    from aegis_cluster.wire.messages.groups import GroupPosition

LOG = logging.getLogger(__name__)
POLL_S: Final = 0.05
"""The shortest interval between two reads of the notes."""


class Handovers:
    """The handovers of one worker's tasks."""

    def __init__(self, tasks: ActiveTasks) -> None:
        self._tasks = tasks
        self._app = Application(tasks.engine, tasks.application_id)
        self._now = tasks.engine.cluster.now
        self._notes = HandoverNotes(tasks.engine, tasks.layout.topology.offsets_topic)
        self._positions: dict[TopicPartition, GroupPosition] = {}
        self._poll_at = 0.0
        self._warn_at: dict[Handover, float] = {}

    @property
    def _generation(self) -> int:
        return self._tasks.layout.deployment.generation

    async def advance(self, subscriber: Subscriber) -> bool:
        """Do the next step of each task. Returns whether any has a boundary ahead."""
        tasks = self._tasks
        await tasks.follow_growth()
        crossing = [task for task in tasks.values() if task.limit is not None]
        if crossing and not subscriber.consumer.transactional.must_rewind:
            is_due = self._now() >= self._poll_at
            waiting = [task for task in crossing if is_due and self._is_at_limit(task, subscriber)]
            if waiting and await self._look_up(waiting):
                for task in waiting:
                    while self._is_at_limit(task, subscriber) and await self._advance(task):
                        tasks.set_limit(task)
        return bool(crossing)

    def _is_at_limit(self, task: Task, subscriber: Subscriber) -> bool:
        """Whether a task has committed all that it has to do before its next step."""
        buffer = subscriber.consumer.buffer
        position = None if task.source in buffer.coming else buffer.position(task.source)
        if task.limit is None or position is None or task.rebuild.is_active:
            return False
        if isinstance(task, BackfillTask):
            position = task.left.start if task.left else task.limit
        return position >= task.limit and task.source not in self._tasks.commit_cycle.changed

    async def _look_up(self, waiting: list[Task]) -> bool:
        """Read what other workers have committed. Returns False if the cluster does not answer."""
        topology = self._tasks.layout.topology
        try:
            if any(isinstance(task, BackfillTask) for task in waiting):
                # First, since an offset passes a boundary only after the notes are written.
                self._positions = await self._app.positions()
            if any(topology.feeds_state(task.source.topic) for task in waiting):
                await self._notes.catch_up()
        except AegisError as error:
            if not error.retriable:
                raise
            return False
        finally:
            self._poll_at = self._now() + POLL_S
        return True

    async def _advance(self, task: Task) -> bool:
        """Do a task's next step. Returns whether it has crossed its boundary."""
        layout = self._tasks.layout
        topic, partition = task.source
        count = task.context.placement.partitions
        next_count = min(n for n in layout.counts_of(topic) if n > count)
        if not layout.topology.feeds_state(topic):
            # Other workers wait for its committed offset, which markers alone would not move.
            self._tasks.commit_cycle.add(task)
            _place(task, Placement(next_count))
            return True
        handover = Handover(self._app.logs([topic])[TopicPartition(topic, 0)], count)
        if isinstance(task, BackfillTask):
            if not self._is_filled_across(handover, topic):
                task.limit = None
                return False
            next_count = _next_count(self._notes.of(handover), next_count)
            handover = handover._replace(fill=self._generation)
            if (end := layout.end_before(task.source, count)) > (task.limit or 0):
                task.limit = end
                return False
        notes = self._notes.of(handover)
        # A task that has reached the boundary under an earlier topology may have a backfill to do.
        notes = {p: n for p, n in notes.items() if n.has_left or n.generation >= self._generation}
        if partition < count and partition not in notes:
            self._reach(task, handover, next_count)
        elif len(notes) < count:
            self._wait(topic, handover, {*range(count)} - notes.keys())
        elif partition < count and not notes[partition].has_left:
            await self._leave(task, handover, notes)
        elif staying := {p for p, note in notes.items() if not note.has_left}:
            self._wait(topic, handover, staying)
        else:
            await self._arrive(task, handover, notes)
            return True
        return False

    def _is_filled_across(self, handover: Handover, topic: str) -> bool:
        """Whether the application was past a boundary when its backfill began. All tasks come to
        the same answer, since none leaves before all have ended their backfills."""
        if self._notes.of(handover._replace(fill=self._generation)):
            return True
        if left := [note for note in self._notes.of(handover).values() if note.has_left]:
            return any(note.generation < self._generation for note in left)
        return any(
            position.offset > self._tasks.layout.end_before(partition, handover.partitions)
            for partition, position in self._positions.items()
            if partition.topic == topic
        )

    def _reach(self, task: Task, handover: Handover, next_count: int) -> None:
        counts = [
            n for n in self._tasks.layout.counts_of(task.source.topic) if n > handover.partitions
        ]
        _flush(task)
        found = check_keys(task.context, [handover.partitions, *counts])
        note = Note(self._generation, next_count, task.time.watermark, task.context.stamp, *found)
        self._send(task, handover, note)

    async def _leave(self, task: Task, handover: Handover, notes: Mapping[int, Note]) -> None:
        cycle = self._tasks.commit_cycle
        topic, partition = task.source
        if await _align(task, notes):
            cycle.add(task)
            return
        if Databases.unwritten([task]):  # the rows of a key's next task must come after these
            return
        next_count = _next_count(notes)
        if task.source in self._tasks.stores:
            changelog = self._tasks.layout.topology.changelog_topic(topic)
            prefix = exports.export_prefix(*handover, partition)
            end = max(task.position, task.limit or 0)
            moves_keys = not any(note.keeps_keys for note in notes.values())
            _flush(task)
            for owner, name, value in exports.split(
                task.context, self._generation, next_count, end, moves_keys=moves_keys
            ):
                cycle.note(TopicPartition(changelog, owner), record_key(prefix + name), value)
                await self._spill_if_due(task)
            _reopen(task)
        if partition == 0 and handover.fill == MAIN:
            added = (TopicPartition(topic, n) for n in range(handover.partitions, next_count))
            cycle.announce(task, map(str, added))
        note = structs.replace(notes[partition], generation=self._generation, has_left=True)
        self._send(task, handover, note)

    async def _arrive(self, task: Task, handover: Handover, notes: Mapping[int, Note]) -> None:
        next_count = _next_count(notes)
        if task.source.partition < next_count:
            await _align(task, notes)
            # Joins sort its next records after all earlier ones.
            task.reach(max(note.stamp for note in notes.values()) + 1)
            if task.source in self._tasks.stores:
                await self._merge(task, handover)
        has_moved = any(note.has_keys for note in notes.values())
        is_checked = task.context.placement.is_checked or has_moved
        is_checked &= not any(note.keeps_keys for note in notes.values())
        _place(task, Placement(next_count, is_checked))
        self._tasks.commit_cycle.add(task)
        self._warn_at.pop(handover, None)
        if task.source in self._tasks.stores and has_moved and not task.source.partition:
            text = "%s has moved its state from %d to %d partitions of %s."
            LOG.info(text, self._app.id, handover.partitions, next_count, task.source.topic)

    async def _merge(self, task: Task, handover: Handover) -> None:
        _flush(task)
        # The task's own file lacks what others have written to its changelog while it ran.
        async with self._tasks.files.copy_of(task.source) as copy:
            for sender in range(handover.partitions):
                prefix = exports.export_prefix(*handover, sender)
                rows = copy.scan(prefix, prefix_end(prefix))
                export = [(name.removeprefix(prefix), value) for name, value in rows]
                try:
                    for _ in exports.merge(task.context, self._tasks.layout.deployment, export):
                        await self._spill_if_due(task)
                except exports.SplitKey as split:
                    raise split_key_error(task.context, *split.args) from None
                for name, _ in rows:
                    task.state.delete(name)
        exports.end_merges(task.context)
        _reopen(task)

    async def _spill_if_due(self, task: Task) -> None:
        if len(task.state.changes) >= STREAM_STORE_ROWS_WAITING:
            await task.context.spill()

    def _send(self, task: Task, handover: Handover, note: Note) -> None:
        self._notes.send(self._tasks.commit_cycle, handover, task.source.partition, note)
        self._tasks.commit_cycle.add(task)

    def _wait(self, topic: str, handover: Handover, awaited: set[int]) -> None:
        if self._now() >= self._warn_at.setdefault(handover, self._now() + WARN_EVERY_S):
            self._warn_at[handover] = self._now() + WARN_EVERY_S
            LOG.warning(
                "%s reads on in %s once the task of partition %d has processed the records from"
                " before the topic grew, and has handed over its state. `aegis explain group %s`"
                " names its worker.",
                *(self._app.id, topic, min(awaited), self._app.id),
            )


def _next_count(notes: Mapping[int, Note], *others: int) -> int:
    """Tasks may differ if retention has dropped a boundary between their notes."""
    return min([*others, *(note.next_count for note in notes.values())])


async def _align(task: Task, notes: Mapping[int, Note]) -> bool:
    """Move a task to the latest watermark and stamp. Returns whether its watermark has moved."""
    task.reach(max(note.stamp for note in notes.values()))
    watermark = max(note.watermark for note in notes.values())
    if is_later := watermark > task.time.watermark:
        task.time.follow(watermark)
        await task.settle()
    return is_later


def _place(task: Task, placement: Placement) -> None:
    """Note that a task has crossed a boundary."""
    task.context.placement = placement
    if task.context.topology.stateful(task.source.topic):
        _flush(task)
        task.state.put(task.placement_key, pack([*placement]))
        _reopen(task)


def _flush(task: Task) -> None:
    for step in task.steps:
        step.flush()


def _reopen(task: Task) -> None:
    """Make the steps again, since their stored state was changed past their caches."""
    written = [sink.written for sink in task.table_sinks]
    task.build_steps()
    for sink, number in zip(task.table_sinks, written, strict=True):
        sink.written = number
