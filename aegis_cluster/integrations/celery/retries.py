"""Lets a worker's tasks wait through an outage.

Celery acknowledges a task even if its result was not stored, or its retry or successor not sent.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

from celery import current_task

from aegis_cluster.client.connection.retries import retry_transient
from aegis_cluster.errors import OutcomeUnknown

if TYPE_CHECKING:
    from aegis_cluster.client.portal import Portal


OUTAGE_TIMEOUT_S: Final = 600.0


def is_in_task() -> bool:
    """Whether this thread runs a task that a worker has received."""
    task = current_task.app.current_worker_task if current_task else None
    return task is not None and not task.request.is_eager


def run[T](portal: Portal, attempt: Callable[[], Awaitable[T]], *, retry: bool) -> T:
    """Make an attempt on the Aegis client's event loop, which the portal runs in another thread.

    retry: repeat it through an outage. Raises `OutcomeUnknown` if that lasts too long.
    """
    from aegis_cluster.client.portal import result_of

    done: T = portal.run(_with_retries(attempt) if retry else result_of(attempt))
    return done


async def _with_retries[T](attempt: Callable[[], Awaitable[T]]) -> T:
    try:
        async with asyncio.timeout(OUTAGE_TIMEOUT_S):
            return await retry_transient(attempt)
    except TimeoutError:
        raise OutcomeUnknown(f"The cluster has not answered for {OUTAGE_TIMEOUT_S:g} s.") from None
