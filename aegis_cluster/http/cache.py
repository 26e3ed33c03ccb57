"""Caches values that are expensive to compute: all requests share one computation."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from aegis_cluster.basics.concurrency.tasks import Tasks
from aegis_cluster.limits import FIGURES_OLD_S_MAX


class Cached[T]:
    """A value that is computed again, by `find`, only when it is old.

    fresh_s: the seconds for which it is used at least.
    share: the largest fraction of the time that computing may take, so a slow one runs less often.
    """

    def __init__(
        self, find: Callable[[], Awaitable[T]], *, fresh_s: float, share: float = 1.0
    ) -> None:
        self._find = find
        self._fresh_s = fresh_s
        self._share = share
        self._search: asyncio.Task[T] | None = None
        self._old_at = 0.0
        self._last: T | None = None
        self._tasks = Tasks()

    async def get(self) -> T:
        """The value. Raises the errors of `find`."""
        now = asyncio.get_running_loop().time()
        if self._search is None or (self._search.done() and now >= self._old_at):
            self._search = self._tasks.start_awaited(self._run(now))
        # The computation goes on if this request is cancelled, because others may wait for it.
        return await asyncio.shield(self._search)

    async def soon(self, wait_s: float) -> T | None:
        """The value, or the one before if that takes longer; None if there has been none."""
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                return await self.get()
        return self._last

    async def close(self) -> None:
        await self._tasks.close()

    async def _run(self, began: float) -> T:
        try:
            self._last = await self._find()
            return self._last
        finally:
            now = asyncio.get_running_loop().time()
            self._old_at = now + max(
                self._fresh_s, min((now - began) / self._share, FIGURES_OLD_S_MAX)
            )
