"""Lets the main thread's event loop finish some work after a signal that ends the process.

The signal may have interrupted the loop or this package in the middle of a change, so the work
begins at the next safe point. The program's own tasks are then suspended, as a blocking program is
while its handler runs. They go on only in another kind of loop, such as uvloop.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.host import python_internals, system

if TYPE_CHECKING:
    from concurrent.futures import Future
    from types import FrameType

REPEAT_S: Final = 0.02
"""The interval at which the signal is repeated until it finds a safe point."""
_OURS: Final = ("aegis_cluster.", "asyncio.")


class SignalledLoop:
    """The running loop, from a signal until the end of the process.

    start: starts the work, and returns its futures.
    end: called once, when the work is done or the time is over.
    """

    def __init__(
        self,
        number: int,
        timeout_s: float,
        start: Callable[[], Sequence[Future[Any]]],
        end: Callable[[], object],
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._number = number
        self._deadline = time.monotonic() + timeout_s
        self._start = start
        self._end = end
        self._futures: Sequence[Future[Any]] = ()
        self._has_worked = False
        self._is_nested = False
        self._has_ended = threading.Event()

    def begin(self, frame: FrameType | None) -> None:
        """Handle the first signal. Other threads can begin their part of the work at once."""
        self._loop.call_soon_threadsafe(self._work)
        self._futures = self._start()
        self.signalled(frame)
        if not self._has_ended.is_set():
            threading.Thread(target=self._repeat_signal, name="aegis-signal", daemon=True).start()

    def signalled(self, frame: FrameType | None) -> None:
        """Handle the signal, which has interrupted this frame."""
        if self._is_nested:
            return
        if self._is_done() or python_internals.running_loop() is not self._loop:
            self.finish()
        elif python_internals.can_run_nested(self._loop):
            modules = python_internals.modules_in_task(frame)
            if modules is not None and not any(name.startswith(_OURS) for name in modules):
                self._work()

    def _repeat_signal(self) -> None:
        """Interrupt a task that never waits, and would keep the loop from the work."""
        while not self._has_ended.wait(REPEAT_S):
            if not self._is_nested:
                system.signal_main_thread(self._number)

    def _work(self) -> None:
        if self._has_worked or self._has_ended.is_set():
            return
        self._has_worked = True
        self._is_nested = python_internals.can_run_nested(self._loop)
        self._futures = self._start()  # again, because the program has gone on since the signal
        if not self._is_nested:
            for future in self._futures:
                future.add_done_callback(lambda _: self._loop.call_soon_threadsafe(self._check))
            self._check()
            return
        try:
            self._keep_awake()
            python_internals.run_nested(self._loop, self._is_done, _is_ours)
        finally:
            self.finish()

    def _keep_awake(self) -> None:
        """Wake the loop regularly, because other threads end some of the futures."""
        if not self._has_ended.is_set():
            self._loop.call_later(REPEAT_S, self._keep_awake)

    def _check(self) -> None:
        if self._is_done():
            self.finish()

    def _is_done(self) -> bool:
        is_late = time.monotonic() >= self._deadline
        return is_late or all(future.done() for future in self._futures)

    def finish(self) -> None:
        """Stop waiting for the work."""
        if not self._has_ended.is_set():
            self._has_ended.set()
            self._end()


def _is_ours(task: asyncio.Task[Any]) -> bool:
    return python_internals.module_of_task(task).startswith(_OURS)
