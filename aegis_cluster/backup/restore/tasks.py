"""Restores the progress of a topic's tasks beside its records, so that no finished one runs again.

The queue that had the tasks is created paused, before the topic has records. Results stay in the
backup, except those that workflows need.
"""

from __future__ import annotations

import hashlib
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Final

from aegis_cluster.backup.restore.workflows import SavedWorkflow, WorkflowRestore, read_workflows
from aegis_cluster.broker.delayed.timetable import Timetable
from aegis_cluster.broker.subscriptions.ranges import Ranges
from aegis_cluster.broker.subscriptions.table import SubscriptionStateMachine
from aegis_cluster.client.message import now_ms
from aegis_cluster.client.publish.delayed import TIMESTAMP_AT_DELIVERY, DeliveryTime
from aegis_cluster.client.subscriptions.calls import SubscriptionCalls
from aegis_cluster.client.subscriptions.descriptions import PersistentConfig
from aegis_cluster.client.tasks.calls import task_client_for_writing
from aegis_cluster.client.tasks.enqueueing import TaskNaming, send_named
from aegis_cluster.ids import DELAYED_TOPIC, SUBSCRIPTIONS_TOPIC
from aegis_cluster.limits import KIB, MIB, TASKS_AT_ONCE_MAX
from aegis_cluster.wire.batch import decode_columns
from aegis_cluster.wire.messages.delayed import SCHEDULE
from aegis_cluster.wire.messages.subscription_admin import Parked, ResetSubscription
from aegis_cluster.wire.messages.subscriptions import (
    OpenSubscription,
    QueueSettings,
    Range,
    StartOffset,
)
from aegis_cluster.wire.messages.tasks import CancelTasks, key_at, key_named
from aegis_cluster.wire.messages.workflows import MAIL, Enqueue, Publish
from aegis_cluster.wire.partitioner import partition_for
from aegis_cluster.wire.payload import TASK_HEADER
from aegis_cluster.wire.task_header import header_in
from aegis_cluster.wire.task_records import TaskRecords

if TYPE_CHECKING:
    from collections.abc import Iterator

    from aegis_cluster.backup.restore.logs import SavedCluster
    from aegis_cluster.broker.subscriptions.subscription import Subscription
    from aegis_cluster.broker.subscriptions.table import SubscriptionTable
    from aegis_cluster.broker.subscriptions.tasks.table import TaskTable
    from aegis_cluster.client.session import Session
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.messages.delayed import Schedule

ROWS_MAX: Final = 20_000
"""The ranges and failed tasks that fit one request."""
REASONS_CHARS: Final = 64 * KIB


@dataclass
class SavedTasks:
    """The state of a topic's tasks in a backup.

    queue: None if no queue had them.
    delayed: the tasks that had not reached the topic, each with its due time and unique name.
    other_delayed: the number of further delayed messages.
    """

    source: TopicInfo
    table: TaskTable
    queue: Subscription | None
    delayed: list[tuple[Schedule, int, str]] = field(default_factory=list)
    other_delayed: int = 0
    workflows: list[SavedWorkflow] = field(default_factory=list)

    @property
    def queue_name(self) -> str:
        """The name of the queue, even of a deleted one whose finished tasks are remembered."""
        return self.table.ownership.key.name if self.queue or self.table.finished else ""


def read_tasks(saved: SavedCluster, source: TopicInfo) -> SavedTasks | None:
    """Return None if the topic had no tasks. Raises `BackupDamaged`."""
    coordinators = saved.table.topics.get(SUBSCRIPTIONS_TOPIC)
    for placed in coordinators.partitions if coordinators else ():
        tables = saved.replay(placed.log_id).run().state.of(SubscriptionStateMachine).table
        for key, table in tables.task_tables.items():
            if table.ownership.log == source.identity and table.is_current:
                tasks = SavedTasks(source, table, tables.subscriptions.get(key))
                _read_delayed(saved, tables, tasks)
                return tasks
    return None


