"""An attempt's connection to its history, with what the coordinator has last said of it."""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final

from aegis_cluster import versions
from aegis_cluster.client.message import now_ms
from aegis_cluster.client.subscriptions.persistent import session_of
from aegis_cluster.client.tasks.histories import HistoryClient, accepted
from aegis_cluster.client.workflows.history import History
from aegis_cluster.errors import LockLost, MessageTooLarge, Misuse, WorkflowChanged
from aegis_cluster.limits import WORKFLOW_BYTES_MAX, WORKFLOW_ENTRIES_MAX
from aegis_cluster.wire.messages.workflows import too_long

if TYPE_CHECKING:
    from collections.abc import Sequence

    from aegis_cluster.client.session import Session
    from aegis_cluster.client.subscriptions.persistent import LeasedMessage
    from aegis_cluster.wire.messages.workflows import Entry, Mail, WorkflowReply

CONFIRMED_S: Final = 0.5
"""A step begins only so long after the coordinator has last confirmed the lock."""
WARNING_SHARE: Final = 0.75

log = logging.getLogger(__name__)


class Journal:
    """Reads and writes for one delivery. Its calls raise `LockLost`."""

    def __init__(
        self, session: Session, task_id: str, client: HistoryClient, reply: WorkflowReply, at: float
    ) -> None:
        self._session = session
        self._task_id = task_id
        self._client = client
        self._loop = asyncio.get_running_loop()
        self.history = History(reply.history)
        self.known_ms = 0
        """Until this time on the cluster's clock, the history has all signals and reports."""
        self._skipped_ms = reply.skipped_ms
        """Later jumps of that clock are left out, or they would end timers early."""
        self._has_news = False
        self._reply = reply
        self._note(reply, at)

    @classmethod
    async def open(cls, session: Session, message: LeasedMessage, *, begins: bool) -> Journal:
        """Read the history. Raises `Misuse` for a message that cannot have one."""
        if message.task_id is None:
            raise Misuse(
                "A workflow needs a task. Enqueue this message instead of publishing it, and let"
                " only one queue run the tasks of its topic."
            )
        if (consumer := session_of(message.subscription)) is None:
            raise LockLost("The worker has stopped.")
        queue = (message.topic, message.subscription.name, consumer.opened.token)
        client = await HistoryClient.of(session, queue, message.task_id, message.lock)
        asked_at = asyncio.get_running_loop().time()
        reply = await client.read(begins=begins)
        topic = session.cluster.metadata.topics.get(message.topic)
        if begins and topic is not None and topic.settings.compacts and reply.entries == reply.news:
            raise Misuse(
                f"The topic {message.topic!r} is compacted, so a later task with the same key"
                " would end this workflow. Give workflows a topic that is not compacted."
            )
        return cls(session, message.task_id, client, reply, asked_at)

    def _note(self, reply: WorkflowReply, asked_at: float) -> None:
        if _is_long(reply) and not _is_long(self._reply):
            why = too_long(reply.entries, reply.size)
            log.warning("The history of the task %s is nearly full. %s", self._task_id, why)
        self._reply = reply
        self._confirmed_at = asked_at
        self._answered_at = self._loop.time()
        # The nodes of release 0.7 do not tell their time.
        time_ms = reply.now_ms - self._jump_in(reply) if reply.now_ms else now_ms()
        self.known_ms = max(self.known_ms, time_ms)

    def _jump_in(self, reply: WorkflowReply) -> int:
        return max(0, reply.skipped_ms - self._skipped_ms)

    @property
    def now_ms(self) -> int:
        """The cluster's time, or a little less."""
        return self.known_ms + int((self._loop.time() - self._answered_at) * 1000)

    @property
    def news(self) -> int:
        return self.history.news

    @property
    def entries(self) -> int:
        return self._reply.entries

    @property
    def is_confirmed(self) -> bool:
        """Whether no other worker can have gone on with the run."""
        return self._loop.time() - self._confirmed_at <= CONFIRMED_S

    def check_space(self) -> None:
        """Raise `MessageTooLarge` if the result of a step could not be stored."""
        if self._reply.entries >= WORKFLOW_ENTRIES_MAX or self._reply.size >= WORKFLOW_BYTES_MAX:
            raise MessageTooLarge(too_long(self._reply.entries, self._reply.size))

    async def write(self, writes: Sequence[tuple[Sequence[Entry], Sequence[Mail]]]) -> None:
        """Store entries in their order, and read what has come. Raises `MessageTooLarge`."""
        asked_at = self._loop.time()
        sent: list[asyncio.Future[WorkflowReply]] = []
        try:
            for entries, mail in writes:
                sent.append(self._client.write(entries, mail))
            for write in sent:
                reply = accepted(await asyncio.shield(write))
        finally:
            for write in sent:
                if not write.done():
                    write.add_done_callback(_ignore)
        if reply.news > self.history.news:
            reply = await self._client.read()
            self.history.add_news(reply.history, self._jump_in(reply))
            self._has_news = True
        self._note(reply, asked_at)

    async def begin_again(self, start: Entry) -> None:
        """Replace the history with the start of a continuation."""
        cluster = self._session.cluster
        if not await cluster.supports_feature(versions.CONTINUATIONS, self._session.deadline(None)):
            error = versions.not_finalized("Continuations", cluster.metadata.release)
            raise WorkflowChanged(str(error))
        await self._client.begin_again(start)

    def take_news(self) -> bool:
        """Return whether signals or reports have come since the last call."""
        has_news, self._has_news = self._has_news, False
        return has_news

    async def until_news(self) -> None:
        await self._client.until_news(self.history.news)


def _ignore(write: asyncio.Future[WorkflowReply]) -> None:
    if not write.cancelled():
        write.exception()


def _is_long(reply: WorkflowReply) -> bool:
    shares = (reply.entries / WORKFLOW_ENTRIES_MAX, reply.size / WORKFLOW_BYTES_MAX)
    return max(shares) >= WARNING_SHARE
