"""Lets a long-running command wait for its cluster, instead of failing in an outage."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.backoff import Backoff, RetryDelays
from aegis_cluster.client.connection.failures import is_transient
from aegis_cluster.errors import AegisError

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine

RETRY: Final = Backoff(0.5, 5.0)

log = logging.getLogger(__name__)


async def wait_for_cluster(connect: Callable[[], StreamingEngine]) -> bool:
    """Return once the cluster answers, and whether it was unavailable before. Raises errors that
    waiting cannot resolve, such as wrong keys."""
    pauses = RetryDelays(RETRY)
    reason = ""
    while True:
        try:
            async with connect() as engine:
                await engine.list_topics()
        except AegisError as error:
            if not is_transient(error):
                raise
            if str(error) != reason:
                reason = str(error)
                log.warning("Waiting for the cluster. %s", reason)
            await pauses.wait(error)
        else:
            return bool(reason)