def _read_delayed(saved: SavedCluster, tables: SubscriptionTable, tasks: SavedTasks) -> None:
    source = tasks.source
    if (later := saved.table.topics.get(DELAYED_TOPIC)) is None:
        return
    log = later.partitions[partition_for(source.name.encode(), len(later.partitions))].log_id
    timetable = Timetable(None)
    timetable.leave_out(lambda target: target != source.identity)
    with closing(timetable.file):
        for frames in saved.backup.frames(saved.log(log)):
            timetable.add_frames(frames)
        tasks.workflows += read_workflows(tasks.table, timetable)
        mail = map(MAIL.decode, tasks.table.workflows.mail.values())
        notes = [sent.note for sent in mail if sent.log == source.identity]
        waiting = [
            *_waiting_in(timetable, source.identity),
            *(
                (value or b"", saved.backup.manifest.time_ms)
                for posted in tables.outbox
                if posted.target == (source.name, source.identity)
                for value in decode_columns(posted.batch).values
            ),
            *(
                (note.schedule, saved.backup.manifest.time_ms)
                for note in notes
                if isinstance(note, Publish | Enqueue)
            ),
        ]
        for value, stored_ms in waiting:
            schedule = SCHEDULE.decode(value)
            header = header_in(schedule.headers)
            if header is None or not header.terms.name:
                tasks.other_delayed += 1
                continue
            key = key_named(header.terms.name)
            rows = [
                *timetable.rows_of(source.identity, [key], 0, 0),
                *tasks.table.rows.get(key, ()),
            ]
            records = TaskRecords.decode(rows)
            if records.outcome is None and records.placement is None:
                unique = records.submission.unique if records.submission else ""
                due_ms = schedule.at_ms or stored_ms + schedule.delay_ms
                tasks.delayed.append((schedule, due_ms, unique))


def _waiting_in(timetable: Timetable, target: LogId) -> Iterator[tuple[bytes, int]]:
    after = (0, -1)
    while entries := timetable.page(target, after, 1_000, 8 * MIB):
        yield from ((entry.schedule, entry.stored_ms) for entry in entries)
        after = (entries[-1].due_ms, entries[-1].id)


