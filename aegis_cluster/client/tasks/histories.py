"""A worker's requests about the histories of its tasks. Those of many tasks are sent together."""

from __future__ import annotations

import uuid
from typing import TYPE_CHECKING, Final

import msgspec

from aegis_cluster import errors
from aegis_cluster.client.connection.coordinators import ask_coordinator
from aegis_cluster.client.tasks.batcher import Batcher
from aegis_cluster.client.tasks.calls import task_calls
from aegis_cluster.client.tasks.ids import parse_id
from aegis_cluster.errors import AegisError, MessageTooLarge, OutcomeUnknown, RequestTimeout
from aegis_cluster.limits import TASK_VALUE_BYTES_MAX
from aegis_cluster.wire.messages.tasks import history_key, in_chunks
from aegis_cluster.wire.messages.workflows import HeldTask, HistoryWrite, OpenWorkflows, RecordSteps

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Sequence

    from aegis_cluster.basics.concurrency.tasks import Tasks
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.session import Session
    from aegis_cluster.client.tasks.calls import TaskClient
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.messages.workflows import Entry, Mail, WorkflowReply

TIMEOUT_S: Final = 60.0
"""A finished step is worth waiting out a failover."""
OPEN_BYTES: Final = 2_000
"""Counts for each history that is opened, so that a lookup has space for most of them."""
_ENCODE: Final = msgspec.msgpack.Encoder().encode


class QueueHistories:
    """The requests of all workers of a session for one queue.

    queue: its topic, name and token.
    """

    def __init__(self, cluster: ClusterClient, queue: tuple[str, str, str], tasks: Tasks) -> None:
        self._cluster = cluster
        self._queue = queue
        self.opens = Batcher(self.open, RequestTimeout, tasks)
        self.writes = Batcher(self.record, OutcomeUnknown, tasks)

    def end(self, error: AegisError) -> None:
        self.opens.end(error)
        self.writes.end(error)

    async def open(
        self, tasks: list[tuple[HeldTask, bool]], deadline: float
    ) -> Sequence[WorkflowReply]:
        request = OpenWorkflows(*self._queue, tuple(tasks), cleans_up=True)
        return (await ask_coordinator(self._cluster, request, deadline)).replies

    async def record(self, writes: list[bytes], deadline: float) -> Sequence[WorkflowReply]:
        parts = in_chunks(_ENCODE([msgspec.Raw(write) for write in writes]))
        request = RecordSteps(*self._queue)
        return (await ask_coordinator(self._cluster, request, deadline, parts=parts)).replies


class HistoryClient:
    """Reads and extends the history of a task, for as long as one delivery has its lock."""

    def __init__(self, calls: TaskClient, queue: QueueHistories, task: HeldTask) -> None:
        self._calls = calls
        self._queue = queue
        self._task = task
        self._writer = uuid.uuid4().int % 2**61 + 1
        self._number = 0

    @classmethod
    async def of(
        cls,
        session: Session,
        queue: tuple[str, str, str],
        task_id: str,
        lock: tuple[LogId, int, int, int],
    ) -> HistoryClient:
        """Connect a delivery.

        queue: its topic, name and token.
        """
        deadline = session.deadline(None)
        calls = await task_calls(session, queue[0], deadline)
        if queue not in calls.histories:
            calls.histories[queue] = QueueHistories(session.cluster, queue, calls.background)
        task = parse_id(task_id)
        assert task is not None
        return cls(calls, calls.histories[queue], HeldTask(task.key, *lock[:3]))

    def _deadline(self) -> float:
        return self._calls.cluster.now() + TIMEOUT_S

    async def read(self, *, begins: bool = True) -> WorkflowReply:
        """Return the whole history. Raises `LockLost`."""
        item = (self._task, begins)
        reply = await self._queue.opens.call(item, OPEN_BYTES, self._deadline())
        if reply.is_cut:
            (reply,) = await self._queue.open([item], self._deadline())
        return accepted(reply)

    def write(
        self, entries: Sequence[Entry], mail: Sequence[Mail] = ()
    ) -> asyncio.Future[WorkflowReply]:
        """Store entries with their mail; see `accepted`. Raises `MessageTooLarge`."""
        self._number += 1
        write = HistoryWrite(self._task, self._writer, self._number, tuple(entries), tuple(mail))
        data = _ENCODE(write)
        if len(data) > TASK_VALUE_BYTES_MAX:
            raise MessageTooLarge(
                f"The step {entries[-1].name!r} has {len(data):,} bytes with all that it sends, and"
                f" may have {TASK_VALUE_BYTES_MAX:,}. Store the data elsewhere, and give a"
                " reference to it."
            )
        return self._queue.writes.submit(data, len(data), self._deadline())

    async def begin_again(self, start: Entry) -> None:
        """Replace the history with this entry, and the signals that no wait has received."""
        self._number += 1
        write = HistoryWrite(self._task, self._writer, self._number, (start,), continues=True)
        (reply,) = await self._queue.record([_ENCODE(write)], self._deadline())
        accepted(reply)

    async def until_news(self, seen: int) -> None:
        """Wait until the history may have more signals and reports than these."""
        await self._calls.watcher.wait(history_key(self._task.key), seen)


def accepted(reply: WorkflowReply) -> WorkflowReply:
    """Return a reply, or raise its refusal."""
    if reply.refusal is None:
        return reply
    name, text = reply.refusal
    kind = getattr(errors, name, None)
    raise (kind if isinstance(kind, type) and issubclass(kind, AegisError) else AegisError)(text)
