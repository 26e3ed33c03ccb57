"""Queues that last: each is a topic, with a persistent subscription that all workers share."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.concurrency.tasks import meanwhile, together
from aegis_cluster.client.message import from_ms, now_ms
from aegis_cluster.client.subscriptions.persistent import session_of
from aegis_cluster.client.subscriptions.providing import provide_queue
from aegis_cluster.client.tasks.calls import calls_for_reading
from aegis_cluster.errors import (
    MessageTooLarge,
    RequestTimeout,
    SubscriptionNotFound,
    TopicNotFound,
)
from aegis_cluster.integrations.celery.address import topic_part
from aegis_cluster.integrations.topics import provide_topic, topic_exists
from aegis_cluster.limits import LATER_DELAY_MS_MAX, MESSAGE_BYTES_MAX, SUBSCRIPTION_IN_FLIGHT_MAX

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Seconds
    from aegis_cluster.client.subscriptions.persistent import LeasedMessage, PersistentSubscription
    from aegis_cluster.client.tasks.options import Priority
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.integrations.celery.envelope import Envelope

SUBSCRIPTION: Final = "celery"
DELAY_MAX: Final = timedelta(milliseconds=LATER_DELAY_MS_MAX, days=-1)
"""A worker holds a task for the rest of a longer delay."""
AT_ONCE: Final = 1_000
ARRIVAL_S: Final = 2.0
"""How long to wait for messages that a queue has counted, before it counts them again."""

log = logging.getLogger(__name__)


class Queue:
    """A queue, which need not exist."""

    def __init__(
        self, engine: StreamingEngine, prefix: str, name: str, ack_timeout: Seconds | None = None
    ) -> None:
        self._engine = engine
        self._ack_timeout = ack_timeout
        self.topic = f"{prefix}.{topic_part(name)}"

    async def exists(self, timeout: float | None = None) -> bool:
        return await topic_exists(self._engine, self.topic, timeout)

    async def create(self, timeout: float | None = None) -> None:
        size = MESSAGE_BYTES_MAX
        if await provide_topic(self._engine, self.topic, timeout, max_message_size=size):
            await provide_queue(self.subscription(self._ack_timeout), timeout)

    async def delete(self) -> None:
        with suppress(TopicNotFound):
            await self._engine.delete_topic(self.topic)

    async def put(self, envelope: Envelope, priority: Priority, timeout: float | None) -> None:
        await self.create(timeout)
        body, headers = envelope.stored()
        due = envelope.eta
        if due is not None:
            now = from_ms(now_ms())
            due = min(due, now + DELAY_MAX) if due > now else None
        options: dict[str, Any] = {"headers": headers, "at": due, "timeout": timeout}
        if priority == "normal":  # a plain message is cheaper, since nothing is kept of it
            await self._engine.publish(self.topic, body, **options)
            return
        try:
            await self._engine.enqueue(self.topic, body, priority=priority, **options)
        except MessageTooLarge as error:  # Celery drops a task whose retry is refused
            await self._engine.publish(self.topic, body, **options)
            log.warning("The task %s loses its priority. %s", envelope.headers.get("id"), error)

    def subscription(self, ack_timeout: Seconds | None = None) -> PersistentSubscription:
        """Deliveries have no limit: Celery counts retries itself, and prefetching is no attempt."""
        options: dict[str, Any] = {} if ack_timeout is None else {"ack_timeout": ack_timeout}
        subscription = self._engine.persistent_subscription(
            self.topic,
            SUBSCRIPTION,
            max_deliveries=None,
            max_in_flight=SUBSCRIPTION_IN_FLIGHT_MAX,
            lost="skip",
            keep_unfinished="if_new",
            on_mismatch="update",
            **options,
        )
        subscription.delivery.is_watched = False  # Celery keeps its messages across reads
        return subscription

    async def size(self) -> int:
        """The number of messages that are due, and that no consumer has."""
        try:
            described = await self.subscription().describe()
            return max(0, sum(described.lag.values()) - described.held)
        except (SubscriptionNotFound, TopicNotFound):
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
                    dropped += len(messages)
                    left -= len(messages)
        return dropped

    async def take(self, subscription: PersistentSubscription, count: int) -> list[LeasedMessage]:
        """Return up to `count` messages; none only if none wait, however slow the cluster is.
        Raises `RequestTimeout`."""
        deadline = self._engine.deadline(None)
        async with meanwhile(subscription.poll(count, None)) as (polling,):
            while not (await asyncio.wait({polling}, timeout=ARRIVAL_S))[0]:
                is_coming = await self.size() > 0 or _is_receiving(subscription)
                if not is_coming and not polling.done():
                    return []
                if self._engine.cluster.now() > deadline and not polling.done():
                    raise RequestTimeout(
                        f"The tasks that wait in {self.topic} have not arrived in time. Try again."
                    )
            messages: list[LeasedMessage] = polling.result()
            return messages

    async def _cancel_delayed(self) -> int:
        engine = self._engine
        deadline = engine.deadline(None)
        if ledger := await calls_for_reading(engine.session, self.topic, deadline):
            await ledger.until_sent(deadline)
        cancelled = 0
        while waiting := await engine.list_waiting(self.topic, AT_ONCE):
            done = sum(await together(engine.cancel, [message.id for message in waiting]))
            if not done:  # they are arriving
                break
            cancelled += done
        return cancelled


def _is_receiving(subscription: PersistentSubscription) -> bool:
    consumer = session_of(subscription)
    return consumer is not None and consumer.is_receiving
