"""Runs last steps at every end of a process at which Python code can still run.

`atexit` knows only one of them. A worker of `multiprocessing` that was forked ends without it, and
so does a process that SIGTERM or SIGHUP ends, as a pool does to its workers when its block is left.

The rule it protects: a program's own signal handlers stay as they are, and a signal that would have
ended the process still does, with the same exit code, unless a worker is there to stop.
"""

from __future__ import annotations

import atexit
import logging
import signal
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

from aegis_cluster.host import greenlets, python_internals, system

_SIGNALS: Final = system.signals("SIGTERM", "SIGHUP")
_AFTER_ALL_OTHERS: Final = -1_000
"""The priority of our finalizer among those of `multiprocessing`."""

log = logging.getLogger("aegis_cluster.basics.process_end")


class _Ends:
    """What this process does at its end."""

    def __init__(self) -> None:
        self.at_exit: dict[Callable[[], object], None] = {}
        self.postponed: dict[Callable[[], object], None] = {}
        self.at_signal: list[Callable[[], object]] = []
        self.stops: list[Callable[[], object]] = []
        self.watchers: set[int] = set()
        self.finalizer: Any = None
        self.is_signalled = False


_ENDS: Final = _Ends()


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


def at_signal(step: Callable[[], object]) -> None:
    """Have the main thread call a function before a signal ends the process, while anything
    `watch`es. The signal may have interrupted any code, so the function must not wait for long."""
    _ENDS.at_signal.append(step)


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
    util = sys.modules.get("multiprocessing.util")  # every worker has imported it
    if util is not None and _ENDS.finalizer is None:
        _finalize_worker(_ENDS)
        util.register_after_fork(_ENDS, _finalize_worker)  # a new worker drops all finalizers


def unwatch(watcher: object) -> None:
    """Undo `watch`. After the last watcher, signals end the process at once again."""
    if id(watcher) in _ENDS.watchers:
        _ENDS.watchers.discard(id(watcher))
        if not _ENDS.watchers:
            _replace_handlers(_signalled, signal.SIG_DFL)


def _replace_handlers(old: Any, new: Any) -> None:
    for number in _SIGNALS:
        if signal.getsignal(number) is old:
            with suppress(ValueError):  # this is not the main thread
                signal.signal(number, new)


def _signalled(number: int, _frame: object) -> None:
    # A program's own handler may call the one that it has replaced, and expects to go on.
    if signal.getsignal(number) is not _signalled or _ENDS.is_signalled:
        return
    if number == signal.SIGTERM and _ENDS.stops:
        for stop in tuple(_ENDS.stops):
            stop()
        return
    _ENDS.is_signalled = True
    greenlets.from_signal(lambda: _end_by(number))


def _end_by(number: int) -> None:
    try:
        for step in _ENDS.at_signal:
            step()
    finally:
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)
        # The first process of a container ignores signals for which it has no handler.
        signal.signal(number, _signalled)
        _ENDS.is_signalled = False


def _finalize_worker(ends: _Ends) -> None:
    util = sys.modules["multiprocessing.util"]
    ends.finalizer = util.Finalize(None, _worker_ends, exitpriority=_AFTER_ALL_OTHERS)


def _worker_ends() -> None:
    if sys.modules["multiprocessing.process"].parent_process() is None:
        return
    # The worker would do this next: wait for its other threads, which may still use an engine.
    python_internals.join_threads()
    _run_steps(_ENDS.at_exit)
    _run_steps(_ENDS.postponed)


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
    _ENDS.is_signalled = False
    _replace_handlers(_signalled, signal.SIG_DFL)


system.after_fork(_forked)
atexit.register(_run_steps, _ENDS.postponed)
