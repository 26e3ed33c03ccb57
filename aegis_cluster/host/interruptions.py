"""Notices that a signal or a cancellation interrupts a program, even if the program catches it.

A signal's handler is wrapped while a listener is registered, and so is the `cancel` of a task.

The rule it protects: handlers and tasks behave as they do without the wrappers.
"""

from __future__ import annotations

import signal
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, Protocol

from aegis_cluster.host import python_internals, system

if TYPE_CHECKING:
    import asyncio

_SIGNALS: Final = system.signals("SIGINT", "SIGTERM", "SIGHUP")
_NEVER_WRAPPED: Final = ("asyncio.", "uvloop.", "aegis_cluster.host.process_end")
"""Modules whose handlers interrupt no code by an exception, and must find themselves installed."""


class Listener(Protocol):
    """An object that is notified of interruptions. Only weak references keep it."""

    known_handlers: list[Any]
    """The handlers after its last `watch_signals`."""

    def on_signal(self) -> None:
        """Note that a signal's handler raises an exception in the main thread."""

    def on_cancel(self, task: asyncio.Task[Any]) -> None:
        """Note that a task is cancelled. This runs in the context of the code that cancels."""


_LISTENERS: Final[weakref.WeakValueDictionary[int, Listener]] = weakref.WeakValueDictionary()


class _WrappedHandler:
    """Calls a signal's handler, and reports its exception."""

    def __init__(self, handler: Callable[..., object]) -> None:
        self.handler = handler

    def __call__(self, *arguments: object) -> None:
        try:
            self.handler(*arguments)
        except BaseException:
            for reference in _LISTENERS.valuerefs():
                if (listener := reference()) is not None:
                    listener.on_signal()
            raise


class _WrappedCancel:
    """Reports a cancellation, and cancels the task."""

    def __init__(self, task: asyncio.Task[Any]) -> None:
        self.listeners: weakref.WeakSet[Listener] = weakref.WeakSet()
        self._task = weakref.ref(task)

    def __call__(self, *arguments: Any, **options: Any) -> bool:
        task = self._task()
        if task is None or task.done():
            return False
        for listener in tuple(self.listeners):
            listener.on_cancel(task)
        return type(task).cancel(task, *arguments, **options)


def watch_signals(listener: Listener) -> None:
    """Report the exceptions of signal handlers, until `unwatch`. Call this again whenever a handler
    may have been replaced, as a notebook does for each cell. It works only in the main thread."""
    if listener.known_handlers == (handlers := _handlers()):
        return
    if threading.current_thread() is threading.main_thread():
        _LISTENERS[id(listener)] = listener
        for number, handler in zip(_SIGNALS, handlers, strict=True):
            if _may_raise(handler):
                _install(number, _WrappedHandler(handler))
        listener.known_handlers = _handlers()


def _handlers() -> list[Any]:
    return [*map(python_internals.signal_handler, _SIGNALS)]


def _may_raise(handler: object) -> bool:
    if not callable(handler) or isinstance(handler, _WrappedHandler):
        return False
    function = getattr(handler, "func", handler)  # of a `partial`
    return not str(getattr(function, "__module__", "")).startswith(_NEVER_WRAPPED)


def watch_task(listener: Listener, task: asyncio.Task[Any]) -> None:
    """Report the cancellations of a task. Afterwards, the task itself shows none that
    `asyncio.timeout` has made."""
    cancel: object = task.cancel
    if not isinstance(cancel, _WrappedCancel):
        cancel = _WrappedCancel(task)
        with suppress(AttributeError):  # another kind of task
            task.cancel = cancel  # type: ignore[method-assign]
    cancel.listeners.add(listener)


def unwatch(listener: Listener) -> None:
    """Undo `watch_signals`. Any thread may call this."""
    listener.known_handlers = []
    _LISTENERS.pop(id(listener), None)
    restore_handlers()


def restore_handlers() -> None:
    """Remove the wrappers if nothing listens any more. It works only in the main thread."""
    if _LISTENERS or threading.current_thread() is not threading.main_thread():
        return
    for number in _SIGNALS:
        handler = python_internals.signal_handler(number)
        if isinstance(handler, _WrappedHandler):
            _install(number, handler.handler)


def _install(number: int, handler: Callable[..., object]) -> None:
    with suppress(ValueError):  # this is not the main interpreter
        signal.signal(number, handler)


def _forked() -> None:
    """The listeners belong to the parent."""
    _LISTENERS.clear()
    restore_handlers()


system.after_fork(_forked)
