"""Keeps consumers with different selections out of one persistent subscription.

A consumer acknowledges the events that it does not select, so all must select the same. Its name
begins with a digest of its selection.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from contextlib import suppress
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.errors import AegisError, ConfigError, Forbidden, SubscriptionNotFound

if TYPE_CHECKING:
    from aegis_cluster.client.subscriptions.descriptions import SubscriptionConsumer
    from aegis_cluster.client.subscriptions.persistent import PersistentSubscription

CHECK_INTERVAL_S: Final = 1.0
CHECK_TIMEOUT_S: Final = 1.0
_PREFIX: Final = "events-"


class ConsumerChecks:
    def __init__(self, subscription: PersistentSubscription[Any], selection: str) -> None:
        digest = blake2b(selection.encode(), digest_size=4).hexdigest()
        subscription.consumer_prefix = f"{_PREFIX}{digest}-"
        self._subscription = subscription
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

    async def before_skipping(self) -> None:
        """Raise `ConfigError` if a consumer with another selection has started meanwhile."""
        now = asyncio.get_running_loop().time()
        if now < self._next_check:
            return
        self._next_check = now + CHECK_INTERVAL_S
        try:
            description = await self._subscription.describe(timeout=CHECK_TIMEOUT_S)
        except AegisError:  # the next check finds the same
            return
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
