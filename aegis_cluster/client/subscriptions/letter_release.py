"""Lets retention delete the records of a dead-letter topic that a queue no longer needs.

A queue blocks retention from the first offset that was neither replayed nor
dismissed. Its coordinator reads no records, so it cannot recognise the dead letters of other
queues, nor those that a reset has made obsolete. One consumer finds these, and dismisses them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.topic_roles import HIDDEN_TOPIC
from aegis_cluster.client.subscriptions.replay import DeadLetters
from aegis_cluster.errors import AegisError

if TYPE_CHECKING:
    from aegis_cluster.client.subscriptions.calls import SubscriptionCalls
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.messages.subscriptions import OpenReply

CHECK_S: Final = 10.0
"""How often the retention of the topic is looked up in the known metadata."""
SEARCH_S_MAX: Final = 3_600.0
SEARCHES_IN_A_RETENTION: Final = 4
TIMEOUT_S: Final = 30.0


async def release_letters(
    calls: SubscriptionCalls, opened: OpenReply, is_chosen: Callable[[], bool]
) -> None:
    """Search regularly, for as long as the queue holds a dead-letter topic.

    opened: has the queue's present settings.
    is_chosen: whether this is the consumer that searches.
    """
    cluster = calls.cluster
    letters = DeadLetters(calls, lambda: cluster.now() + TIMEOUT_S)
    released: dict[LogId, int] = {}
    searched_at = None
    topic = "".join(opened.former_dead_letters[-1:])
    while topic := opened.rules.dead_letter or topic:
        await asyncio.sleep(CHECK_S)
        is_readable = topic != HIDDEN_TOPIC and topic not in cluster.metadata.unreadable
        is_due = searched_at is None or cluster.now() >= searched_at + _interval_s(calls, topic)
        if is_readable and is_due and is_chosen():
            searched_at = cluster.now()
            with suppress(AegisError):  # the next search goes on from `released`
                await letters.release_others(released)


def _interval_s(calls: SubscriptionCalls, topic: str) -> float:
    info = calls.cluster.metadata.topics.get(topic)
    retention_ms = info and info.settings.retention_ms
    if not retention_ms:
        return SEARCH_S_MAX
    return min(SEARCH_S_MAX, retention_ms / 1000 / SEARCHES_IN_A_RETENTION)
