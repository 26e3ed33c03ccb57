"""Persistent subscriptions: consumers share the events, and the server keeps their progress.

The server delivers messages of the topic. The consumer then reads the events and their versions at
the same offsets of the log; the versions are in the metadata (*annotation*) of each log entry. The
key of a message is its stream, so with ordered delivery the events of one stream come one after the
other, and streams do not wait for each other.

An event is not delivered again once `ack()` has returned. A consumer acknowledges the events that
its subscription does not want, and never returns them.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple, Self

from aegis_cluster.basics import arguments
from aegis_cluster.basics.concurrency.failure import raise_unreported
from aegis_cluster.client.connection.dry_run import end_dry_run_at
from aegis_cluster.client.connection.failures import is_transient
from aegis_cluster.client.connection.retries import RESTART_BACKOFF
from aegis_cluster.client.delivery import AsyncItemIterator
from aegis_cluster.client.fixed_arguments import copies_args, shallow_copy
from aegis_cluster.client.subscriptions.definitions import Selection
from aegis_cluster.client.subscriptions.descriptions import ordered_by_default
from aegis_cluster.client.subscriptions.persistent import PersistentConfig, lose, put_back
from aegis_cluster.errors import AegisError, CorruptRecord, OffsetOutOfRange
from aegis_cluster.event.consumer_checks import ConsumerChecks
from aegis_cluster.event.model import Event, SealedEvent
from aegis_cluster.host import python_internals
from aegis_cluster.wire.event_frames import versions_in

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Seconds, Timeout
    from aegis_cluster.client.plans import Planner
    from aegis_cluster.client.subscriptions.persistent import LeasedMessage, PersistentSubscription
    from aegis_cluster.event.log import EventLog
    from aegis_cluster.event.names import Filter
    from aegis_cluster.wire.records import Record, RecordColumns

READ_EVENTS: Final = 500
"""The number of events to read at one time, from a delivered event on."""
READS_KEPT: Final = 8
"""The number of these reads to keep for each partition."""


class _PrefetchedEvent(NamedTuple):
    """An event that was read ahead. It is decoded on delivery, so its errors are its own."""

    stream: str
    version: int
    record: Record


class LeasedEvent(SealedEvent):
    """An event that this consumer may handle until its lock ends; see `LeasedMessage`."""

    __slots__ = ("message",)
    message: LeasedMessage
    """The message that was delivered for it. It is for this package."""

    @classmethod
    def of(cls, event: Event, message: LeasedMessage) -> Self:
        """Create it from an event and the message that was delivered for it. It is for this
        package."""
        leased = cls._sharing(event)
        leased.message = message
        return leased

    @property
    def delivery_count(self) -> int:
        """The number of times that the event was delivered, including this one."""
        return self.message.delivery_count

    async def ack(self, *, timeout: Timeout = None) -> None:
        """Mark the event as handled, so that it is not delivered again. `ack`, `nack`, `park` and
        `extend` raise `LockLost` if the lock has ended."""
        await self.message.ack(timeout=timeout)

    async def nack(
        self,
        delay: Seconds | None = None,
        *,
        reason: str | BaseException = "",
        retry: bool = True,
        timeout: Timeout = None,
    ) -> None:
        """Have the event delivered again, after `delay` seconds at the earliest; see
        `LeasedMessage.nack`."""
        await self.message.nack(delay, reason=reason, retry=retry, timeout=timeout)

    async def park(self, reason: str = "", *, timeout: Timeout = None) -> None:
        """Put the event aside. Its stream waits until it is replayed or dismissed."""
        await self.message.park(reason, timeout=timeout)

    async def extend(self, *, timeout: Timeout = None) -> None:
        """Extend the lock, so that it ends one `ack_timeout` from now."""
        await self.message.extend(timeout=timeout)


class EventConsumer:
    """A consumer of a persistent subscription, made by `EventStore.persistent_subscription`. An
    async context manager and iterator.

    subscription: the `PersistentSubscription` that it uses, for `describe`, `parked`,
        `replay_parked` and `delete`.
    """

    def __init__(
        self,
        store: EventLog,
        name: str,
        chosen: Filter,
        config: PersistentConfig | None,
        keep: str | None = None,
    ) -> None:
        self.subscription: PersistentSubscription = store.engine.persistent_subscription(
            store.topic, name, ordered_by_default(config)
        )
        self.subscription.default_config = PersistentConfig(ordered=True)
        self.subscription.selection = Selection(str(chosen), keep)
        self.delivery = self.subscription.delivery
        """The messages of the last read. It is for this package."""
        self._store = store
        self._filter = chosen
        self._read: defaultdict[int, deque[dict[int, _PrefetchedEvent]]]
        self._read = defaultdict(lambda: deque(maxlen=READS_KEPT))
        """By partition and offset, events that were read and not returned yet. The server may
        deliver events of different streams in another order than that of the log."""
        self._checks = ConsumerChecks(self.subscription, str(chosen))

    async def __aenter__(self) -> Self:
        end_dry_run_at(self)
        await self._store.info()  # creates the topic if it does not exist
        await self._checks.before_joining()
        await self.subscription.__aenter__()
        return self

    def _planners(self) -> list[Planner]:
        """Return the object by which `aegis plan` checks this subscription."""
        return self.subscription._planners()  # noqa: SLF001

    async def __aexit__(self, kind: object = None, *_: object) -> None:
        await self.close()
        # Raise a background error that the program has not seen, unless the block has its own.
        raise_unreported(kind, self.subscription.failure)

    def __aiter__(self) -> AsyncIterator[LeasedEvent]:
        return AsyncItemIterator(self.delivery, self.__anext__, python_internals.calling_frame())

    async def __anext__(self) -> LeasedEvent:
        """Wait for the next event. The iteration ends when the consumer or the engine is closed."""
        while True:
            if events := await self._wanted([await anext(self.subscription)]):
                self.delivery.hand_over(_messages(events))
                return events[0]

    async def poll(self, max_events: int = 500, timeout: Timeout = 1.0) -> list[LeasedEvent]:
        """Wait for the next event, and return it with those that are available, at most
        `max_events`; an empty list after `timeout` seconds without one."""
        loop = asyncio.get_running_loop()
        end = None if timeout is None else loop.time() + arguments.seconds(timeout)
        while True:
            left = None if end is None else max(0.0, end - loop.time())
            messages = await self.subscription.poll(max_events, left)
            events = await self._wanted(messages)
            if events or not messages or left == 0:
                self.delivery.hand_over(_messages(events))
                # `is_blocking`: threads read through the blocking API. Otherwise the list tracks
                # how far a loop over it has come.
                return events if self.delivery.is_blocking else self.delivery.tracked(events)

    @copies_args(events=shallow_copy)
    async def ack(self, events: Sequence[LeasedEvent], *, timeout: Timeout = None) -> None:
        """Mark events as handled. Many events together cost little more than one. Raises
        `LockLost`."""
        await self.subscription.ack(_messages(events), timeout=timeout)

    @copies_args(events=shallow_copy)
    async def nack(
        self,
        events: Sequence[LeasedEvent],
        delay: Seconds | None = None,
        *,
        timeout: Timeout = None,
    ) -> None:
        """See `LeasedEvent.nack`."""
        await self.subscription.nack(_messages(events), delay, timeout=timeout)

    @copies_args(events=shallow_copy)
    async def park(
        self, events: Sequence[LeasedEvent], reason: str = "", *, timeout: Timeout = None
    ) -> None:
        """See `LeasedEvent.park`."""
        await self.subscription.park(_messages(events), reason, timeout=timeout)

    @copies_args(events=shallow_copy)
    async def extend(self, events: Sequence[LeasedEvent], *, timeout: Timeout = None) -> None:
        """See `LeasedEvent.extend`."""
        await self.subscription.extend(_messages(events), timeout=timeout)

    async def close(self) -> None:
        """End this consumer. Others get its unsettled events. The subscription itself stays."""
        await self.subscription.close()

    async def _wanted(self, messages: Sequence[LeasedMessage]) -> list[LeasedEvent]:
        """The events of these messages that pass the filter. The other messages are acknowledged,
        and so are those whose events were deleted from their streams. In an outage there are none,
        and the messages come again."""
        self.delivery.clear()  # the program has none of them yet
        events: list[LeasedEvent] = []
        others = []
        lost = []
        rest = messages[:0]
        unreadable: LeasedMessage | None = None
        try:
            for number, message in enumerate(messages):
                unreadable = message
                try:
                    event = await self._event_at(message.partition, message.offset)
                except OffsetOutOfRange:
                    lost.append(message)
                    continue
                except Exception:
                    if not events:
                        raise
                    rest = messages[number:]  # the events before it are returned first
                    break
                if event is not None and self._filter.wants(event):
                    events.append(LeasedEvent.of(event, message))
                else:
                    others.append(message)
            unreadable = None
            if others:
                await self._checks.before_skipping()
                with contextlib.suppress(AegisError):  # the next consumer that gets them retries
                    await self.subscription.ack(others)
        except BaseException as error:
            if isinstance(error, asyncio.CancelledError) or is_transient(error):
                unreadable = None
            put_back(self.subscription, (other for other in messages if other is not unreadable))
            if not is_transient(error):
                raise
            await asyncio.sleep(RESTART_BACKOFF.pause_s(0, error))
            return []
        if rest:
            put_back(self.subscription, rest)
        for message in lost:
            lose(self.subscription, message)
        return events

    async def _event_at(self, partition: int, offset: int) -> Event | None:
        """The event at an offset; None if it is gone, or of a stream that is not wanted."""
        stored = await self._stored_at(partition, offset)
        if stored is None or not self._filter.wants_stream(stored.stream):
            return None
        return self._store.decode(stored.stream, stored.version, partition, stored.record)

    async def _stored_at(self, partition: int, offset: int) -> _PrefetchedEvent | None:
        """The record at an offset; None if it was deleted from its stream. Raises
        `OffsetOutOfRange` if retention has removed it."""
        for events in self._read[partition]:
            if offset in events:
                return events.pop(offset)
        read = await self._store._scan(partition, offset, READ_EVENTS)  # noqa: SLF001
        if not read:
            if offset < (await self._store.engine.offsets(self._store.topic))[partition].log_start:
                raise OffsetOutOfRange(f"{self._store.topic}/{partition} starts after {offset}.")
            raise CorruptRecord(
                f"There is no event at offset {offset} of {self._store.topic}/{partition}.",
                partition=partition,
                offset=offset,
            )
        events = {stored.record.offset: stored for batch in read for stored in _stored(batch)}
        self._read[partition].append(events)
        return events.pop(offset, None)


def _stored(batch: RecordColumns) -> Iterator[_PrefetchedEvent]:
    versions = versions_in(batch.annotation)
    for record in batch.records():
        yield _PrefetchedEvent(*versions[record.offset - batch.base_offset], record)


def _messages(events: Sequence[LeasedEvent]) -> list[LeasedMessage]:
    return [event.message for event in events]
