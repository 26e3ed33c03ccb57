"""Reaches an engine from any event loop or thread, since a decorated function is a global."""

from __future__ import annotations

import asyncio
from functools import cache
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from aegis_cluster.client.portal import Blocking, async_object_of, portal_of
from aegis_cluster.errors import Misuse
from aegis_cluster.host import python_internals
from aegis_cluster.host.sealed_loop import refuse_in_workflow

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine
    from concurrent.futures import Future

    from aegis_cluster.client.portal import Portal

T = TypeVar("T")


class TaskConnection(NamedTuple):
    """An asyncio engine or transaction.

    portal: runs coroutines on its event loop thread, if it has a blocking wrapper.
    """

    sender: Any
    portal: Portal | None = None

    @classmethod
    def of(cls, sender: Any) -> TaskConnection:
        """Take an engine or transaction, asyncio or blocking. A `LazyEngine` blocks to connect."""
        if not isinstance(sender, Blocking):
            return cls(sender)
        portal = portal_of(sender)
        return cls(async_object_of(sender), portal)

    @classmethod
    async def open(cls, sender: Any) -> TaskConnection:
        """Like `of`, without blocking the event loop."""
        if isinstance(sender, Blocking):
            return await asyncio.to_thread(cls.of, sender)
        return cls(sender)

    async def call(self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a coroutine on the engine's event loop."""
        if self._loop() is asyncio.get_running_loop():
            return await work()
        refuse_in_workflow("enqueues a task, or asks for one,")
        return await asyncio.wrap_future(self._submit(work))

    def call_blocking(self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a coroutine on the engine's event loop, and block until it ends. Raises `Misuse` on
        the engine's event loop."""
        if self._loop() is python_internals.running_loop():
            raise Misuse(
                "A blocking call of a task was made on the engine's event loop, which would wait"
                " for itself. In an async function, await enqueue() instead."
            )
        refuse_in_workflow("enqueues a task, or asks for one,")
        future = self._submit(work)
        try:
            return future.result()
        finally:
            future.cancel()

    def _loop(self) -> asyncio.AbstractEventLoop:
        session = self.sender.session
        if self.portal is None:
            _ = session.cluster  # raises `Misuse` unless the engine is open
        loop: asyncio.AbstractEventLoop = session.home.loop
        return loop

    def _submit(self, work: Callable[[], Coroutine[Any, Any, T]]) -> Future[T]:
        if self.portal is not None:
            return self.portal.submit(work())
        return asyncio.run_coroutine_threadsafe(work(), self._loop())


@cache
def default_engine() -> Any:
    """Return this process's engine for the default place, which connects at its first use."""
    from aegis_cluster.sync.lazy_engine import LazyEngine

    return LazyEngine()
