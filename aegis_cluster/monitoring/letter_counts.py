"""Counts the dead letters of queues, in the background, because counting reads their topics."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.client.subscriptions.calls import SubscriptionCalls
from aegis_cluster.client.subscriptions.replay import DeadLetters, LetterCount
from aegis_cluster.errors import AegisError
from aegis_cluster.limits import FIGURES_OLD_S_MAX

if TYPE_CHECKING:
    from aegis_cluster.basics.concurrency.tasks import Tasks
    from aegis_cluster.client.session import Session

FRESH_S: Final = 1.0
WAIT_S: Final = 1.0
QUEUES_KEPT: Final = 1_000


class _CachedCount(NamedTuple):
    found: LetterCount | None
    error: str
    time: float


class LetterCounts:
    """The counts of the queues that somebody looks at."""

    def __init__(self, session: Session, tasks: Tasks) -> None:
        self._session = session
        self._tasks = tasks
        self._turns = asyncio.Semaphore(4)
        self._known: dict[tuple[str, str], _CachedCount] = {}

    async def of(
        self, topic: str, name: str, wait_s: float = WAIT_S
    ) -> tuple[int | None, str | None]:
        """Return the number of letters that were not replayed, or why it is unknown."""
        key = (topic, name)
        now = self._session.cluster.now()
        if key not in self._known or now >= self._known[key].time + FRESH_S:
            await asyncio.wait([self._tasks.once(key, partial(self._count, key))], timeout=wait_s)
        known = self._known.get(key)
        if known is None or now > known.time + FIGURES_OLD_S_MAX:
            return None, "The dead letters are still being counted."
        return (known.found.total, None) if known.found and not known.error else (None, known.error)

    def oldest_ms(self, topic: str, name: str) -> int | None:
        """Return when the oldest counted letter was written."""
        known = self._known.get((topic, name))
        return known.found.oldest_ms if known and known.found else None

    async def _count(self, key: tuple[str, str]) -> None:
        cluster = self._session.cluster
        why = ""
        letters = DeadLetters(
            SubscriptionCalls(cluster, *key), partial(self._session.deadline, None)
        )
        count = self._known[key].found if key in self._known else None
        try:
            async with self._turns:
                count = await letters.count(count)
        except AegisError as error:
            why = f"The dead letters cannot be counted. {error}"
        self._known.pop(key, None)
        self._known[key] = _CachedCount(count, why, cluster.now())
        if len(self._known) > QUEUES_KEPT:
            del self._known[next(iter(self._known))]
