"""Producers and transactions for code that blocks.

A *portal* runs calls of the asyncio object (`_inner`) on the client's event loop thread, and waits.
To avoid that cost, `post` (a send without a receipt) and most sends only append to an in-memory
queue, which the event loop drains.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Concatenate, TypeVar, cast

from aegis_cluster.client.outputs import record_output_topic
from aegis_cluster.client.portal import (
    Blocking,
    BlockingContext,
    Method,
    Portal,
    async_object_of,
    blocking,
    blocking_close,
    blocking_wrapped,
    loop_property,
    portal_of,
    result_of,
)
from aegis_cluster.client.publish import pending, producer, transaction
from aegis_cluster.client.publish.posting import LoopPostMixin, PostMixin
from aegis_cluster.sync.messages import Receipt
from aegis_cluster.sync.tasks import Task

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Timeout
    from aegis_cluster.client.publish.posts import PostQueue
    from aegis_cluster.sync.subscribers import Subscriber


Sender = TypeVar("Sender", bound=LoopPostMixin)


class Pending(Blocking[pending.Pending]):
    """A message that is being sent; see `aegis_cluster.Pending`."""

    result = blocking_wrapped(Receipt._of, pending.Pending.receipt)  # noqa: SLF001

    def __init__(self, portal: Portal, pending: pending.Pending) -> None:
        self._current_portal = portal  # a call of the base class would take a tenth of a `send`
        self._inner = pending

    @property
    def done(self) -> bool:
        """Whether its outcome is known."""
        return self._inner.done


class ThreadPosting(PostMixin, BlockingContext[Sender]):
    """The call `post` from any thread. It waits while the buffer is full."""

    def _queue_for(self, topic: str, size: int, *, has_key: bool) -> PostQueue:
        queue: PostQueue = self._portal.run(
            self._inner._queue_in_time(topic, size, has_key=has_key)  # noqa: SLF001
        )
        self._queues = queue.posts.queues
        return queue

    def _take_rest(self, queue: PostQueue) -> None:
        self._portal.run(result_of(lambda: queue.posts.take_rest(queue)))


def _queueing[**P](method: Callable[Concatenate[Any, P], Any]) -> Method[P, Pending]:
    """Turn a `send` into one that blocks, and that needs the event loop only to open a queue."""
    general: Any = blocking_wrapped(Pending, method)
    inner_send: Any = method

    @functools.wraps(method, updated=())
    def send(
        self: Any,
        topic: str,
        message: Any,
        *,
        key: Any = None,
        headers: Any = None,
        timestamp: Any = None,
        **options: Any,
    ) -> Any:
        if not options:
            record_output_topic(topic)
            queued = self._send_queued(topic, message, key, headers, timestamp)
            if queued is not None:
                return Pending(self._current_portal, queued)
        keywords = {"key": key, "headers": headers, "timestamp": timestamp}
        if options:
            return general(self, topic, message, **keywords, **options)
        portal = self._portal
        inner = self._inner
        sending = functools.partial(inner_send, inner, topic, message, **keywords)
        sent, self._queues = portal.run(inner._sent_by_thread(topic, sending))  # noqa: SLF001
        return Pending(portal, sent)

    return cast("Method[P, Pending]", send)


class Transaction(ThreadPosting[transaction.Transaction]):
    """See `aegis_cluster.Transaction`: a `with` block that commits at its end, and aborts if it
    ends with an exception."""

    send = _queueing(transaction.Transaction.send)
    send_many = blocking(transaction.Transaction.send_many)
    enqueue = blocking_wrapped(Task, transaction.Transaction.enqueue)
    drain = blocking(transaction.Transaction.drain)
    outcome = blocking(transaction.Transaction.outcome)
    buffered_bytes = loop_property(transaction.Transaction.buffered_bytes)

    def send_offsets(
        self, subscriber: Subscriber, *, unmoved: bool = False, timeout: Timeout = None
    ) -> None:
        """See `aegis_cluster.Transaction.send_offsets`."""
        inner: Any = getattr(subscriber, "_fork_safe_inner", subscriber)
        self._portal.run(self._inner.send_offsets(inner, unmoved=unmoved, timeout=timeout))


class Producer(ThreadPosting[producer.Producer]):
    """See `aegis_cluster.Producer`. `post` waits while the buffer is full."""

    send = _queueing(producer.Producer.send)
    drain = blocking(producer.Producer.drain)
    flush = blocking(producer.Producer.flush)
    close = blocking_close(producer.Producer.close)
    buffered_bytes = loop_property(producer.Producer.buffered_bytes)
    _transaction = blocking_wrapped(Transaction, producer.Producer.transaction)

    @staticmethod
    def _closer(inner: Any) -> Any:
        return functools.partial(producer.close_dropped, inner)

    def _take_state_from(self, replacement: Blocking[producer.Producer]) -> None:
        self._is_entered = False  # it connects by itself, within the timeout of each call
        super()._take_state_from(replacement)

    def transaction(self, *subscribers: Subscriber) -> Transaction:
        """See `aegis_cluster.Producer.transaction`."""
        for subscriber in subscribers:
            portal_of(subscriber)  # renews it in a forked process
        return self._transaction(*map(async_object_of, subscribers))
