"""The thread of a blocking engine, which closes what the program has dropped or left open.

Objects are dropped at any moment and in any thread, also while it holds a lock. So a drop only
leaves a note for the event loop.
"""

from __future__ import annotations

import logging
import os
import sys
import threading
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import closing, suppress
from contextvars import Context
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from aegis_cluster.basics.concurrency.tasks import Tasks
from aegis_cluster.client.session import CALLING_THREAD, CLOSE_TIMEOUT_S, IS_HANDLING_EXCEPTION
from aegis_cluster.host import process_end, system
from aegis_cluster.host.loop_thread import LoopThread

if TYPE_CHECKING:
    Close = Callable[[], Awaitable[object]]

T = TypeVar("T")

log = logging.getLogger(__name__)


class Repair(NamedTuple):
    """How an engine gets over a failure, before its next call."""

    is_needed: Callable[[], bool]
    attempt: Callable[[], Awaitable[object]]

    async def before(self, work: Coroutine[Any, Any, T]) -> T:
        with closing(work):
            await self.attempt()
            return await work


class PortalLoop:
    """The event loop that the portals of one engine share. It refers to none of them."""

    def __init__(self) -> None:
        # Run the after-fork hooks if this process was forked without them.
        system.notice_fork()
        self.thread = LoopThread(name="aegis-sync")
        self.repair: Repair | None = None
        self.is_closed = False
        self.is_suspended = False
        self.submitting = threading.Lock()
        """Held while a coroutine is submitted, so that none is submitted after the end."""
        self._close_engine: Close | None = None
        self._process = os.getpid()
        self._closing = Tasks()
        self._ending = Tasks()

    def owns(self, close_engine: Close) -> None:
        """Have an engine closed by `end_soon`, and at the end of the process."""
        self._close_engine = close_engine
        process_end.at_exit(self._at_exit)
        process_end.watch(self)

    def close_last(self) -> None:
        process_end.postpone(self._at_exit)

    @property
    def is_inherited(self) -> bool:
        """Whether this process was forked from the one that has the thread. Check this before
        taking any lock, which another thread may have held at the fork. After `suspend`, that holds
        in every process."""
        return self._process != os.getpid() or self.is_suspended

    def suspend(self) -> None:
        """Close the engine and end the thread. Its objects are then renewed as after a fork."""
        self.end_soon()
        self.thread.join()
        self.is_suspended = True

    def close(self) -> None:
        """End the thread, and cancel the coroutines that still run there."""
        if not self.is_inherited:
            self._stop()
            self.thread.join()
            self._forget()

    def _stop(self) -> None:
        with self.submitting:
            if not self.is_closed:
                self.is_closed = True
                with suppress(RuntimeError):  # the thread has failed
                    self.thread.loop.call_soon_threadsafe(self.thread.loop.stop)

    def close_dropped(self, close: Close) -> None:
        """Close a reader or producer that nothing refers to. Nobody knows whether the program has
        handled its last message, so that counts as not handled."""
        self._soon(self._start_closing, close)

    def end_soon(self) -> None:
        """Close the engine and end the thread, without waiting."""
        if not sys.is_finalizing():  # gevent can name no thread then
            self._soon(self._start_ending, threading.current_thread())

    async def after_dropped(self, work: Coroutine[Any, Any, object]) -> None:
        """Run a coroutine that closes the engine, when dropped readers have left their groups."""
        try:
            await self._closing.wait(CLOSE_TIMEOUT_S)
        finally:
            await work

    def _soon(self, start: Callable[..., None], *arguments: object) -> None:
        if not (self.is_closed or sys.is_finalizing() or self.is_inherited):
            with suppress(RuntimeError):  # the loop was closed meanwhile
                self.thread.loop.call_soon_threadsafe(start, *arguments, context=Context())

    def _start_closing(self, close: Close) -> None:
        # Close as if an exception were being handled, so that the last message is not acknowledged.
        IS_HANDLING_EXCEPTION.set(True)
        self._closing.start(_logged(close))

    def _start_ending(self, caller: object) -> None:
        CALLING_THREAD.set(caller)
        if not self.is_closed:
            self._ending.once("end", self._end)

    async def _end(self) -> None:
        try:
            if self._close_engine is not None:
                await self.after_dropped(_logged(self._close_engine))
        finally:
            self._stop()
            self._forget()

    def _at_exit(self) -> None:
        if not self.is_inherited:
            self.end_soon()
            self.thread.join()

    def _forget(self) -> None:
        process_end.cancel(self._at_exit)
        process_end.unwatch(self)


async def _logged(close: Close) -> None:
    try:
        await close()
    except Exception as error:  # noqa: BLE001 - there is no caller
        log.warning("An object that the application has left open could not be closed: %r", error)
