"""Decides when a library or a worker creates a queue by itself."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from aegis_cluster.client.subscriptions.definitions import QueueDefinition
from aegis_cluster.client.subscriptions.renaming import holder_of, queues_of
from aegis_cluster.errors import Forbidden, SubscriptionNotFound

if TYPE_CHECKING:
    from aegis_cluster.client.subscriptions.persistent import PersistentSubscription
    from aegis_cluster.ids import LogId


async def ensure_queue(queue: PersistentSubscription, timeout: float | None = None) -> None:
    """Create the queue of a new topic, so that it keeps the messages before the first worker."""
    with suppress(Forbidden):  # a sender need not be allowed to read; a worker creates it
        await queue.create(timeout=timeout)


async def ensure_first_task_queue(queue: PersistentSubscription, deadline: float) -> None:
    """Create a sender's `TaskQueue` unless a queue is to run the topic's tasks already. Otherwise
    any other queue of the topic would take them."""
    cluster = queue.calls.cluster
    with suppress(Forbidden):
        if await holder_of(cluster, queue.topic, deadline):
            return
        others = await queues_of(cluster, queue.topic, deadline)
        is_first = all(QueueDefinition.of(it).functions is None for it in others.values())
        if is_first and queue.name not in others:
            await queue.create()


class OpenedQueues:
    """The queues that a worker has opened. When it restarts or reconnects, it must not create one
    again that an operator has deleted."""

    def __init__(self) -> None:
        self._topics: dict[tuple[str, str], LogId] = {}
        """The identity of each queue's topic."""

    async def add(self, queue: PersistentSubscription[Any], deadline: float) -> None:
        topic = await queue.calls.cluster.topic(queue.topic, deadline)
        self._topics[queue.calls.key] = topic.identity

    async def check(self, queue: PersistentSubscription[Any], deadline: float) -> None:
        """Raise `SubscriptionNotFound` if the queue was deleted, unless its topic is new too."""
        if queue.calls.key not in self._topics:
            return
        cluster = queue.calls.cluster
        await cluster.find([queue.topic], deadline)
        if cluster.metadata.topic(queue.topic).identity != self._topics[queue.calls.key]:
            return
        try:
            await queue.calls.open("look", deadline)
        except SubscriptionNotFound as error:
            raise SubscriptionNotFound(
                f"The queue {queue.name} of {queue.topic} was deleted while this worker ran, so the"
                " worker waits. To continue, create the queue or restart the worker's program.",
                **error.details,
            ) from None
