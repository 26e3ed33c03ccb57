"""One consumer of a queue: it fetches messages for a channel, holds their locks, and settles them.

The rule it protects: a message stays locked until Celery settles it, however long its task waits
or runs, and also while the worker shuts down. So the work is done on the client's event loop, which
no task blocks.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, Literal

from aegis_cluster.basics.concurrency.tasks import Tasks, map_concurrently
from aegis_cluster.basics.text.repeated_warnings import RepeatedWarning
from aegis_cluster.client.connection.failures import is_transient
from aegis_cluster.client.connection.retries import retry_transient
from aegis_cluster.client.subscriptions.lock_keeper import EVERY_S_MAX, RENEWALS_PER_TIMEOUT
from aegis_cluster.client.subscriptions.persistent import give_back, session_of
from aegis_cluster.client.subscriptions.session import FAILOVER_S
from aegis_cluster.errors import AegisError, LockLost
from aegis_cluster.integrations.celery.envelope import REDIS_STEP, REVOKED, Envelope
from aegis_cluster.wire.task_header import LOW, NORMAL

if TYPE_CHECKING:
    from aegis_cluster.client.subscriptions.persistent import LeasedMessage, PersistentSubscription
    from aegis_cluster.integrations.celery.queues import TopicQueue

SPARE_S: Final = 0.5
"""Messages for which a channel has had no capacity for this time go to other consumers."""
BUSY: Final = 16
GATHER_S: Final = 0.01
"""A consumer that holds `BUSY` messages has work for this time, so it asks for more and
acknowledges no more often."""
LOOK_S: Final = 0.02
"""After this time without a message, a consumer that other queues wait for checks whether its own
queue has any."""
HOLD_BACK_S: Final = 2.0
"""The longest time for which the other queues wait, since this queue may be paused."""

log = logging.getLogger(__name__)


class QueueConsumer:
    """Belongs to the event loop, but any thread may call `take`, `settle` and `notify_capacity`.

    capacity: returns how many more messages the channel takes.
    wake: called when there are messages, or a `failure`.
    """

    holds_locks: Literal[True] = True

    def __init__(
        self,
        queue: TopicQueue,
        subscription: PersistentSubscription,
        capacity: Callable[[], int],
        wake: Callable[[], None],
    ) -> None:
        self.failure: AegisError | None = None
        self.subscription = subscription
        self._queue = queue
        self._capacity = capacity
        self._wake = wake
        self._loop = asyncio.get_running_loop()
        self._ready: deque[LeasedMessage] = deque()
        self._ready_at = 0.0
        self._held: dict[int, LeasedMessage] = {}
        """All that are fetched and not settled, by their `id`."""
        self._decided: deque[tuple[LeasedMessage, bool]] = deque()
        self._opened: dict[int, Envelope] = {}
        """The held messages that `TopicQueue.open_message` has read, by their `id`."""
        self._unfetched_rank: int | None = NORMAL
        self._is_finding_out = False
        self._is_opening = False
        self._is_notified = False
        self._caught_up_at = 0.0
        self._notified = asyncio.Event()
        self._fetching = Tasks()
        self._keeping = Tasks()
        self._settling = Tasks()
        self._warning = RepeatedWarning(log)

    # ---- for any thread

    def __len__(self) -> int:
        return len(self._ready)

    def take(self) -> LeasedMessage | None:
        try:
            return self._ready.popleft()
        except IndexError:
            return None

    def envelope_of(self, message: LeasedMessage) -> Envelope:
        """Return a message for Celery. The worker learns here that its task was revoked, because
        only its own thread may change that set."""
        envelope = self._opened.get(id(message))
        if envelope is not None and REVOKED in envelope.properties:
            from celery.worker import state

            state.revoked.add(envelope.headers["id"])
        return envelope or Envelope.of(message)

    @property
    def next_rank(self) -> int | None:
        try:
            return _rank_of(self._ready[0])
        except IndexError:
            return None

    @property
    def unfetched_rank(self) -> int | None:
        return self._unfetched_rank

    def find_out(self) -> None:
        """Have the channel woken once a message has arrived, or it is known that none waits."""
        self.notify_capacity()
        if not self._is_finding_out:
            self._is_finding_out = True
            with suppress(RuntimeError):  # the client is closed
                self._loop.call_soon_threadsafe(self._begin_to_find_out)

    def settle(self, message: LeasedMessage, *, requeue: bool) -> None:
        """As in AMQP, the caller does not wait for the result."""
        self._decided.append((message, requeue))
        self.notify_capacity()

    def notify_capacity(self) -> None:
        """Say that the channel may have capacity."""
        if not self._is_notified:
            self._is_notified = True
            with suppress(RuntimeError):  # the client is closed, and has given everything back
                self._loop.call_soon_threadsafe(self._catch_up_soon)

    # ---- for the event loop

    async def open(self) -> None:
        await self.subscription.__aenter__()
        self._keeping.start(self._keep_locks())

    def start(self) -> None:
        self._fetching.start(self._fetch_for_ever())
        self._fetching.start(self._share_spare_ones())

    async def keep(self, messages: list[LeasedMessage]) -> None:
        """Hold fetched messages, and make them ready for the channel."""
        self._held.update(zip(map(id, messages), messages, strict=True))
        self._unfetched_rank = min([NORMAL, *map(_rank_of, messages[-1:])])
        self._is_opening = True
        await retry_transient(self._queue.revocations.look_for_any)
        await map_concurrently(self._open, filter(self._queue.needs_opening, messages))
        self._is_opening = False
        self._ready_at = self._loop.time()
        self._ready.extend(message for message in messages if id(message) in self._held)

    async def _open(self, message: LeasedMessage) -> None:
        envelope = await retry_transient(partial(self._queue.open_message, message))
        if envelope is not None:
            self._opened[id(message)] = envelope
        else:
            await self._reporting(retry_transient(partial(self.subscription.ack, [message])))
            del self._held[id(message)]

    def _begin_to_find_out(self) -> None:
        if self._fetching:
            self._fetching.start(self._find_out())

    async def _find_out(self) -> None:
        """Wake the channel once a message has arrived, or none waits."""
        fetched_at = self._ready_at
        with suppress(AegisError, TimeoutError):
            async with asyncio.timeout(HOLD_BACK_S):
                await asyncio.sleep(LOOK_S)
                while self._ready_at == fetched_at and await self._is_expecting():  # noqa: ASYNC110
                    await asyncio.sleep(LOOK_S)
        if self._ready_at == fetched_at and not self._ready:
            self._unfetched_rank = None
        self._is_finding_out = False
        self._wake()

    async def _is_expecting(self) -> bool:
        return self._is_opening or await self._queue.has_more_for(self.subscription)

    async def stop(self) -> None:
        """Fetch no more. What the channel has taken stays locked."""
        await self._fetching.close()
        self._give_back()
        if (consumer := session_of(self.subscription)) is not None:
            consumer.pause()

    async def close(self) -> None:
        """Send the last decisions. Other consumers get the messages that have none."""
        await self.stop()
        self._catch_up()
        await self._settling.wait(FAILOVER_S)
        await self._settling.close()
        await self._keeping.close()
        with suppress(AegisError):  # `failure` has it
            await self.subscription.__aexit__()

    async def _fetch_for_ever(self) -> None:
        try:
            while True:
                self._notified.clear()
                if self._ready or (capacity := self._capacity()) <= 0:
                    await self._notified.wait()
                else:
                    await self.keep(
                        await retry_transient(partial(self.subscription.poll, capacity, None))
                    )
                    self._wake()
        except AegisError as error:
            self.failure = error
            self._wake()

    async def _share_spare_ones(self) -> None:
        """Each queue of a channel asks for all of its capacity, so several may deliver too many."""
        while True:
            await asyncio.sleep(SPARE_S)
            if self._capacity() <= 0 and self._loop.time() > self._ready_at + SPARE_S:
                self._give_back()

    def _give_back(self) -> None:
        spare = [self._held.pop(id(message)) for message in iter(self.take, None)]
        for message in spare:
            self._opened.pop(id(message), None)
        give_back(self.subscription, spare)
        self._notified.set()

    async def _keep_locks(self) -> None:
        while (consumer := session_of(self.subscription)) is not None:
            lock_s = consumer.opened.rules.ack_timeout_ms / 1000
            await asyncio.sleep(min(lock_s / RENEWALS_PER_TIMEOUT, EVERY_S_MAX))
            await self._reporting(self.subscription.extend(list(self._held.values())))

    def _catch_up_soon(self) -> None:
        if len(self._held) >= BUSY:
            self._loop.call_at(self._caught_up_at + GATHER_S, self._catch_up)
        else:
            self._catch_up()

    def _catch_up(self) -> None:
        """Wake the fetch loop, and send the pending acknowledgements and requeues."""
        self._caught_up_at = self._loop.time()
        self._is_notified = False
        self._notified.set()
        done: list[LeasedMessage] = []
        again: list[LeasedMessage] = []
        while self._decided:
            message, requeue = self._decided.popleft()
            self._held.pop(id(message), None)
            self._opened.pop(id(message), None)
            (again if requeue else done).append(message)
        for settle, messages in (self._acknowledge, done), (self.subscription.nack, again):
            if messages:
                self._settling.start(self._reporting(retry_transient(partial(settle, messages))))

    async def _acknowledge(self, messages: list[LeasedMessage]) -> None:
        await self.subscription.ack(messages)
        with suppress(AegisError):  # they expire
            await self._queue.discard_bodies(messages)

    async def _reporting(self, call: Awaitable[None]) -> None:
        try:
            await call
        except LockLost:
            self._warning.warn(
                "lost",
                f"This worker has lost its lock on a task of {self.subscription.topic}, which may"
                " therefore run twice. It was frozen or cut off for longer than ack_timeout.",
            )
        except AegisError as error:
            if not is_transient(error):  # the subscription logs outages
                self._warning.warn("failed", f"Tasks may run twice: {error}")


def _rank_of(message: LeasedMessage) -> int:
    """Within a queue all low priorities are alike, but between queues Redis's steps count."""
    priority = NORMAL if message.task is None else message.task.header.priority
    if priority != LOW:
        return priority
    return LOW + max(0, min(Envelope.of(message).priority_number, 9)) // REDIS_STEP
