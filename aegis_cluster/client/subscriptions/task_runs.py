"""A consumer's state for those of its messages that are tasks.

A task is a message with a header of options (`terms`), whose state and result the cluster keeps in
the topic's *task table*. One queue holds that table. A new queue with the same handler can take it
over, which is called a succession.
"""

from __future__ import annotations

import hashlib
import logging
import math
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from types import FunctionType
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.client.tasks.calls import TaskClient
from aegis_cluster.client.tasks.ids import id_at, id_named
from aegis_cluster.errors import AegisError
from aegis_cluster.wire.task_header import NAME_CHARS_MAX, TaskHeader, function_in, header_in

if TYPE_CHECKING:
    from aegis_cluster.client.session import Session
    from aegis_cluster.client.subscriptions.calls import SubscriptionCalls
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.records import Record, RecordColumns

ASK_AGAIN_S: Final = 5.0
DECLARE_S: Final = 1.0

log = logging.getLogger(__name__)


@dataclass(slots=True, eq=False)
class TaskRun:
    """One delivery of a task."""

    id: str
    header: TaskHeader
    is_cancelled: bool = False
    enqueued: dict[tuple[str, LogId, str], None] = field(default_factory=dict)
    """The topics, first logs and keys of the tasks that its handler has enqueued by their IDs."""

    @classmethod
    def of(cls, topic: str, log: LogId, record: Record) -> TaskRun | None:
        """Return None for a message that is no task."""
        header = header_in(record.headers)
        if header is None:
            return None
        if header.terms.name:
            return cls(id_named(topic, header.terms.name), header)
        return cls(id_at(topic, log, record.offset, record.timestamp_ms), header)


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
) -> set[int]:
    """Return the offsets of the cancelled tasks among these records."""
    from aegis_cluster.client.tasks.task import Task

    runs = {record.offset: run for record in records if (run := TaskRun.of(topic, log, record))}
    statuses = await map_concurrently(lambda run: Task(session, run.id).status(), runs.values())
    return {at for at, status in zip(runs, statuses, strict=True) if status.state == "cancelled"}


def name_of_handler(handler: object) -> str:
    """Return a name by which a handler is recognised in another version of its program."""
    while isinstance(handler, partial):
        handler = handler.func
    named = handler if hasattr(handler, "__qualname__") else type(handler)
    name = f"{getattr(named, '__module__', '')}.{getattr(named, '__qualname__', '')}"
    if isinstance(named, FunctionType) and named.__name__ == "<lambda>":
        name += repr((named.__code__.co_names, named.__code__.co_freevars))
    return hashlib.blake2b(name.encode(errors="replace"), digest_size=16).hexdigest()


class TaskTableBinder:
    """Asks for the task table of a topic, for a queue that does not have it."""

    def __init__(self, calls: SubscriptionCalls) -> None:
        self._calls = calls
        self._again_at = {False: -math.inf, True: -math.inf}
        self._holder = ""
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
        """Ask the coordinator to let this queue keep the states of its topic's tasks.

        has_seen_tasks: otherwise they may hide behind a long backlog, if the topic has any.
        """
        cluster = self._calls.cluster
        topic = self._calls.topic
        name = self._calls.name
        if cluster.now() < self._again_at[has_seen_tasks]:
            return
        tasks = TaskClient(cluster, await cluster.topic(topic, deadline))
        handler = self._calls.handler
        holder = await tasks.bind(name, deadline, creates=has_seen_tasks, handler=handler)
        if has_seen_tasks and holder not in (name, self._holder):
            self._holder = holder
            log.warning(
                "The queue %s keeps the states of the tasks of %s, so %s gets them as plain"
                " messages: it stores no results, and ignores priorities and cancellations. If"
                " it should run them instead, delete the other queue. With skip_cancelled=True,"
                " it leaves out cancelled tasks.",
                *(holder, topic, name),
            )
        self._again_at[has_seen_tasks] = cluster.now() + (ASK_AGAIN_S if has_seen_tasks else 1.0)
