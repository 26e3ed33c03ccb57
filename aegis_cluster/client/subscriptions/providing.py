"""Creates a queue together with its topic, for libraries that create topics at their first use.

Nothing is created before the cluster has the release in which a queue can suspend retention for its
unfinished tasks (`QUEUE_CONTROLS`).
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from aegis_cluster import versions
from aegis_cluster.errors import Forbidden

if TYPE_CHECKING:
    from aegis_cluster.client.subscriptions.persistent import PersistentSubscription


async def ensure_queue(queue: PersistentSubscription, timeout: float | None = None) -> None:
    """Create the queue of a new topic, so that it keeps the tasks before the first worker."""
    if versions.supports_feature(versions.QUEUE_CONTROLS, queue.calls.cluster.metadata.release):
        with suppress(Forbidden):  # a sender need not be allowed to read; a worker creates it
            await queue.create(timeout=timeout)
