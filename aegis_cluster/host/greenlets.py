"""Lets the threads of a client (an engine) work when gevent's monkey patching has made them
greenlets.

Greenlets differ from threads in three ways, which this module undoes:

- They share asyncio's running loop. Django would refuse queries, and no second loop could start.
- They go on in a forked process, where they would use the files and sockets of its parent.
- Any of them may be the one in which a signal's handler runs.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import threading
import weakref
from collections.abc import Callable
from functools import cache
from typing import Any, Final

from aegis_cluster.host import python_internals, system

_PROCESS: Final = "aegis_cluster.process"
_SUSPENDED_LOOPS: Final[weakref.WeakKeyDictionary[Any, Any]] = weakref.WeakKeyDictionary()
"""The loop, task and generator hooks of each greenlet that waits within an event loop."""


def _gevent() -> Any:
    """The module, if threads are greenlets; otherwise None."""
    monkey = sys.modules.get("gevent.monkey")
    return sys.modules["gevent"] if monkey and monkey.is_module_patched("threading") else None


def prepare() -> None:
    """Call this before a thread with an event loop starts."""
    if _gevent():
        _follow_switches(_gevent().get_hub())


def adopt() -> None:
    """Mark the calling thread, and all that it starts, as an engine's."""
    if _gevent():
        _gevent().getcurrent().spawn_tree_locals = {_PROCESS: os.getpid()}


def _forked() -> None:
    """Let the greenlet go on that has forked, such as a handler's."""
    if _is_inherited(current()):
        current().spawn_tree_locals = {}


system.after_fork(_forked)


def _process_of(greenlet: Any) -> int | None:
    return (getattr(greenlet, "spawn_tree_locals", None) or {}).get(_PROCESS)


def _is_inherited(greenlet: Any) -> bool:
    process = _process_of(greenlet)
    return process is not None and process != os.getpid()


@cache
def _follow_switches(hub: Any) -> None:
    def switched(event: str, greenlets: tuple[Any, Any]) -> None:
        origin, target = greenlets
        _swap_loops(origin, target)
        if _is_inherited(target):
            sys.setprofile(_freeze)
        if before is not None:
            before(event, greenlets)

    before = sys.modules["greenlet"].settrace(switched)
    if hub.loop.default and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, _interrupted)


def _swap_loops(origin: Any, target: Any) -> None:
    loop: Any = python_internals.running_loop()
    if loop is not None:
        task = asyncio.current_task(loop)
        _SUSPENDED_LOOPS[origin] = loop, task, sys.get_asyncgen_hooks()
        if task is not None:
            python_internals.leave_task(loop, task)
        python_internals.set_running_loop(None)
        sys.set_asyncgen_hooks(None, None)
    if target in _SUSPENDED_LOOPS:
        loop, task, hooks = _SUSPENDED_LOOPS.pop(target)
        sys.set_asyncgen_hooks(*hooks)
        python_internals.set_running_loop(loop)
        if task is not None:
            python_internals.enter_task(loop, task)


def _freeze(frame: Any, event: str, _: object) -> None:
    """Stop an inherited greenlet for good, once gevent has stopped its I/O watchers. An exception
    would run its `finally` blocks, which write to files.
    """
    gevent = _gevent()
    if not _is_inherited(gevent.getcurrent()):
        sys.setprofile(None)
        return
    frame = (frame.f_back or frame) if event == "return" else frame
    if not frame.f_globals.get("__name__", "").startswith("gevent"):
        sys.setprofile(None)
        while True:
            sys.call_tracing(gevent.get_hub().switch, ())


def _interrupted(*_: object) -> None:
    gevent = _gevent()
    if _process_of(gevent.getcurrent()) is None:
        raise KeyboardInterrupt
    hub = gevent.get_hub()
    hub.loop.run_callback(hub.handle_system_error, KeyboardInterrupt, KeyboardInterrupt())


def from_signal(work: Callable[[], object]) -> None:
    """Call a function that waits for an engine; soon, if the signal has interrupted that engine or
    gevent itself."""
    gevent = _gevent()
    if gevent and (gevent.getcurrent() is gevent.get_hub() or _process_of(gevent.getcurrent())):
        gevent.spawn(work)
    else:
        work()


def current() -> Any:
    """The calling greenlet; None if threads are real."""
    return _gevent() and _gevent().getcurrent()


def raise_in(greenlet: Any, kind: type[BaseException], still: Callable[[], bool]) -> None:
    """Raise an exception soon where a greenlet waits, if that is `still` wanted then."""
    _gevent().get_hub().loop.run_callback(lambda: still() and greenlet.throw(kind))


class ProcessLock:
    """A reentrant lock for a module's state. It is made anew after a fork, when another thread may
    have held it, and after monkey patching, when it would not keep greenlets apart."""

    def __init__(self) -> None:
        self._locks: dict[object, threading.RLock] = {}

    def _lock(self) -> threading.RLock:
        return self._locks.setdefault((os.getpid(), _gevent()), threading.RLock())

    def __enter__(self) -> None:
        self._lock().acquire()

    def __exit__(self, *_: object) -> None:
        self._lock().release()
