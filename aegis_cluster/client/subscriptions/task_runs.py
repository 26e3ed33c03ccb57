"""A consumer's state for those of its messages that are tasks.

A task is a message with a header of options (`terms`), whose state and result the cluster keeps in
the topic's *task table*. One queue holds that table; see `renaming`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.client.subscriptions.renaming import (
    holder_of,
    rightful_queue,
    second_queue_error,
)
from aegis_cluster.client.tasks.calls import TaskClient, task_calls
from aegis_cluster.client.tasks.ids import id_of
from aegis_cluster.errors import AegisError
from aegis_cluster.limits import TASKS_AT_ONCE_MAX
from aegis_cluster.wire.messages.tasks import State, key_at, key_named
from aegis_cluster.wire.task_header import NAME_CHARS_MAX, TaskHeader, function_in, header_in

if TYPE_CHECKING:
    from aegis_cluster.client.session import Session
    from aegis_cluster.client.subscriptions.calls import SubscriptionCalls
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.records import Record, RecordColumns

ASK_AGAIN_S: Final = 1.0
DECLARE_S: Final = 1.0


@dataclass(slots=True, eq=False)
class TaskRun:
    """One delivery of a task."""

    id: str
    header: TaskHeader
    is_cancelled: bool = False
    enqueued: dict[tuple[str, LogId, str], None] = field(default_factory=dict)
    """The topics, first logs and keys of the tasks that its handler has enqueued by their IDs."""

    @classmethod
    def of(cls, topic: TopicInfo, log: LogId, record: Record) -> TaskRun | None:
        """Return None for a message that is no task."""
        header = header_in(record.headers)
        if header is None:
            return None
        return cls(id_of(topic, log, record, header), header)


def counted_function(message: Any) -> str:
    """Return the function under which the runs of a message are counted; "" if there is none."""
    return ((message.task and function_in(message.headers)) or "")[:NAME_CHARS_MAX]


def headers_in(batches: Sequence[RecordColumns]) -> list[TaskHeader | None]:
    """Return the header of each message; an empty list if none is a task."""
    found: list[TaskHeader | None] = []
    for batch in batches:
        headers = batch.headers if batch.has_headers else [[]]
        if headers.count(headers[0]) == len(headers):
            found += [header_in(headers[0])] * len(batch)
        else:
            found += map(header_in, headers)
    return found if any(found) else []


async def cancelled_offsets(
    session: Session, topic: str, log: LogId, records: Sequence[Record]
) -> set[int] | None:
    """Return the offsets of the cancelled tasks among these records; None if none is a task."""
    keys: list[tuple[int, str]] = []
    for record in records:
        if (header := header_in(record.headers)) is not None:
            keys.append((record.offset, key_at(log, record.offset)))
            if header.terms.name:
                keys.append((record.offset, key_named(header.terms.name)))
    if not keys:
        return None
    deadline = session.deadline(None)
    tasks = await task_calls(session, topic, deadline)
    cancelled = set()
    for start in range(0, len(keys), TASKS_AT_ONCE_MAX):
        offsets, asked = zip(*keys[start : start + TASKS_AT_ONCE_MAX], strict=True)
        views = zip(offsets, await tasks.views(asked, deadline), strict=True)
        cancelled |= {offset for offset, view in views if view.state == State.CANCELLED}
    return cancelled


class TaskTableBinder:
    """Asks for the task table of a topic, for a queue that does not have it."""

    def __init__(self, calls: SubscriptionCalls) -> None:
        self._calls = calls
        self._again_at = -math.inf
        self._rightful: str | None = None
        """The queue that has precedence, once that was looked up."""
        self._is_declared = not calls.handler

    async def declare_handler(self) -> None:
        """Name the handler to the coordinator of a queue that has the task table."""
        cluster = self._calls.cluster
        if not self._is_declared:
            with suppress(AegisError):  # it is tried again when the coordinator changes
                deadline = cluster.now() + DECLARE_S
                tasks = TaskClient(cluster, await cluster.topic(self._calls.topic, deadline))
                tasks.holder = self._calls.name
                await tasks.bind(tasks.holder, deadline, creates=False, handler=self._calls.handler)
                self._is_declared = True

    async def bind(self, deadline: float, *, has_seen_tasks: bool) -> None:
        """Ask the coordinator to let this queue run its topic's tasks. Raises `ConfigError` if it
        has met tasks that belong to another queue.

        has_seen_tasks: otherwise they may hide behind a long backlog, if the topic has any.
        """
        calls = self._calls
        cluster = calls.cluster
        if calls.is_observer or (not has_seen_tasks and cluster.now() < self._again_at):
            return
        if has_seen_tasks or self._rightful is None:
            holder = await holder_of(cluster, calls.topic, deadline)
            rightful = holder if holder == calls.name else await rightful_queue(calls, deadline)
            self._rightful = rightful or calls.name
        holder = self._rightful
        if holder == calls.name:
            tasks = TaskClient(cluster, await cluster.topic(calls.topic, deadline))
            bind = partial(tasks.bind, calls.name, deadline, handler=calls.handler)
            holder = await bind(creates=has_seen_tasks, is_new=True)
            if has_seen_tasks and not holder:  # release 0.7 gives a new queue no unowned table
                holder = await bind(creates=True)
        if has_seen_tasks and holder != calls.name:
            raise second_queue_error(calls.topic, calls.name, holder)
        self._again_at = cluster.now() + ASK_AGAIN_S
