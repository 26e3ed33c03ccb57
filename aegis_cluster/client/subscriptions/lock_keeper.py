"""Extends the locks of a worker's jobs, from the engine's background thread.

The rule it protects: a job stays locked until it is settled, also while a handler blocks the event
loop.

A blocked event loop is as silent as a failed network. So each coordinator soon gets a request over
this thread's connection, by whose end it knows that the process has died.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.subscriptions.calls import SubscriptionCalls
from aegis_cluster.client.subscriptions.settling import EXTEND, marks
from aegis_cluster.errors import AegisError
from aegis_cluster.limits import SUBSCRIPTION_IN_FLIGHT_MAX
from aegis_cluster.wire.messages.subscriptions import SettleMessages
from aegis_cluster.wire.protocol import NUMBER_MAX

if TYPE_CHECKING:
    from aegis_cluster.client.connection.background import BackgroundThread
    from aegis_cluster.client.subscriptions.holdings import MessageLock
    from aegis_cluster.client.subscriptions.session import SubscriptionSession

RENEWALS_PER_TIMEOUT: Final = 4
LOOK_S: Final = 1.0
"""The longest time until a change of `ack_timeout` is noticed."""
EVERY_S_MAX: Final = 7.5
"""A coordinator forgets a consumer after ten seconds of silence."""


class Wakeup:
    """Lets the keeper sleep while its worker has no job."""

    def __init__(self) -> None:
        self._wake: Callable[[], object] | None = None

    async def wait(self, has_locks: Callable[[], object]) -> None:
        """Wait for `notify`, unless there are locks already."""
        event = asyncio.Event()
        self._wake = partial(asyncio.get_running_loop().call_soon_threadsafe, event.set)
        try:
            if not has_locks():  # only now, so that no job can begin unnoticed
                await event.wait()
        finally:
            self._wake = None

    def notify(self) -> None:
        """Wake the keeper after a job has got its lock. Any thread may call this."""
        if (wake := self._wake) is not None:
            with suppress(RuntimeError):  # its event loop is closed
                wake()


async def keep_locks(
    background: BackgroundThread,
    consumer: SubscriptionSession,
    locks_at: Callable[[float], list[MessageLock]],
    wakeup: Wakeup,
) -> None:
    """Extend locks until cancelled.

    locks_at: gets the time, and is called in this thread.
    """
    loop = asyncio.get_running_loop()
    extended_at = loop.time()
    extended_in_epoch = ""
    while True:
        every_s = min(
            consumer.opened.rules.ack_timeout_ms / 1000 / RENEWALS_PER_TIMEOUT, EVERY_S_MAX
        )
        await asyncio.sleep(min(LOOK_S, extended_at + every_s - loop.time()))
        now = loop.time()
        epoch = consumer.epoch
        locks = sorted(locks_at(now))[:SUBSCRIPTION_IN_FLIGHT_MAX]
        if not locks:
            await wakeup.wait(lambda: locks_at(loop.time()))
            extended_at = loop.time()
            continue
        if now < extended_at + every_s - 0.001 and epoch == extended_in_epoch:
            continue
        extended_at = now
        calls = SubscriptionCalls(background.cluster, *consumer.calls.key)
        # It changes no stored state, so its number does not matter.
        request = SettleMessages(*consumer.key, NUMBER_MAX, marks([(EXTEND, locks)]))
        with suppress(AegisError):  # the consumer notifies the program of outages
            await calls.ask(request, now + every_s)
            extended_in_epoch = epoch
