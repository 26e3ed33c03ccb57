"""One consumer of a queue: it fetches messages for a channel, holds their locks, and settles them.

The rule it protects: a message stays locked until Celery settles it, however long its task waits
or runs, and also while the worker shuts down. So the work is done on the engine's event loop, which
no task blocks.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.tasks import Tasks
from aegis_cluster.basics.text.repeated_warnings import RepeatedWarning
from aegis_cluster.client.connection.failures import is_transient
from aegis_cluster.client.connection.retries import outlast
from aegis_cluster.client.subscriptions.lock_keeper import EVERY_S_MAX, TIMES_IN_A_LOCK
from aegis_cluster.client.subscriptions.persistent import give_back, session_of
from aegis_cluster.client.subscriptions.session import FAILOVER_S
from aegis_cluster.errors import AegisError, LockLost

if TYPE_CHECKING:
    from aegis_cluster.client.subscriptions.persistent import LeasedMessage, PersistentSubscription

SPARE_S: Final = 0.5
"""Messages for which a channel has had no room for this time go to other consumers."""
BUSY: Final = 16
GATHER_S: Final = 0.01
"""A consumer that holds `BUSY` messages has work for this time, so it asks for more and
acknowledges no more often."""

log = logging.getLogger(__name__)


class Reader:
    """Belongs to the event loop, but any thread may call `take`, `settle` and `nudge`.

    room: returns how many more messages the channel takes.
    wake: called when there are messages, or a `failure`.
    """

    def __init__(
        self,
        subscription: PersistentSubscription,
        room: Callable[[], int],
        wake: Callable[[], None],
    ) -> None:
        self.failure: AegisError | None = None
        self.subscription = subscription
        self._room = room
        self._wake = wake
        self._loop = asyncio.get_running_loop()
        self._ready: deque[LeasedMessage] = deque()
        self._ready_at = 0.0
        self._held: dict[int, LeasedMessage] = {}
        """All that are fetched and not settled, by their `id`."""
        self._decided: deque[tuple[LeasedMessage, bool]] = deque()
        self._is_nudged = False
        self._caught_up_at = 0.0
        self._nudged = asyncio.Event()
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

    def settle(self, message: LeasedMessage, *, requeue: bool) -> None:
        """As in AMQP, the caller does not wait for the result."""
        self._decided.append((message, requeue))
        self.nudge()

    def nudge(self) -> None:
        """Say that the channel may have room."""
        if not self._is_nudged:
            self._is_nudged = True
            with suppress(RuntimeError):  # the engine is closed, and has given everything back
                self._loop.call_soon_threadsafe(self._catch_up_soon)

    # ---- for the event loop

    async def open(self) -> None:
        await self.subscription.__aenter__()
        self._keeping.start(self._keep_locks())

    def start(self) -> None:
        self._fetching.start(self._fetch_for_ever())
        self._fetching.start(self._share_spare_ones())

    def keep(self, messages: list[LeasedMessage]) -> None:
        self._held.update(zip(map(id, messages), messages, strict=True))
        self._ready_at = self._loop.time()
        self._ready.extend(messages)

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
                self._nudged.clear()
                if self._ready or (room := self._room()) <= 0:
                    await self._nudged.wait()
                else:
                    self.keep(await outlast(partial(self.subscription.poll, room, None)))
                    self._wake()
        except AegisError as error:
            self.failure = error
            self._wake()

    async def _share_spare_ones(self) -> None:
        """Each queue of a channel asks for all of its room, so several may deliver too many."""
        while True:
            await asyncio.sleep(SPARE_S)
            if self._room() <= 0 and self._loop.time() > self._ready_at + SPARE_S:
                self._give_back()

    def _give_back(self) -> None:
        spare = [self._held.pop(id(message)) for message in iter(self.take, None)]
        give_back(self.subscription, spare)
        self._nudged.set()

    async def _keep_locks(self) -> None:
        while (consumer := session_of(self.subscription)) is not None:
            lock_s = consumer.opened.rules.ack_timeout_ms / 1000
            await asyncio.sleep(min(lock_s / TIMES_IN_A_LOCK, EVERY_S_MAX))
            await self._reporting(self.subscription.extend(list(self._held.values())))

    def _catch_up_soon(self) -> None:
        if len(self._held) >= BUSY:
            self._loop.call_at(self._caught_up_at + GATHER_S, self._catch_up)
        else:
            self._catch_up()

    def _catch_up(self) -> None:
        self._caught_up_at = self._loop.time()
        self._is_nudged = False
        self._nudged.set()
        done: list[LeasedMessage] = []
        again: list[LeasedMessage] = []
        while self._decided:
            message, requeue = self._decided.popleft()
            self._held.pop(id(message), None)
            (again if requeue else done).append(message)
        for settle, messages in (self.subscription.ack, done), (self.subscription.nack, again):
            if messages:
                self._settling.start(self._reporting(outlast(partial(settle, messages))))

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
