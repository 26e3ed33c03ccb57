"""Calls to the coordinator that has a topic's task table: the states and results of its tasks.

The table is held by the queue that runs the tasks, and also stores values under IDs that programs
choose. A named task is identified by a name, not by its offset, and travels as a schedule: an
encoded delayed message in the internal topic `DELAYED_TOPIC`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, TypeVar

import msgspec

from aegis_cluster.basics.concurrency.backoff import RetryDelays
from aegis_cluster.basics.concurrency.tasks import Tasks
from aegis_cluster.client.connection import coordinators
from aegis_cluster.client.connection.retries import RETRY_BACKOFF
from aegis_cluster.client.tasks.batcher import Batcher
from aegis_cluster.client.tasks.watcher import TaskWatcher
from aegis_cluster.errors import (
    AegisError,
    Misuse,
    OutcomeUnknown,
    RequestTimeout,
    SubscriptionNotFound,
    TopicNotFound,
)
from aegis_cluster.ids import DELAYED_TOPIC
from aegis_cluster.wire.messages.base import Message
from aegis_cluster.wire.messages.tasks import (
    AskTasks,
    BindTasks,
    ChangeValues,
    EnqueueTasks,
    NamedTask,
    TaskRequest,
    TaskView,
    UseTasks,
    ValueChange,
    WatchReply,
    WatchTasks,
    in_chunks,
)

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.session import Session
    from aegis_cluster.wire.descriptions import TopicInfo

R = TypeVar("R", bound=Message)

WATCH_S: Final = 30.0
"""The longest duration of a request that waits. The coordinator answers after half of it."""
REMIND_S: Final = 1.0
ROW_BYTES: Final = 50
"""About the size of a task in a request, without its names and data."""


class TaskClient:
    """The calls about one topic. A later topic of the same name needs another object."""

    def __init__(self, cluster: ClusterClient, info: TopicInfo) -> None:
        self.cluster = cluster
        self.info = info
        """The topic as it was at first, for what never changes."""
        self.topic = info.name
        self.log = info.identity
        self.is_used = False
        """Whether the task table is known to exist."""
        self.is_provided = False
        """Whether a `TaskQueue` has made sure that the tasks have a queue."""
        self._used_at = 0.0
        self.workers_looked_at = -math.inf
        self.holder = ""
        """The queue that is known to have the task table."""
        self.cursors: dict[str, Any] = {}
        """By the IDs of the last tasks of recent pages, where the next pages begin."""
        self.histories: dict[tuple[str, str, str], Any] = {}
        """The `QueueHistories` of workers, by the topic, name and token of their queue."""
        self.background = Tasks()
        self._views = Batcher(self._describe, RequestTimeout, self.background)
        self._named = Batcher(self._enqueue, OutcomeUnknown, self.background)
        self._values = Batcher(self._change, OutcomeUnknown, self.background)
        self._uses = Batcher(self._use, RequestTimeout, self.background)

    @cached_property
    def watcher(self) -> TaskWatcher:
        return TaskWatcher(self._watch, self.background)

    async def ask(
        self, kind: type[TaskRequest[R]], *fields: Any, deadline: float, **options: Any
    ) -> R:
        """Send a request with these further fields to wherever the task table is."""
        while True:
            request = kind(self.topic, self.holder, self.log, *fields)
            try:
                return await coordinators.ask_coordinator(
                    self.cluster, request, deadline, **options
                )
            except SubscriptionNotFound as moved:
                self.holder = moved.details["holder"]
            except TopicNotFound:
                await self.cluster.refresh([self.topic], deadline)  # for the next call
                raise

    async def close(self) -> None:
        error = Misuse("The engine was closed while this call waited for a task.")
        for part in (self._views, self._named, self._values, self._uses, self.watcher):
            part.end(error)
        for histories in self.histories.values():
            histories.end(error)
        await self.background.close()

    # ---- calls

    async def use(self, deadline: float) -> None:
        """Create the task table, unless it exists."""
        if not self.is_used:
            await self._uses.call(None, 0, deadline)

    def note_new_tasks(self) -> None:
        """Tell the coordinator now and then that tasks still come. If their queue was deleted
        meanwhile, it keeps them for the next one."""
        if self.cluster.now() >= self._used_at + REMIND_S:
            self._used_at = self.cluster.now()
            self.background.once("remind", self._remind)

    async def _remind(self) -> None:
        with suppress(AegisError):
            await self.ask(UseTasks, deadline=self.cluster.now() + WATCH_S)

    async def bind(
        self, queue: str, deadline: float, *, creates: bool, handler: str = "", is_new: bool = False
    ) -> str:
        """Give the task table to a queue, unless another has it. Returns its holder."""
        if creates:
            await coordinators.internal_topic(self.cluster, deadline, DELAYED_TOPIC)
        return (await self.ask(BindTasks, queue, creates, handler, is_new, deadline=deadline)).name

    async def view(self, key: str, deadline: float) -> TaskView:
        """Describe a task, with all its rows."""
        view = await self._views.call(key, ROW_BYTES + 4 * len(key), deadline)
        if any(row.data is None for row in view.rows):  # others have filled the reply
            (view,) = await self._describe([key], deadline)
        return view

    async def views(self, keys: Sequence[str], deadline: float) -> Sequence[TaskView]:
        """Describe up to `TASKS_AT_ONCE_MAX` tasks. Their rows may lack large data."""
        return await self._describe(list(keys), deadline) if keys else ()

    async def enqueue(self, task: NamedTask, schedule: bytes, deadline: float) -> tuple[str, bool]:
        size = ROW_BYTES + 4 * len(task.name + task.unique) + len(schedule)
        return await self._named.call((task, schedule), size, deadline)

    async def until_sent(self, deadline: float) -> None:
        """Wait until all tasks that were enqueued before are delayed messages, or in the topic.
        Those with a name pass through their coordinator's outbox. Raises `RequestTimeout`."""
        pauses = RetryDelays(RETRY_BACKOFF, deadline)
        unsent = set((await self.ask(AskTasks, (), deadline=deadline)).unsent)
        while unsent:
            await pauses.wait()
            if self.cluster.now() >= deadline:
                raise RequestTimeout(
                    f"The newest tasks of {self.topic} are stored, but have not reached it in time."
                    " Try again, or see `aegis cluster status`."
                )
            unsent &= set((await self.ask(AskTasks, (), deadline=deadline)).unsent)

    async def change(self, change: ValueChange, data: bytes, deadline: float) -> int:
        size = 2 * ROW_BYTES + 4 * len(change.key) + len(data)
        return await self._values.call((change, data), size, deadline)

    # ---- requests

    async def _use(self, callers: list[None], deadline: float) -> list[None]:
        await coordinators.internal_topic(self.cluster, deadline, DELAYED_TOPIC)
        if not self.is_used:
            await self.ask(UseTasks, deadline=deadline)
            self._used_at = self.cluster.now()
        self.is_used = True
        return callers

    async def _describe(self, keys: list[str], deadline: float) -> Sequence[TaskView]:
        return (await self.ask(AskTasks, tuple(keys), deadline=deadline)).views

    async def _enqueue(
        self, rows: list[tuple[NamedTask, bytes]], deadline: float
    ) -> Sequence[tuple[str, bool]]:
        tasks, schedules = zip(*rows, strict=True)
        parts = in_chunks(msgspec.msgpack.encode(schedules))
        return (await self.ask(EnqueueTasks, tasks, deadline=deadline, parts=parts)).tasks

    async def _change(
        self, rows: list[tuple[ValueChange, bytes]], deadline: float
    ) -> Sequence[int]:
        changes, values = zip(*rows, strict=True)
        parts = in_chunks(msgspec.msgpack.encode(values))
        return (await self.ask(ChangeValues, changes, deadline=deadline, parts=parts)).numbers

    async def _watch(self, *fields: Any) -> WatchReply:
        deadline = self.cluster.now() + 2 * WATCH_S
        return await self.ask(WatchTasks, *fields, deadline=deadline, ask_s=WATCH_S)


async def task_calls(session: Session, topic: str, deadline: float) -> TaskClient:
    """Return the client that all tasks of a topic share in a session. Raises `TopicNotFound`."""
    cluster = session.cluster
    info = cluster.metadata.topics.get(topic) or await cluster.topic(topic, deadline)
    calls: TaskClient | None = session.task_calls.get(topic)
    if calls is None or calls.log != info.identity:
        if calls is not None:
            calls.watcher.end(cluster.topic_gone_error(topic))
        calls = session.task_calls[topic] = TaskClient(cluster, info)
    return calls


async def task_client_for_writing(session: Session, topic: str, deadline: float) -> TaskClient:
    """Return the shared client of a topic, for writing."""
    calls = await task_calls(session, topic, deadline)
    try:
        await calls.use(deadline)
    except TopicNotFound:  # it may have been created again
        calls = await task_calls(session, topic, deadline)
        await calls.use(deadline)
    return calls


async def task_client_for_reading(
    session: Session, topic: str, deadline: float
) -> TaskClient | None:
    """Return the shared client of a topic, for reading; None if there is no such topic."""
    try:
        return await task_calls(session, topic, deadline)
    except TopicNotFound:
        return None
