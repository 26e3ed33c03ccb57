"""Runs exit hooks (steps) at every end of a process at which Python code can still run.

`atexit` knows only one of them. A worker of `multiprocessing` that was forked ends without it, and
so does a process that SIGTERM or SIGHUP ends, as a pool does to its workers when its block is left.

The rule it protects: a program's own signal handlers stay as they are, and a signal that would have
ended the process still does, with the same exit code, except within `stopped_by_sigterm`.
"""

from __future__ import annotations

import atexit
import logging
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final, Protocol

from aegis_cluster.host import greenlets, pool_workers, python_internals, system
from aegis_cluster.host.signalled_loop import SignalledLoop

if TYPE_CHECKING:
    from concurrent.futures import Future
    from types import FrameType

LAST_S: Final = 5.0
"""Seconds that a process which ends waits for its last work."""
_SIGNALS: Final = system.signals("SIGTERM", "SIGHUP")
_AFTER_ALL_OTHERS: Final = -1_000
"""The priority of our finalizer among those of `multiprocessing`."""

log = logging.getLogger(__name__)


class LastWork(Protocol):
    """Work on event loops that a process does before it ends."""

    def start(self) -> Sequence[Future[Any]]:
        """Start the work, without waiting."""

    def end(self) -> None:
        """Give up what is not done."""


class _ExitHooks:
    """The steps that this process takes at its end."""

    def __init__(self) -> None:
        self.at_exit: dict[Callable[[], object], None] = {}
        self.postponed: dict[Callable[[], object], None] = {}
        self.at_signal: list[LastWork] = []
        self.stops: list[Callable[[], object]] = []
        self.watchers: set[int] = set()
        self.finalizer: Any = None
        self.is_signalled = False
        self.loop: SignalledLoop | None = None
        """The event loop that a signal has interrupted."""


_ENDS: Final = _ExitHooks()


def at_exit(step: Callable[[], object]) -> None:
    """Like `atexit.register`. While anything `watch`es, it also holds for workers."""
    _ENDS.at_exit[step] = None
    atexit.register(step)


def postpone(step: Callable[[], object]) -> None:
    """Run a step of `at_exit` after all that were registered since this module was imported."""
    cancel(step)
    _ENDS.postponed[step] = None


def cancel(step: Callable[[], object]) -> None:
    """Undo `at_exit`."""
    _ENDS.postponed.pop(step, None)
    _ENDS.at_exit.pop(step, None)
    atexit.unregister(step)


def at_signal(work: LastWork) -> None:
    """Have work done before a signal ends the process, while anything `watch`es."""
    _ENDS.at_signal.append(work)


def wait_for(futures: Iterable[Future[Any]]) -> None:
    """Wait for the last work of other threads, whatever its outcome."""
    until = time.monotonic() + LAST_S
    for future in futures:
        with suppress(Exception):
            future.result(max(0.0, until - time.monotonic()))


@contextmanager
def stopped_by_sigterm(stop: Callable[[], object]) -> Iterator[None]:
    """Within a block of the main thread, a SIGTERM that would end the process calls `stop` instead.
    The signal may have interrupted any code, so `stop` must not wait."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    stops = _ENDS.stops
    watcher = object()
    stops.append(stop)
    watch(watcher)
    try:
        yield
    finally:
        stops.remove(stop)
        unwatch(watcher)


def watch(watcher: object) -> None:
    """Watch for the ends that `atexit` misses, until `unwatch`. Only a call in the main thread can
    do so for signals."""
    _ENDS.watchers.add(id(watcher))
    _replace_handlers(signal.SIG_DFL, _signalled)
    pool_workers.wake_after(_SIGNALS)
    util = sys.modules.get("multiprocessing.util")  # every worker has imported it
    if util is not None and _ENDS.finalizer is None:
        _finalize_worker(_ENDS)
        util.register_after_fork(_ENDS, _finalize_worker)  # a new worker drops all finalizers


def unwatch(watcher: object) -> None:
    """Undo `watch`. After the last watcher, signals end the process at once again."""
    if id(watcher) in _ENDS.watchers:
        _ENDS.watchers.discard(id(watcher))
        if not _ENDS.watchers and _ENDS.loop is None:
            _replace_handlers(_signalled, signal.SIG_DFL)


def _replace_handlers(old: Any, new: Any) -> None:
    for number in _SIGNALS:
        if signal.getsignal(number) is old:
            with suppress(ValueError):  # this is not the main thread
                signal.signal(number, new)


def _signalled(number: int, frame: FrameType | None) -> None:
    # A program's own handler may call the one that it has replaced, and expects to go on.
    if signal.getsignal(number) is not _signalled:
        return
    if _ENDS.loop is not None:
        _ENDS.loop.signalled(frame)
    elif _ENDS.is_signalled:
        return
    elif number == signal.SIGTERM and _ENDS.stops:
        for stop in tuple(_ENDS.stops):
            stop()
    elif python_internals.running_loop() is None or greenlets.current() is not None:
        _ENDS.is_signalled = True
        greenlets.from_signal(lambda: _finish_and_end_by(number))
    else:
        _ENDS.loop = SignalledLoop(number, LAST_S, _start_last_work, lambda: _end_by(number))
        _ENDS.loop.begin(frame)


def _start_last_work() -> list[Future[Any]]:
    return [future for work in _ENDS.at_signal for future in work.start()]


def _finish_and_end_by(number: int) -> None:
    try:
        wait_for(_start_last_work())
    finally:
        _end_by(number)


def _end_by(number: int) -> None:
    try:
        for work in _ENDS.at_signal:
            work.end()
    finally:
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)
        # The first process of a container ignores signals for which it has no handler.
        signal.signal(number, _signalled)
        _ENDS.is_signalled = False
        _ENDS.loop = None


def _finalize_worker(ends: _ExitHooks) -> None:
    util = sys.modules["multiprocessing.util"]
    ends.finalizer = util.Finalize(None, _worker_ends, exitpriority=_AFTER_ALL_OTHERS)


def _worker_ends() -> None:
    if sys.modules["multiprocessing.process"].parent_process() is None:
        return
    # The worker would do this next: wait for its other threads, which may still use a client.
    python_internals.join_threads()
    _run_steps(_ENDS.at_exit)
    _run_steps(_ENDS.postponed)


def _end_if_signalled() -> None:
    """Keep the signal's exit code if the program ends before the last work."""
    if _ENDS.loop is not None:
        _ENDS.loop.finish()


def _run_steps(steps: Iterable[Callable[[], object]]) -> None:
    for step in reversed(list(steps)):
        cancel(step)
        try:
            step()
        except Exception:
            log.exception("A last step of this process has failed.")


def _forked() -> None:
    """The watchers belong to the parent."""
    _ENDS.watchers.clear()
    _ENDS.stops = []
    _ENDS.loop = None
    _ENDS.is_signalled = False
    _replace_handlers(_signalled, signal.SIG_DFL)


system.after_fork(_forked)
atexit.register(_run_steps, _ENDS.postponed)
atexit.register(_end_if_signalled)
