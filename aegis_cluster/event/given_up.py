"""Warns when a persistent subscription goes on without an event.

The server parks an event after `max_deliveries` and then delivers the next one of its stream. If
the attempts have ended with crashes, no consumer has seen an error.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.errors import AegisError

if TYPE_CHECKING:
    from aegis_cluster.client.subscriptions.persistent import LeasedMessage, PersistentSubscription
    from aegis_cluster.event.model import Event

CHECK_INTERVAL_S: Final = 1.0
CHECK_TIMEOUT_S: Final = 1.0

log = logging.getLogger("aegis_cluster.event.consumer")


class GivenUpEvents:
    def __init__(self, subscription: PersistentSubscription[Any]) -> None:
        self._subscription = subscription
        self._parked = 0
        self._next_check = -math.inf

    async def check(self, events: Sequence[Event], messages: Sequence[LeasedMessage]) -> None:
        """Warn before the program gets these events."""
        name = self._subscription.name
        for event, message in zip(events, messages, strict=True):
            if message.delivery_count > 1 and message.is_last_attempt:
                log.warning(
                    "Subscription %s delivers version %s of %r for the last time. If that fails"
                    " too, the stream goes on without it. With max_deliveries=None it would wait.",
                    name,
                    event.version,
                    event.aggregate_id,
                )
        now = asyncio.get_running_loop().time()
        if now >= self._next_check and any(event.version for event in events):
            self._next_check = now + CHECK_INTERVAL_S
            with suppress(AegisError):  # the next check finds them
                await self._count_parked()

    async def _count_parked(self) -> None:
        subscription = self._subscription
        parked = (await subscription.describe(timeout=CHECK_TIMEOUT_S)).parked
        if parked > self._parked:
            log.warning(
                "Subscription %s has parked events (%d), and delivers the later events of their"
                " streams without them. `aegis queue parked %s %s` lists them, and `aegis queue"
                " replay` delivers them again.",
                subscription.name,
                parked,
                subscription.topic,
                subscription.name,
            )
        self._parked = parked
