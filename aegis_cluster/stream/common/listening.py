"""Listens to a topic in which the workers of an application talk to each other."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.backoff import Backoff, RetryDelays
from aegis_cluster.errors import AegisError, Misuse

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine, Subscriber

LOG = logging.getLogger(__name__)
BACKOFF: Final = Backoff(0.25, 1.0)


async def listen(
    engine: StreamingEngine, topic: str, use: Callable[[Subscriber], Awaitable[None]]
) -> None:
    """Give `use` a subscriber of the new messages, and another one after each failure, until this
    is cancelled or the engine is closed."""
    pauses = RetryDelays(BACKOFF)
    while True:
        try:
            async with engine.subscribe(topic, start="latest") as subscriber:
                await use(subscriber)
            return  # the subscriber was closed with the engine
        except Misuse:
            return
        except Exception as error:  # noqa: BLE001 - anybody may write to the topic
            if not isinstance(error, AegisError):
                LOG.warning("A message in %s is ignored: %r", topic, error)
            await pauses.wait(error)
