"""Subscribers and consumer groups for code that blocks."""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Final, Generic

from aegis_cluster.basics.payload_types import ModelT
from aegis_cluster.client.portal import (
    Blocking,
    BlockingReader,
    Portal,
    async_object_of,
    blocking,
    blocking_health_check,
    loop_property,
    next_of,
    on_event_loop,
)
from aegis_cluster.client.read import consumer_group, subscriber
from aegis_cluster.client.user_functions import begin
from aegis_cluster.sync.messages import ReceivedMessage
from aegis_cluster.sync.steps import BlockingIterator, SingleSteps

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Seconds, Timeout
    from aegis_cluster.client.delivery import DeliveryTracker
    from aegis_cluster.client.read.buffer import MessageRun
    from aegis_cluster.client.read.subscriber import MessageBatch
    from aegis_cluster.ids import TopicPartition


OnPartitions = Callable[[list["TopicPartition"]], object]
"""A callback that gets a list of partitions."""

_READING: Final[weakref.WeakKeyDictionary[Portal, Any]] = weakref.WeakKeyDictionary()
"""By the portal of each subscriber that reads in a group: that group, and a weak reference to it
and to its consumer."""


def _in_thread(callback: OnPartitions | None) -> OnPartitions | None:
    """Have a callback called in another thread, so that it may block and call its subscriber."""
    if callback is None:
        return None
    return lambda partitions: asyncio.to_thread(begin, callback, partitions)


class Subscriber(BlockingReader[subscriber.Subscriber], Generic[ModelT]):
    """See `aegis_cluster.Subscriber`; a step of the iterator blocks until there is a message.

    `on_assigned` and `on_revoked` are called on a thread of their own.
    """

    _on_assigned: OnPartitions | None = None
    _on_revoked: OnPartitions | None = None

    def __init__(self, portal: Portal, inner: subscriber.Subscriber) -> None:
        super().__init__(portal, inner)
        inner.consumer.buffer.message_kind = ReceivedMessage
        self._single_steps = SingleSteps()

    @property
    def _delivery(self) -> DeliveryTracker[Any]:
        return self._inner.consumer.delivery

    def _take_state_from(self, replacement: Blocking[subscriber.Subscriber]) -> None:
        async_object_of(replacement).on_assigned = _in_thread(self._on_assigned)
        async_object_of(replacement).on_revoked = _in_thread(self._on_revoked)
        super()._take_state_from(replacement)

    def _close_abandoned_members(self) -> None:
        """Close the members of its group that only a message refers to, as after a notebook's cell
        has failed in its loop. With manual acknowledgements, that message may still be in use."""
        group = self._inner.consumer.config.group_id
        if group is None or self._current_portal in _READING:
            return
        for portal in filter(None, (reference() for reference in _READING.keyrefs())):
            its_group, outer, inner = _READING[portal]
            if its_group == group and outer() is None and getattr(inner(), "acks_on_next_read", 0):
                portal.drop()
        _READING[self._current_portal] = group, weakref.ref(self), weakref.ref(self._inner.consumer)

    healthy = blocking_health_check(subscriber.Subscriber.healthy)
    lag = blocking(subscriber.Subscriber.lag)
    seek = blocking(subscriber.Subscriber.seek)
    seek_checkpoint = blocking(subscriber.Subscriber.seek_checkpoint)
    checkpoint = loop_property(subscriber.Subscriber.checkpoint)
    pause = on_event_loop(subscriber.Subscriber.pause)
    resume = on_event_loop(subscriber.Subscriber.resume)
    position = on_event_loop(subscriber.Subscriber.position)
    assignment = loop_property(subscriber.Subscriber.assignment)
    positions = loop_property(subscriber.Subscriber.positions)
    is_closed = loop_property(subscriber.Subscriber.is_closed)
    group_id = loop_property(subscriber.Subscriber.group_id)
    member_id = loop_property(subscriber.Subscriber.member_id)
    skipped = loop_property(subscriber.Subscriber.skipped)

    @property
    def on_assigned(self) -> OnPartitions | None:
        """See `aegis_cluster.Subscriber.on_assigned`."""
        return self._on_assigned

    @on_assigned.setter
    def on_assigned(self, callback: OnPartitions | None) -> None:
        self._on_assigned = callback
        self._inner.on_assigned = _in_thread(callback)

    @property
    def on_revoked(self) -> OnPartitions | None:
        """See `aegis_cluster.Subscriber.on_revoked`."""
        return self._on_revoked

    @on_revoked.setter
    def on_revoked(self, callback: OnPartitions | None) -> None:
        self._on_revoked = callback
        self._inner.on_revoked = _in_thread(callback)

    def poll(
        self, max_records: int | None = None, timeout: Timeout = None
    ) -> list[ReceivedMessage[ModelT]]:
        """See `aegis_cluster.Subscriber.poll`."""
        self._close_abandoned_members()
        polled = self._read(lambda: self._inner.poll(max_records, timeout))
        portal = self._portal
        # A tracked list records how far the program has iterated over it.
        return self._delivery.tracked([ReceivedMessage(portal, read) for read in polled])

    def poll_batch(self, timeout: Timeout = None) -> MessageBatch[ModelT] | None:
        """See `aegis_cluster.Subscriber.poll_batch`."""
        self._close_abandoned_members()
        return self._read(lambda: self._inner.poll_batch(timeout))

    def commit(self, *, timeout: Timeout = None) -> None:
        """See `aegis_cluster.Subscriber.commit`."""
        self._portal.run(self._inner.commit(timeout=timeout))

    def close(self) -> None:
        """See `aegis_cluster.Subscriber.close`."""
        self._end(self._inner.close())

    def ack(self, message: ReceivedMessage) -> None:
        """Call `message.ack()`."""
        message.ack()

    def nack(self, message: ReceivedMessage, delay: Seconds | None = None) -> None:
        """Call `message.nack(delay)`."""
        message.nack(delay)

    def batches(self) -> Iterator[MessageBatch[ModelT]]:
        """See `aegis_cluster.Subscriber.batches`."""
        self._close_abandoned_members()
        return self._stepped(self._fork_safe_inner.batches())

    def __iter__(self) -> Iterator[ReceivedMessage[ModelT]]:
        return BlockingIterator(self._fork_safe_inner.consumer.delivery, self._step_with_run)

    def __next__(self) -> ReceivedMessage[ModelT]:
        return self._single_steps.take(self._delivery, self._step_with_run)

    def _step_with_run(self, run: MessageRun) -> ReceivedMessage[ModelT]:
        """Read the next message, and give a run the rest of its batch if that is possible."""

        async def step() -> Any:
            read = await next_of(self._inner)
            consumer = self._inner.consumer
            if read is not None and consumer.has_runs:
                consumer.buffer.begin_run(run)
            return read

        self._close_abandoned_members()
        read = self._read(step)
        if read is None:
            raise StopIteration
        return ReceivedMessage(self._portal, read)


class ConsumerGroup(Blocking[consumer_group.ConsumerGroup]):
    """See `aegis_cluster.ConsumerGroup`."""

    describe = blocking(consumer_group.ConsumerGroup.describe)
    positions = blocking(consumer_group.ConsumerGroup.positions)
    lag = blocking(consumer_group.ConsumerGroup.lag)
    reset = blocking(consumer_group.ConsumerGroup.reset)
    delete = blocking(consumer_group.ConsumerGroup.delete)

    @property
    def name(self) -> str:
        """The group's name."""
        return self._inner.name
