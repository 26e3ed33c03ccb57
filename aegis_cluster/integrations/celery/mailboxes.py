"""Mailboxes: Celery queues that end with their consumer.

Remote control, events, broadcasts and replies use them. They are too many and too brief for a topic
each. So the messages of an exchange go to one topic, which a process follows while it has mailboxes
on that exchange, and sorts into them in memory.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Final, Literal

from aegis_cluster.basics.concurrency.tasks import Tasks
from aegis_cluster.errors import AegisError
from aegis_cluster.integrations.celery.address import topic_part
from aegis_cluster.integrations.celery.envelope import Envelope
from aegis_cluster.integrations.topics import ensure_topic
from aegis_cluster.limits import MESSAGE_BYTES_MAX

if TYPE_CHECKING:
    from aegis_cluster.client.message import ReceivedMessage
    from aegis_cluster.client.read.subscriber import Subscriber
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.integrations.celery.bindings import Binding

RETENTION: Final = "1h"
MESSAGES_MAX: Final = 100_000
"""A full mailbox drops its oldest message."""
UNUSED_S: Final = 60.0
"""A mailbox without a consumer ends after this time, unless it names another."""


class Mailbox:
    """The event loop fills it, and any thread may `take`."""

    holds_locks: Literal[False] = False

    def __init__(self, expires_s: float | None) -> None:
        self.bindings: set[Binding] = set()
        self.wakes: list[Callable[[], None]] = []
        """One for each consumer."""
        self.failure: AegisError | None = None
        self.used_at = time.monotonic()
        self._expires_s = expires_s or UNUSED_S
        self._messages: deque[ReceivedMessage] = deque(maxlen=MESSAGES_MAX)

    def __len__(self) -> int:
        return len(self._messages)

    @property
    def is_expired(self) -> bool:
        return not self.wakes and time.monotonic() > self.used_at + self._expires_s

    def take(self) -> ReceivedMessage | None:
        self.used_at = time.monotonic()
        try:
            return self._messages.popleft()
        except IndexError:
            return None

    def envelope_of(self, message: ReceivedMessage) -> Envelope:
        return Envelope.of(message)

    @property
    def next_rank(self) -> int | None:
        """The next message's priority. Commands and replies go before tasks; see `ranking`."""
        return -1 if self._messages else None

    @property
    def unfetched_rank(self) -> None:
        return None

    def find_out(self) -> None:
        """Do nothing: a mailbox knows at all times whether messages wait."""

    def put(self, message: ReceivedMessage) -> None:
        self._messages.append(message)
        self._wake()

    def settle(self, message: ReceivedMessage, *, requeue: bool) -> None:
        if requeue:
            self.put(message)

    def purge(self) -> int:
        count = len(self._messages)
        self._messages.clear()
        return count

    def fail(self, error: AegisError) -> None:
        self.failure = error
        self._wake()

    def _wake(self) -> None:
        for wake in tuple(self.wakes):
            wake()


class Mailboxes:
    """The mailboxes of this process, by their names."""

    def __init__(self, engine: StreamingEngine, prefix: str) -> None:
        self._engine = engine
        self._prefix = prefix
        self._boxes: dict[str, Mailbox] = {}
        self._following: dict[str, asyncio.Task[None]] = {}
        self._starting = asyncio.Lock()
        self._tasks = Tasks()

    def get(self, name: str) -> Mailbox | None:
        return self._boxes.get(name)

    def declare(self, name: str, expires_s: float | None = None) -> Mailbox:
        mailbox = self._boxes.setdefault(name, Mailbox(expires_s))
        mailbox.used_at = time.monotonic()
        return mailbox

    def delete(self, name: str) -> None:
        self._boxes.pop(name, None)
        wanted = {
            binding.exchange for mailbox in self._boxes.values() for binding in mailbox.bindings
        }
        for exchange in self._following.keys() - wanted:
            self._following.pop(exchange).cancel()

    async def bind(self, binding: Binding) -> None:
        """Once this returns, the mailbox gets all that is sent."""
        self.declare(binding.queue).bindings.add(binding)
        async with self._starting:
            if binding.exchange not in self._following:
                topic = await self._provide(binding.exchange)
                closing = AsyncExitStack()
                subscriber = await closing.enter_async_context(self._engine.subscribe(topic))
                following = self._follow(binding.exchange, subscriber, closing)
                self._following[binding.exchange] = self._tasks.start(following)

    async def send(
        self, exchange: str, key: str, envelope: Envelope, timeout: float | None
    ) -> None:
        """Send a message to the mailboxes of all processes."""
        topic = await self._provide(exchange, timeout)
        body, headers = envelope.stored()
        await self._engine.publish(topic, body, key=key, headers=headers, timeout=timeout)

    async def _provide(self, exchange: str, timeout: float | None = None) -> str:
        name = f"exchange.{topic_part(exchange)}" if exchange else "replies"
        topic = f"{self._prefix}._{name}"
        await ensure_topic(
            self._engine,
            topic,
            timeout,
            partitions=1,
            retention=RETENTION,
            max_message_size=MESSAGE_BYTES_MAX,
        )
        return topic

    async def _follow(self, exchange: str, subscriber: Subscriber, closing: AsyncExitStack) -> None:
        try:
            async with closing:
                async for message in subscriber:
                    self._sort(exchange, message)
        except AegisError as error:
            self._following.pop(exchange, None)
            for name, mailbox in list(self._boxes.items()):
                if any(binding.exchange == exchange for binding in mailbox.bindings):
                    mailbox.fail(error)
                    self.delete(name)

    def _sort(self, exchange: str, message: ReceivedMessage) -> None:
        key = message.key if isinstance(message.key, str) else ""
        for name, mailbox in list(self._boxes.items()):
            if mailbox.is_expired:
                self.delete(name)
            elif any(binding.takes(exchange, key) for binding in mailbox.bindings):
                mailbox.put(message)
