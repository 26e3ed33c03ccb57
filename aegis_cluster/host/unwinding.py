"""Leaves calls that are under way, without running the application's `except` or `finally`.

Python can only leave a call by an exception, which every handler on the way gets to see. So a trace
function raises again at each line that the application is about to run. Libraries still clean up,
so that their locks and connections are released.
"""

from __future__ import annotations

import gc
import inspect
import sys
import sysconfig
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.host import greenlets, python_internals

if TYPE_CHECKING:
    from types import FrameType

_LIBRARIES: Final = (
    "<frozen ",
    *(sysconfig.get_path(kind) for kind in ("stdlib", "purelib", "platlib")),
)
_RESUMABLE: Final = inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR
_RUN_CALLBACKS: Final = ("contextlib", "asyncio")


class Unwinding:
    """Keeps the application's code in this thread from running, from `begin` until `end`.

    module: one of the application, which may be installed among the libraries.
    """

    def __init__(self, module: str) -> None:
        self._package = module.partition(".")[0]
        self._frames: dict[FrameType, None] = {}
        self.is_under_way = False

    def begin(self, outermost: FrameType | None = None) -> None:
        """Stop each call that is resumed, and the calls from `outermost` to this one."""
        if not self.is_under_way:
            self.is_under_way = True
            self._earlier_trace = sys.gettrace()
            self._greenlet = greenlets.current()
            self._was_collecting = gc.isenabled()
            gc.disable()  # or we would stop the clean-up of unrelated garbage
        frame = outermost and inspect.currentframe()
        while frame is not None and frame is not outermost:
            if self._is_of_application(frame):
                frame.f_trace = self._tracer_for(frame)
            frame = frame.f_back
        sys.settrace(self._on_call)

    def end(self) -> None:
        if not self.is_under_way:
            return
        for frame in list(self._frames):
            with suppress(RuntimeError):  # it has not ended
                frame.clear()  # closes the generators in its variables
        self.is_under_way = False
        sys.settrace(self._earlier_trace)
        for frame in self._frames:
            frame.f_trace = None
        self._frames.clear()
        if self._was_collecting:
            gc.enable()

    def _is_of_application(self, frame: FrameType) -> bool:
        package = _package_of(frame)
        if package in (self._package, "aegis_cluster"):
            return package == self._package
        return not frame.f_code.co_filename.startswith(_LIBRARIES)

    def _on_call(self, frame: FrameType, *_: object) -> Any:
        if not self._is_of_application(frame) or greenlets.current() is not self._greenlet:
            return None
        # A library's clean-up may need other functions of the application, such as a log filter.
        caller = frame.f_back
        is_cleanup = (
            frame.f_code.co_flags & _RESUMABLE
            or caller in self._frames
            or (caller is not None and _package_of(caller) in _RUN_CALLBACKS)
        )
        if not is_cleanup or frame.f_code.co_name == "__del__":
            return None
        return frame.f_trace if frame in self._frames else self._tracer_for(frame)

    def _tracer_for(self, frame: FrameType) -> _Tracer:
        self._frames[frame] = None
        tracer = _Tracer(_stop_line)
        tracer.on_dropped = partial(self._trace_again, frame)
        return tracer

    def _trace_again(self, frame: FrameType) -> None:
        if self.is_under_way and frame.f_trace is None:
            frame.f_trace = self._tracer_for(frame)
            sys.settrace(self._on_call)


class _Tracer(partial[None]):
    """Python stops tracing when a trace function raises, and drops it. That is how we notice."""

    on_dropped: Any

    def __del__(self) -> None:
        self.on_dropped()


def _stop_line(frame: FrameType, event: str, _: object) -> None:
    if event == "line" and not python_internals.is_leaving_with_block(frame):
        raise GeneratorExit


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]
