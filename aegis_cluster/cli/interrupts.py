"""Keeps a Ctrl-C from getting lost.

Python raises `KeyboardInterrupt` in whatever code runs. A finalizer or a weakref callback cannot
pass it on, and every import ends with such a callback. A C module that is being initialized may
drop it in silence, or turn it into another error, as the creation of a class does.
"""

from __future__ import annotations

import gc
import signal
import sys
import threading
import traceback
import warnings
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def deferred() -> Iterator[None]:
    """Raise a Ctrl-C only after this block, which imports modules and waits for nothing."""
    is_main = threading.current_thread() is threading.main_thread()
    if not is_main or signal.getsignal(signal.SIGINT) is not signal.default_int_handler:
        yield
        return
    received: list[int] = []
    signal.signal(signal.SIGINT, lambda number, _: received.append(number))
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, signal.default_int_handler)
        if received:
            raise KeyboardInterrupt


@contextmanager
def recovered() -> Iterator[None]:
    """Raise a Ctrl-C again that has ended a finalizer, or has become the cause of another error."""
    report = sys.unraisablehook

    def dropped(unraisable: sys.UnraisableHookArgs) -> None:
        if issubclass(unraisable.exc_type, KeyboardInterrupt):
            sys.setprofile(_interrupt_next_call)  # a new signal would only interrupt this hook
        else:
            report(unraisable)

    sys.unraisablehook = dropped
    try:
        yield
    except Exception as error:
        if _is_from_interrupt(error):
            raise KeyboardInterrupt from None
        raise
    finally:
        sys.unraisablehook = report


def discard_leftovers(interrupt: BaseException) -> None:
    """Free what a Ctrl-C has left half made, such as an event loop, without its complaints."""
    report = sys.unraisablehook
    sys.unraisablehook = lambda _: None
    try:
        with warnings.catch_warnings(action="ignore"):
            error: BaseException | None = interrupt
            while error is not None:
                traceback.clear_frames(error.__traceback__)
                error = error.__context__
            gc.collect()
    finally:
        sys.unraisablehook = report


def _interrupt_next_call(_frame: object, event: str, _argument: object) -> None:
    if event in ("call", "c_call"):
        raise KeyboardInterrupt  # Python removes a profile function that raises


def _is_from_interrupt(error: BaseException) -> bool:
    causes = [error]
    while (cause := causes[-1].__cause__) is not None and cause not in causes:
        causes.append(cause)
    return isinstance(causes[-1], KeyboardInterrupt)
