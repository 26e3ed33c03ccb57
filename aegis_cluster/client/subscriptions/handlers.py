"""Calls a user's handler: a coroutine function on the event loop, a plain one in a thread.

The rule it protects: a handler that never returns keeps neither its worker nor the process from
ending. Python cannot kill a thread, so these are daemons, and an interruption is only a request.
"""

from __future__ import annotations

import asyncio
import queue
import threading
import traceback
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any, TypeVar

from aegis_cluster.basics import signatures
from aegis_cluster.client.user_functions import is_generator
from aegis_cluster.errors import Misuse
from aegis_cluster.host import greenlets, python_internals, system

T = TypeVar("T")


class Interrupted(BaseException):
    """Raised within a plain handler that has to end. `except Exception` lets it pass."""


def check_handler(
    handler: object, what: str = "handler", hint: str = "give a function that takes the message"
) -> None:
    """Raise `Misuse` for what would fail every job, or would acknowledge it without any work."""
    if not callable(handler):
        raise Misuse(f"{what} is {handler!r:.60}; {hint}.")
    if is_generator(handler):
        raise Misuse(f"The {what} is a generator, so calling it does nothing; {hint}.")
    try:
        signatures.signature(handler, follow_wrapped=False).bind(None)
    except TypeError as error:
        raise Misuse(f"The {what} cannot be called with a message ({error}); {hint}.") from None
    except ValueError:  # some functions of C have no signature
        return


class ThreadCall:
    """One call of a plain handler, which another thread may interrupt."""

    def __init__(self, handler: Callable[[Any], object], message: object) -> None:
        self._call = partial(handler, message)
        self._context = copy_context()
        self._lock = threading.Lock()
        self.thread: int | None = None
        self._greenlet: Any = None
        self._is_interrupted = False

    def run(self) -> tuple[object, BaseException | None]:
        """Call the handler, and return the result and the exception. A future could not hold a
        `StopIteration`."""
        try:
            try:
                with self._lock:
                    if self._is_interrupted:
                        return None, Interrupted()
                    self.thread = threading.get_ident()
                    self._greenlet = greenlets.current()
                return self._context.run(self._call), None
            finally:
                with self._lock:
                    self.thread = None
        except BaseException as error:  # noqa: BLE001 - the worker gets it
            return None, error

    def interrupt(self) -> None:
        """Raise `Interrupted` in the handler, as soon as that runs Python code again."""
        with self._lock:
            if self.thread is not None and not self._is_interrupted:
                if self._greenlet is None:
                    system.raise_in_thread(self.thread, Interrupted)
                else:
                    greenlets.raise_in(self._greenlet, Interrupted, lambda: self.thread is not None)
            self._is_interrupted = True

    def stack(self) -> str:
        """Where the handler is now, in the lines of a traceback."""
        frame = getattr(self._greenlet, "gr_frame", None)
        if frame is None:
            frame = python_internals.thread_frames().get(self.thread or 0)
        return "".join(traceback.format_stack(frame)) if frame else ""


class Threads:
    """Daemon threads for the running event loop, as many as there is work at one time.

    Results that are ready together wake the loop once. With `run_in_executor`, the futures and
    wake-ups would cost more than all the rest of an empty job.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._work: queue.SimpleQueue[tuple[asyncio.Future[Any], Callable[[], object]] | None] = (
            queue.SimpleQueue()
        )
        self._results: deque[tuple[asyncio.Future[Any], object]] = deque()
        self._is_waking = False
        self._count = self._busy = 0

    def submit(self, work: Callable[[], T]) -> asyncio.Future[T]:
        """Call a function that does not raise in an idle thread, or in a new one."""
        if self._busy == self._count:
            threading.Thread(target=self._serve, name="aegis-handler", daemon=True).start()
            self._count += 1
        self._busy += 1
        future = self._loop.create_future()
        self._work.put((future, work))
        return future

    def close(self) -> None:
        """Let each thread end when it is idle."""
        for _ in range(self._count):
            self._work.put(None)

    def _serve(self) -> None:
        for future, work in iter(self._work.get, None):
            self._results.append((future, work()))
            if not self._is_waking:
                self._is_waking = True
                with suppress(RuntimeError):  # the event loop is closed
                    self._loop.call_soon_threadsafe(self._take_results)

    def _take_results(self) -> None:
        self._is_waking = False  # first, so that no result is left without a wake-up
        while self._results:
            future, result = self._results.popleft()
            self._busy -= 1
            if not future.cancelled():
                future.set_result(result)
