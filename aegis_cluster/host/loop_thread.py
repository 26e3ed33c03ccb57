"""An event loop in a separate thread, for work that must continue while other code blocks."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, TypeVar

from aegis_cluster.host import greenlets, python_internals, system

T = TypeVar("T")


def started_in_thread[T](work: Callable[[], T]) -> asyncio.Future[T]:
    """Call a blocking function in another thread, also after the end of the main thread."""
    try:
        return asyncio.get_running_loop().run_in_executor(None, work)
    except RuntimeError:
        return _without_executor(work)


def _without_executor[T](work: Callable[[], T]) -> asyncio.Future[T]:
    """Executors take no work once the main thread has ended. While the interpreter shuts down, no
    thread can start either, and the function is called in this one."""
    done: Future[T] = Future()

    def call() -> None:
        if done.set_running_or_notify_cancel():
            try:
                done.set_result(work())
            except BaseException as error:  # noqa: BLE001 - the caller gets it
                done.set_exception(error)

    try:
        threading.Thread(target=call, name="aegis-late", daemon=True).start()
    except RuntimeError:
        call()
    return asyncio.wrap_future(done)


async def in_thread(work: Callable[[], object]) -> None:
    """Call a blocking function in another thread. It is called even if the caller is cancelled."""
    await asyncio.shield(started_in_thread(work))


async def in_thread_to_end[T](work: Callable[[], T]) -> T:
    """Like `in_thread`, but a caller that is cancelled still waits for the end, so that it may then
    close what the function uses."""
    doing = started_in_thread(work)
    try:
        return await asyncio.shield(doing)
    finally:
        while not doing.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait({doing})
        if not doing.cancelled():
            doing.exception()  # marks it as seen, if this was cancelled


class _Loop(asyncio.SelectorEventLoop):
    """An event loop that watches sockets on every system, and outlives the main thread."""

    def time(self) -> float:
        return system.monotonic()

    def run_in_executor(  # type: ignore[override]  # the same, with simpler types
        self, executor: Any, func: Callable[..., T], *args: Any
    ) -> asyncio.Future[T]:
        try:
            return super().run_in_executor(executor, func, *args)
        except RuntimeError:
            if executor is not None or self.is_closed():
                raise
            return _without_executor(lambda: func(*args))


async def end_tasks() -> None:
    """Cancel all other tasks of this event loop, and wait for their end."""
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


class LoopThread:
    """A thread that runs an event loop until `stop`.

    last: runs on the event loop before it is closed.
    """

    def __init__(
        self, last: Callable[[], Coroutine[Any, Any, None]] = end_tasks, *, name: str = "aegis-loop"
    ) -> None:
        greenlets.prepare()
        self.loop = _Loop()
        self._last = last
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    @property
    def is_current(self) -> bool:
        """Whether the caller runs in this thread."""
        return threading.current_thread() is self._thread

    @property
    def is_alive(self) -> bool:
        return self._thread.is_alive()

    def stop(self) -> None:
        """End the event loop and wait for the end of the thread."""
        if self._thread.is_alive():
            with suppress(RuntimeError):  # the loop was closed meanwhile
                self.loop.call_soon_threadsafe(self.loop.stop)
        self.join()

    def join(self) -> None:
        """Wait for the end of the thread."""
        self._thread.join()

    async def end(self) -> None:
        """Call `stop` without blocking the event loop of the caller."""
        await in_thread(self.stop)

    def _run_until_stopped(self) -> None:
        """After `sys.exit()` in a task, go on: its caller gets the exception, and others would
        wait for ever."""
        while True:
            with suppress(SystemExit):
                return self.loop.run_forever()

    def _run(self) -> None:
        greenlets.adopt()  # under gevent, marks this thread and its greenlets as a client's
        try:
            self._run_until_stopped()
            self.loop.run_until_complete(self._last())
            self.loop.run_until_complete(self.loop.shutdown_asyncgens())
            with suppress(RuntimeError):  # no new thread can start while the interpreter ends
                self.loop.run_until_complete(self.loop.shutdown_default_executor())
        finally:
            self.loop.close()


def _forget_inherited_pools() -> None:
    """At its end, Python joins the threads of all pools, also those that a fork in C has left in
    the parent. The pools of a client have daemons, like the thread that starts them."""
    if system.is_forked_in_c():
        python_internals.forget_daemons_of_pools()


python_internals.before_joining_threads(_forget_inherited_pools)
