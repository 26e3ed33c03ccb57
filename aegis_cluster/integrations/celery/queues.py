"""Queues that last: each is a topic, with a persistent subscription that all workers share.

On Redis, a task with an `eta` waits for the tasks that were sent before it, and then in a worker,
so it passes all that were sent later. Here it waits *in line* in the same way, unless nothing is
before it. Then it becomes a delayed message of high priority.

The body of a message that is too large is stored in chunks (`LargeValues`), and the message carries
a reference to them.
"""

from __future__ import annotations

import asyncio
import logging
import uuid
from contextlib import suppress
from datetime import timedelta
from functools import cached_property
from itertools import compress
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.concurrency.tasks import background_tasks, map_concurrently
from aegis_cluster.client.message import from_ms, now_ms, to_ms
from aegis_cluster.client.subscriptions.providing import ensure_queue
from aegis_cluster.errors import (
    Forbidden,
    MessageTooLarge,
    RequestTimeout,
    SubscriptionNotFound,
    TopicNotFound,
)
from aegis_cluster.integrations.celery.address import topic_of
from aegis_cluster.integrations.celery.envelope import (
    HEADER,
    IN_LINE_HEADER,
    REFERENCE_MARK,
    REVOKED,
    SENT_HEADER,
    Envelope,
)
from aegis_cluster.integrations.celery.revocations import Revocations
from aegis_cluster.integrations.topics import ensure_topic, topic_exists
from aegis_cluster.limits import (
    MESSAGE_BYTES_MAX,
    MESSAGE_DELAY_MS_MAX,
    SUBSCRIPTION_IN_FLIGHT_MAX,
    TASK_KEPT_MS_MAX,
)

if TYPE_CHECKING:
    from collections.abc import Iterable
    from datetime import datetime

    from aegis_cluster.basics.quantities import Seconds
    from aegis_cluster.client.message import Message
    from aegis_cluster.client.subscriptions.persistent import LeasedMessage, PersistentSubscription
    from aegis_cluster.client.tasks.options import Priority
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.integrations.celery.large_values import LargeValues

SUBSCRIPTION: Final = "celery"
DELAY_MAX: Final = timedelta(milliseconds=MESSAGE_DELAY_MS_MAX, days=-1)
"""A worker holds a task for the rest of a longer delay."""
DUE_KEY: Final = "due"
"""With a key of their own, due tasks take turns with other tasks of high priority."""
BODY_KEPT_S: Final = TASK_KEPT_MS_MAX // 1000
"""How long the chunks of a large message are kept if no worker takes it."""
AT_ONCE: Final = 1_000
ARRIVAL_S: Final = 2.0
"""How long to wait for messages that a queue has counted, before it counts them again."""

log = logging.getLogger(__name__)


