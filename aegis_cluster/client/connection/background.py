"""A thread with its own event loop and connections, for work that handlers must not block.

The rule it protects: a group does not exclude a member whose handler blocks its event loop for
minutes, because this thread sends the heartbeats.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, TypeVar

from aegis_cluster.errors import Misuse
from aegis_cluster.host.loop_thread import LoopThread, end_tasks

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient

T = TypeVar("T")


class BackgroundThread:
    """Runs coroutines in the background thread until `close`, which ends its tasks and client."""

    def __init__(self, make_cluster: Callable[[], ClusterClient]) -> None:
        self._make_cluster = make_cluster
        self._cluster: ClusterClient | None = None
        self._closed = False
        self._thread = LoopThread(self._end)

    async def _end(self) -> None:
        await end_tasks()
        if self._cluster is not None:
            await self._cluster.close()

    @property
    def cluster(self) -> ClusterClient:
        """The client of this thread. Only code in this thread may use it."""
        if self._cluster is None:
            self._cluster = self._make_cluster()
        return self._cluster

    def spawn(self, work: Coroutine[Any, Any, T]) -> asyncio.Future[T]:
        """Run a coroutine in the thread. The future belongs to the event loop of the caller."""
        if self._closed:
            work.close()
            raise Misuse("The engine is closed.")
        return asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, self._thread.loop))

    def call(self, function: Callable[[], object]) -> None:
        """Call a function in the thread soon. This has no effect after `close`."""
        if not self._closed:
            self._thread.loop.call_soon_threadsafe(function)

    async def close(self) -> None:
        if self._closed:
            return
        self._closed = True
        await self._thread.end()
