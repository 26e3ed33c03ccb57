"""Tells a caller who waits for a result that no worker runs."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.subscriptions.calls import SubscriptionCalls
from aegis_cluster.errors import AegisError
from aegis_cluster.wire.messages.subscription_admin import DescribeSubscription

if TYPE_CHECKING:
    from aegis_cluster.client.session import Session

log = logging.getLogger(__name__)

PATIENCE_S: Final = 5.0
"""A worker that starts with its caller has joined by then."""
ASK_S: Final = 1.0
_AGAIN_S: Final = 60.0


async def why_waiting(session: Session, topic: str) -> str:
    """Return a sentence if the tasks of a topic are known to have no worker."""
    if (calls := session.task_calls.get(topic)) is None:
        return ""
    if calls.holder:
        queue = SubscriptionCalls(calls.cluster, topic, calls.holder)
        try:
            state = await queue.ask(DescribeSubscription(*queue.key), session.deadline(ASK_S))
        except AegisError:
            return ""
        if state.consumers:
            return ""
    return f"No worker runs the tasks of {topic}; start one, as with `aegis worker MODULE`."


def log_if_absent(session: Session, topic: str) -> None:
    """Look for workers in the background, once for all callers who wait at this time."""

    async def look() -> None:
        if why := await why_waiting(session, topic):
            log.warning("%s", why)

    calls = session.task_calls.get(topic)
    if calls is not None and calls.cluster.now() >= calls.workers_looked_at + _AGAIN_S:
        calls.workers_looked_at = calls.cluster.now()
        calls.background.once("workers", look)
