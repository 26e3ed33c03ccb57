"""Counts the time for which quotas hold back a client's answers.

The rule it protects: a quota causes no timeout. Deadlines stand still while a broker sends notices
that it delays an answer. If the notices stop, they run again.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final

from aegis_cluster.wire.messages.quotas import NOTICE_EVERY_MS

NOTICE_S: Final = 4 * NOTICE_EVERY_MS / 1_000
"""How long a notice counts."""
POLL_NOTICE_S: Final = 3.0
"""Each long poll gets one such notice."""


class QuotaDelays:
    """The quota delays of all connections of one client.

    total_s: the time that notices have covered so far.
    """

    def __init__(self) -> None:
        self.total_s = 0.0
        self.until = 0.0
        """The end of the last notice, in the time of the event loop."""
        self.polls_until = 0.0
        """The end of the last notice that long polls get no records, which delay no request."""
        self._either_s = 0.0
        """The time that notices of either kind have covered."""

    def note_poll(self, now: float) -> None:
        self._cover(now, POLL_NOTICE_S)
        self.polls_until = now + POLL_NOTICE_S

    def note(self, now: float) -> None:
        self._cover(now, NOTICE_S)
        self.total_s += now + NOTICE_S - max(self.until, now)
        self.until = now + NOTICE_S

    def _cover(self, now: float, seconds: float) -> None:
        self._either_s += max(0, now + seconds - max(self.until, self.polls_until, now))

    def moving(self, deadline: float) -> Callable[[], float]:
        """Return a function that gives the deadline, moved by all delays from now on."""
        before_s = self._either_s
        return lambda: deadline + (self._either_s - before_s)

    @asynccontextmanager
    async def timeout(self, seconds: float) -> AsyncIterator[asyncio.Timeout]:
        """Limit a block as `asyncio.timeout` does, without counting the delays."""
        loop = asyncio.get_running_loop()
        deadline = self.moving(loop.time() + seconds)
        timer: asyncio.TimerHandle

        def on_timer(at: float) -> None:
            nonlocal timer
            if deadline() > at:
                timer = loop.call_at(deadline(), on_timer, deadline())
            else:
                limit.reschedule(at)

        async with asyncio.timeout(None) as limit:
            timer = loop.call_at(deadline(), on_timer, deadline())
            try:
                yield limit
            finally:
                timer.cancel()

    @asynccontextmanager
    async def held(
        self, lock: asyncio.Lock | asyncio.Semaphore, deadline: float, late: Exception
    ) -> AsyncIterator[None]:
        """Hold a lock whose holders may be delayed. Raises `late` at the moved deadline."""
        try:
            async with self.timeout(deadline - asyncio.get_running_loop().time()):
                await lock.acquire()
        except TimeoutError:
            raise late from None
        try:
            yield
        finally:
            lock.release()
