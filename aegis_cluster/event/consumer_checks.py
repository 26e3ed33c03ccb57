"""Keeps a persistent subscription from going on without events in silence.

A consumer acknowledges the events that it does not select, so all must select the same. Its name
begins with a digest of its selection. And the server parks an event after `max_deliveries`, even
if the attempts have ended with crashes and no consumer has seen an error.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Sequence
from contextlib import suppress
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.errors import AegisError, ConfigError, Forbidden, SubscriptionNotFound

if TYPE_CHECKING:
    from aegis_cluster.client.subscriptions.descriptions import SubscriptionConsumer
    from aegis_cluster.client.subscriptions.persistent import LeasedMessage, PersistentSubscription
    from aegis_cluster.event.model import Event

CHECK_INTERVAL_S: Final = 1.0
CHECK_TIMEOUT_S: Final = 1.0
_PREFIX: Final = "events-"

log = logging.getLogger(__name__)


class ConsumerChecks:
    def __init__(self, subscription: PersistentSubscription[Any], selection: str) -> None:
        digest = blake2b(selection.encode(), digest_size=4).hexdigest()
        subscription.consumer_prefix = f"{_PREFIX}{digest}-"
        self._subscription = subscription
        self._parked = 0
        self._next_check = -math.inf

    async def before_joining(self) -> None:
        """Raise `ConfigError` if a consumer with another selection runs. Wait for one that has
        ended without leaving."""
        now = asyncio.get_running_loop().time
        begun = now()
        with suppress(SubscriptionNotFound, Forbidden):
            while rivals := self._rivals((await self._subscription.describe()).consumers):
                for rival in rivals:
                    if rival.silent_ms < 1000 * (now() - begun - CHECK_INTERVAL_S / 2):
                        raise self._conflict(rival)
                await asyncio.sleep(CHECK_INTERVAL_S)

    async def before_settling(
        self, events: Sequence[Event], messages: Sequence[LeasedMessage], *, has_others: bool
    ) -> None:
        """Warn before the program gets these events.

        has_others: events outside the selection are about to be acknowledged.
        """
        for event, message in zip(events, messages, strict=True):
            if message.delivery_count > 1 and message.is_last_attempt:
                log.warning(
                    "Subscription %s delivers version %s of %r for the last time. If that fails"
                    " too, the stream goes on without it. With max_deliveries=None it would wait.",
                    self._subscription.name,
                    event.version,
                    event.aggregate_id,
                )
        now = asyncio.get_running_loop().time()
        if now < self._next_check or not (has_others or any(event.version for event in events)):
            return
        self._next_check = now + CHECK_INTERVAL_S
        try:
            description = await self._subscription.describe(timeout=CHECK_TIMEOUT_S)
        except AegisError:  # the next check finds the same
            return
        self._warn_of_parked(description.parked)
        for rival in self._rivals(description.consumers):  # it has started at the same time
            raise self._conflict(rival)

    def _rivals(self, consumers: Sequence[SubscriptionConsumer]) -> list[SubscriptionConsumer]:
        """Consumers of earlier releases have no digest."""
        own = self._subscription.consumer_prefix
        return [c for c in consumers if c.name.startswith(_PREFIX) and not c.name.startswith(own)]

    def _conflict(self, rival: SubscriptionConsumer) -> ConfigError:
        return ConfigError(
            f"Subscription {self._subscription.name} is running with other streams or types, in"
            f" {rival.client}. Each would acknowledge the events that the other one needs. Give"
            " each its own name. If this is a new version, stop the old one first.",
            key="name",
        )

    def _warn_of_parked(self, parked: int) -> None:
        subscription = self._subscription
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
