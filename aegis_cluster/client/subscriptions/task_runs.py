"""What a consumer knows of the tasks among its messages."""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from aegis_cluster import versions
from aegis_cluster.client.tasks.calls import TaskCalls
from aegis_cluster.client.tasks.ids import id_at, id_named
from aegis_cluster.wire.task_header import TaskHeader, header_in

if TYPE_CHECKING:
    from aegis_cluster.client.subscriptions.calls import SubscriptionCalls
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.records import Record, RecordColumns

ASK_AGAIN_S: Final = 5.0

log = logging.getLogger(__name__)


@dataclass(slots=True, eq=False)
class TaskRun:
    """One delivery of a task."""

    id: str
    header: TaskHeader
    is_cancelled: bool = False

    @classmethod
    def of(cls, topic: str, log: LogId, record: Record) -> TaskRun | None:
        """Return None for a message that is no task."""
        header = header_in(record.headers)
        if header is None:
            return None
        if header.terms.name:
            return cls(id_named(topic, header.terms.name), header)
        return cls(id_at(topic, log, record.offset, record.timestamp_ms), header)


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


class Binding:
    """Asks for the task table of a topic, for a queue that does not have it."""

    def __init__(self, calls: SubscriptionCalls) -> None:
        self._calls = calls
        self._again_at = {False: -math.inf, True: -math.inf}
        self._holder = ""

    async def bind(self, deadline: float, *, has_seen_tasks: bool) -> None:
        """Ask the coordinator to let this queue keep the states of its topic's tasks.

        has_seen_tasks: otherwise they may hide behind a long backlog, if the topic has any.
        """
        cluster = self._calls.cluster
        topic = self._calls.topic
        name = self._calls.name
        if cluster.now() < self._again_at[has_seen_tasks]:
            return
        if has_seen_tasks and not versions.may_write(versions.TASKS, cluster.metadata.release):
            await cluster.refresh([], deadline)
        if versions.may_write(versions.TASKS, cluster.metadata.release):
            tasks = TaskCalls(cluster, await cluster.topic(topic, deadline))
            holder = await tasks.bind(name, deadline, creates=has_seen_tasks)
            if has_seen_tasks and holder not in (name, self._holder):
                self._holder = holder
                log.warning(
                    "The queue %s keeps the states of the tasks of %s, so %s gets them as plain"
                    " messages: it stores no results, and ignores priorities and cancellations. If"
                    " it should run them instead, delete the other queue.",
                    *(holder, topic, name),
                )
        self._again_at[has_seen_tasks] = cluster.now() + (ASK_AGAIN_S if has_seen_tasks else 1.0)