class TaskRestore:
    """Brings saved tasks into the restored topic. Each step may be repeated.

    notes: sentences for the operator.
    """

    def __init__(self, session: Session, tasks: SavedTasks, backup: str) -> None:
        self._session = session
        self._tasks = tasks
        self._token = hashlib.blake2b(backup.encode(), digest_size=15).hexdigest()
        self.notes: list[str] = []

    async def create_queue(self, topic: TopicInfo) -> None:
        tasks = self._tasks
        if not tasks.queue_name:
            return
        calls = SubscriptionCalls(self._session.cluster, topic.name, tasks.queue_name)
        deadline = self._session.deadline(None)
        queue = tasks.queue
        rules = PersistentConfig().rules if queue is None else QueueSettings(*queue.rules)
        rules.paused = True
        starts = tuple(StartOffset(placed.log_id, 0) for placed in topic.partitions)
        definition = "" if queue is None else queue.definition
        request = OpenSubscription(
            *calls.key, "have", f"{self._token}/0", rules, starts, False, (), definition
        )
        token = (await calls.ask(request, deadline)).token
        name = f"The queue {calls.name} of {topic.name}"
        if not token.startswith(self._token):
            self.notes.append(f"{name} exists already, and keeps its own progress.")
            return
        reset, is_exact = self._progress(calls, topic)
        await calls.ask(reset, deadline)
        client = await task_client_for_writing(self._session, topic.name, deadline)
        await client.bind(calls.name, deadline, creates=True)
        client.holder = calls.name
        await client.bind(calls.name, deadline, creates=True, handler=tasks.table.handler)
        effect = (
            "the tasks that were unfinished at the time of the backup, and no others"
            if is_exact
            else "all tasks from the first unfinished one on, even finished and cancelled ones"
        )
        self.notes.append(
            f"{name} is paused. `aegis queue resume {topic.name} {calls.name}` runs {effect}."
            " Tasks have new IDs unless they had a name, and their results are not restored."
        )

    def _progress(
        self, calls: SubscriptionCalls, topic: TopicInfo
    ) -> tuple[ResetSubscription, bool]:
        """Return the request that restores the progress, and whether it has all of that."""
        starts = []
        finished = []
        parked = []
        for old, new in zip(self._tasks.source.partitions, topic.partitions, strict=True):
            done = self._finished_in(old.log_id)
            failed = self._failed_in(old.log_id)
            start = min([done.next_missing(0), *failed])
            starts.append(StartOffset(new.log_id, start))
            finished += [
                Range(new.log_id, max(first, start), end) for first, end in done if end > start
            ]
            parked += [
                Parked(new.partition, new.log_id, offset, 1, reason, 0)
                for offset, reason in failed.items()
            ]
        for row in parked:
            row.reason = row.reason[: REASONS_CHARS // len(parked)]
        is_exact = len(finished) + len(parked) <= ROWS_MAX
        details = (tuple(finished), tuple(parked)) if is_exact else ((), ())
        reset = ResetSubscription(*calls.key, f"{self._token}/1", tuple(starts), False, *details)
        return reset, is_exact

    def _finished_in(self, log: LogId) -> Ranges:
        table = self._tasks.table
        queue = self._tasks.queue
        done = Ranges()
        settled = [run[1:] for run in (queue.settled_runs() if queue else ()) if run.log == log]
        failed = [(offset, offset + 1) for offset in self._failed_in(log)]
        for span in (
            *settled,
            *failed,
            *table.cancelled.get(log, ()),
            *table.finished.get(log, ()),
        ):
            done.add(*span)
        return done

    def _failed_in(self, log: LogId) -> dict[int, str]:
        """Return the errors of the failed tasks that have no dead letters."""
        queue = self._tasks.queue
        if queue is None or (progress := queue.progress.get(log)) is None:
            return {}
        parked = {offset: entry.reason for offset, entry in progress.parked.items()}
        return parked | {offset: failure.error for offset, failure in progress.failures.items()}

    async def finish(self, topic: TopicInfo) -> None:
        """Restore what has to follow the records."""
        if not self._tasks.queue_name:
            await self._cancel(topic)
        session = self._session
        for schedule, due_ms, unique in self._tasks.delayed:
            header = header_in(schedule.headers)
            assert header is not None
            headers = [entry for entry in schedule.headers if entry[0] != TASK_HEADER]
            time_ms = schedule.timestamp_ms or TIMESTAMP_AT_DELIVERY
            when = DeliveryTime(max(0, due_ms - now_ms()), schedule.at_ms)
            naming = TaskNaming(when, header.terms.name, unique or None)
            row = (time_ms, schedule.key, schedule.value, headers)
            await send_named(session, topic.name, row, header, naming, session.deadline(None))
        if self._tasks.workflows:
            calls = await task_client_for_writing(session, topic.name, session.deadline(None))
            deadline = partial(session.deadline, None)
            restore = WorkflowRestore(calls, self._tasks.source, topic, deadline)
            count = await restore.run(self._tasks.workflows)
            self.notes.append(f"Workflows that are restored with their steps: {count:,}.")
        if count := len(self._tasks.delayed):
            self.notes.append(f"Delayed tasks that are restored with their times: {count:,}.")
        if count := self._tasks.other_delayed:
            self.notes.append(f"Delayed messages that are no tasks, and not restored: {count:,}.")

    async def _cancel(self, topic: TopicInfo) -> None:
        """Cancel tasks again that no queue has met yet."""
        session = self._session
        client = await task_client_for_writing(session, topic.name, session.deadline(None))
        keys = (
            key_at(new.log_id, offset)
            for old, new in zip(self._tasks.source.partitions, topic.partitions, strict=True)
            for span in self._tasks.table.cancelled.get(old.log_id, ())
            for offset in range(*span)
        )
        while some := tuple(islice(keys, TASKS_AT_ONCE_MAX)):
            await client.ask(CancelTasks, some, deadline=session.deadline(None))