class TopicQueue:
    """A queue, which need not exist."""

    def __init__(
        self, engine: StreamingEngine, prefix: str, name: str, ack_timeout: Seconds | None = None
    ) -> None:
        self.revocations = Revocations(engine, prefix)
        self._engine = engine
        self._ack_timeout = ack_timeout
        self._prefix = prefix
        self.topic = topic_of(prefix, name)

    async def exists(self, timeout: float | None = None) -> bool:
        return await topic_exists(self._engine, self.topic, timeout)

    async def create(self, timeout: float | None = None) -> None:
        size = MESSAGE_BYTES_MAX
        if await ensure_topic(self._engine, self.topic, timeout, max_message_size=size):
            await ensure_queue(self.subscription(self._ack_timeout), timeout)

    async def delete(self) -> None:
        with suppress(TopicNotFound):
            await self._engine.delete_topic(self.topic)

    # ---- sending

    async def put(self, envelope: Envelope, priority: Priority, timeout: float | None) -> None:
        await self.create(timeout)
        body, headers = envelope.stored()
        options: dict[str, Any] = {"headers": headers, "timeout": timeout}
        if (due := _due_of(envelope)) is not None:
            headers[SENT_HEADER] = str(now_ms())
            if await self._has_backlog():
                headers[IN_LINE_HEADER] = "1"
            else:
                options |= {"at": due, "key": DUE_KEY}
                priority = "high"
        try:
            await self._store(body, priority, options)
        except MessageTooLarge:
            reference = await self._large.split(uuid.uuid4().hex, body, BODY_KEPT_S)
            await self._store(reference, priority, options)

    async def _store(self, body: bytes, priority: Priority, options: dict[str, Any]) -> None:
        if priority == "normal":  # a plain message is cheaper, since nothing is kept of it
            await self._engine.publish(self.topic, body, **options)
        else:
            await self._engine.enqueue(self.topic, body, priority=priority, **options)

    async def _has_backlog(self) -> bool:
        try:
            return await self.size() > 0
        except Forbidden:
            return True

    @cached_property
    def _large(self) -> LargeValues:
        from aegis_cluster.integrations.celery.large_values import LargeValues

        return LargeValues(self._engine.session, self.topic)

    # ---- receiving

    async def open_message(self, message: LeasedMessage) -> Envelope | None:
        """Return a fetched message for Celery. None: it has become a delayed message, and this one
        is to be acknowledged."""
        envelope = Envelope.of(message)
        if IN_LINE_HEADER in message.headers and (due := _due_of(envelope)) is not None:
            kept = sorted({HEADER, SENT_HEADER} & message.headers.keys())
            # Celery's worker holds a task that cannot be delayed here.
            with suppress(Forbidden, MessageTooLarge):
                await self._engine.enqueue(
                    self.topic,
                    envelope.body,
                    headers={name: message.headers[name] for name in kept},
                    id=f"due-{message.partition}-{message.offset}-{message.timestamp}",
                    at=due,
                    key=DUE_KEY,
                    priority="high",
                )
                return None
        if await self._is_revoked(envelope, message):
            envelope = envelope._replace(properties={**envelope.properties, REVOKED: True})
        body = await self._large.join(envelope.body)
        if body is None:
            log.error("The task %s is dropped: its arguments are gone.", envelope.headers.get("id"))
            return None
        return envelope if body is envelope.body else envelope._replace(body=body)

    async def _is_revoked(self, envelope: Envelope, message: LeasedMessage) -> bool:
        task_id = envelope.headers.get("id")
        sent = str(message.headers.get(SENT_HEADER, ""))
        if not (isinstance(task_id, str) and (sent or self.revocations.has_any)):
            return False
        assert message.timestamp is not None
        sent_ms = int(sent) if sent.isdecimal() else to_ms(message.timestamp)
        is_step = envelope.headers.get("parent_id") is not None
        return await self.revocations.covers(task_id, None if is_step else sent_ms)

    def needs_opening(self, message: LeasedMessage) -> bool:
        """Whether `open_message` sends requests for it."""
        headers = message.headers
        is_delayed = IN_LINE_HEADER in headers or SENT_HEADER in headers
        return is_delayed or self.revocations.has_any or _is_reference(message)

    async def discard_bodies(self, messages: Iterable[Message]) -> None:
        """Remove the chunks of large messages that are done."""
        for message in filter(_is_reference, messages):
            await self._large.discard(message.payload)

    def subscription(self, ack_timeout: Seconds | None = None) -> PersistentSubscription:
        """Deliveries have no limit: Celery counts retries itself, and prefetching is no attempt."""
        options: dict[str, Any] = {} if ack_timeout is None else {"ack_timeout": ack_timeout}
        subscription = self._engine.persistent_subscription(
            self.topic,
            SUBSCRIPTION,
            max_deliveries=None,
            max_in_flight=SUBSCRIPTION_IN_FLIGHT_MAX,
            **options,
        )
        subscription.delivery.tracks_processing = False  # Celery keeps its messages across reads
        return subscription

    async def size(self) -> int:
        """The number of messages that are due, and that no consumer has."""
        try:
            described = await self.subscription().describe()
            return max(0, sum(described.lag.values()) - described.held)
        except SubscriptionNotFound, TopicNotFound:
            pass
        with suppress(TopicNotFound):
            ends = (await self._engine.offsets(self.topic)).values()
            return sum(end.high_watermark - end.log_start for end in ends)
        return 0

    async def purge(self) -> int:
        """Drop the messages that no consumer has, also delayed ones, and return their number."""
        if not await self.exists():
            return 0
        dropped = await self._cancel_delayed()
        if left := await self.size():
            async with self.subscription() as subscription:
                while left and (messages := await self.take(subscription, min(left, AT_ONCE))):
                    await subscription.ack(messages)
                    await self.discard_bodies(messages)
                    dropped += len(messages)
                    left -= len(messages)
        return dropped

    async def take(self, subscription: PersistentSubscription, count: int) -> list[LeasedMessage]:
        """Return up to `count` messages; none only if none wait, however slow the cluster is.
        Raises `RequestTimeout`."""
        deadline = self._engine.deadline(None)
        async with background_tasks(subscription.poll(count, None)) as (polling,):
            while not (await asyncio.wait({polling}, timeout=ARRIVAL_S))[0]:
                if not await self.has_more_for(subscription) and not polling.done():
                    return []
                if self._engine.cluster.now() > deadline and not polling.done():
                    raise RequestTimeout(
                        f"The tasks that wait in {self.topic} have not arrived in time. Try again."
                    )
            messages: list[LeasedMessage] = polling.result()
            return messages

    async def has_more_for(self, subscription: PersistentSubscription) -> bool:
        """Whether messages wait, or are on their way to this consumer."""
        from aegis_cluster.client.subscriptions.persistent import session_of

        if await self.size() > 0:
            return True
        consumer = session_of(subscription)
        return consumer is not None and consumer.is_receiving

    async def _cancel_delayed(self) -> int:
        from aegis_cluster.client.tasks.calls import task_client_for_reading

        engine = self._engine
        deadline = engine.deadline(None)
        if calls := await task_client_for_reading(engine.session, self.topic, deadline):
            # Waits until the tasks that were enqueued before can be listed and cancelled.
            await calls.until_sent(deadline)
        cancelled = 0
        while waiting := await engine.list_delayed(self.topic, AT_ONCE):
            answers = await map_concurrently(engine.cancel, [message.id for message in waiting])
            await self.discard_bodies(delayed.message for delayed in compress(waiting, answers))
            if not (done := sum(answers)):  # they are arriving
                break
            cancelled += done
        return cancelled


def _due_of(envelope: Envelope) -> datetime | None:
    """Return the time of a task that is not due yet."""
    if (eta := envelope.eta) is None:
        return None
    now = from_ms(now_ms())
    return min(eta, now + DELAY_MAX) if eta > now else None


def _is_reference(message: Message) -> bool:
    return isinstance(message.payload, bytes) and message.payload.startswith(REFERENCE_MARK)
