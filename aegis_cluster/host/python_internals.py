"""Every use of a name or a layout that is private to Python and its standard library.

A new version of Python may change any of them, and most would then fail in silence. So they are in
no other module, and each has a test in `tests/host/test_python_internals.py`.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]
import asyncio
import inspect
import logging
import opcode
import random
import sys
import threading
import traceback
import warnings
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from contextvars import Context
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from concurrent.futures import Executor
    from types import FrameType

# ---- asyncio

running_loop: Final[Callable[[], asyncio.AbstractEventLoop | None]] = asyncio._get_running_loop  # noqa: SLF001
"""A function that returns this thread's running loop, or None."""
set_running_loop: Final = asyncio._set_running_loop  # noqa: SLF001
enter_task: Final = asyncio._enter_task  # noqa: SLF001
"""Makes a task the current one of a loop."""
leave_task: Final = asyncio._leave_task  # noqa: SLF001
run_callback: Final = asyncio.Handle._run  # noqa: SLF001
"""Runs a callback of a loop in its context, and reports its exception to the loop."""


def abandon(task: asyncio.Task[Any]) -> None:
    """Let a task be collected unfinished, without a line in the log."""
    task._log_destroy_pending = False  # type: ignore[attr-defined]  # noqa: SLF001


def unseen_error(task: asyncio.Task[Any]) -> BaseException | None:
    """Return the error of a task if nobody has asked for it. The task no longer logs it."""
    return task.exception() if task._log_traceback else None  # noqa: SLF001


def must_cancel(task: asyncio.Task[Any]) -> bool:
    """Whether a task will get a cancellation when it next waits."""
    return getattr(task, "_must_cancel", False)


def can_run_nested(loop: asyncio.AbstractEventLoop) -> bool:
    """Whether `run_nested` works with this kind of loop."""
    return hasattr(loop, "_run_once") and hasattr(loop, "_ready")


def run_nested(
    loop: Any, is_done: Callable[[], bool], may_run: Callable[[asyncio.Task[Any]], bool]
) -> None:
    """Run this thread's loop from within one of its callbacks or tasks, until `is_done`. The other
    tasks are suspended meanwhile."""
    ready = loop._ready  # noqa: SLF001
    count = len(ready)
    suspended = []
    caller = asyncio.current_task(loop)
    if caller is not None:
        leave_task(loop, caller)
    try:
        while not is_done():
            for handle in list(ready):
                task = getattr(handle._callback, "__self__", None)  # noqa: SLF001
                if isinstance(task, asyncio.Task) and not may_run(task):
                    ready.remove(handle)
                    suspended.append(handle)
            loop._run_once()  # noqa: SLF001
    finally:
        ready.extendleft(reversed(suspended))
        while len(ready) < count:  # the interrupted turn has counted its callbacks
            loop.call_soon(int)
        if caller is not None:
            enter_task(loop, caller)


def module_of_task(task: asyncio.Task[Any]) -> str:
    """Return the name of the module that defines a task's coroutine; "" if it is not known."""
    frame = getattr(task.get_coro(), "cr_frame", None)
    return "" if frame is None else str(_module(frame))


def modules_in_task(frame: FrameType | None) -> list[str] | None:
    """Return the modules of the frames of the running task, from this frame outwards; None if it
    belongs to no task."""
    task = asyncio.current_task()
    outermost = None if task is None else getattr(task.get_coro(), "cr_frame", None)
    modules = []
    while frame is not None:
        modules.append(str(_module(frame)))
        if frame is outermost:
            return modules
        frame = frame.f_back
    return None


def is_closing_generators(loop: asyncio.AbstractEventLoop) -> bool:
    """Whether a loop has begun `shutdown_asyncgens`. Other kinds of loops do not show that."""
    return getattr(loop, "_asyncgens_shutdown_called", False)


def watch_unawaited(dropped: Callable[[Any, FrameType | None], None]) -> None:
    """Call a function for each coroutine that is dropped before it has begun.

    Unlike the warning, which still follows, the call does not depend on filters.

    dropped: gets the coroutine, and the frame that has dropped it.
    """
    name = "_warn_unawaited_coroutine"
    warn = getattr(warnings, name, lambda _: None)

    def report(coroutine: Any) -> None:
        dropped(coroutine, sys._getframe().f_back)  # noqa: SLF001
        if coroutine.cr_origin is not None:
            warn(coroutine)
        else:  # Python's own function would name this line, and not that of the call
            text = f"coroutine '{coroutine.__qualname__}' was never awaited"
            warnings.warn(text, RuntimeWarning, stacklevel=2, source=coroutine)

    setattr(warnings, name, report)


# ---- threads

thread_frames: Final = sys._current_frames  # noqa: SLF001
"""A function that returns the innermost frame of each thread, by its `ident`."""


def before_joining_threads(call: Callable[[], object]) -> None:
    """Call a function when the process ends, before Python waits for the threads of pools."""
    import concurrent.futures.thread  # noqa: F401 - it registers that wait, and the last is first

    with suppress(RuntimeError):  # the interpreter ends already
        threading._register_atexit(call)  # type: ignore[attr-defined]  # noqa: SLF001


def join_threads() -> None:
    """Wait for all threads but the daemons, as Python does when the process ends."""
    getattr(threading, "_shutdown", lambda: None)()


# ---- pools

_POOL_LOOPS: Final = {
    ("concurrent.futures.thread", "_worker"),
    ("multiprocessing.pool", "worker"),
    ("anyio._backends._asyncio", "run"),
}
"""The functions in which the threads of pools wait for calls."""


def forget_daemons_of_pools() -> None:
    """Keep Python from waiting for the daemon threads of pools when the process ends."""
    from concurrent.futures import thread as pools

    known: Any = pools._threads_queues  # noqa: SLF001
    for thread in [thread for thread in known if thread.daemon]:
        del known[thread]


def has_one_thread(executor: Executor) -> bool:
    return getattr(executor, "_max_workers", None) == 1


def calls_of_process_pool(thread: threading.Thread) -> list[object] | None:
    """Return the unfinished calls of a pool of processes; None if the thread manages none."""
    calls = getattr(thread, "pending_work_items", None)
    return None if calls is None else list(calls.values())


def call_in_pool(top: FrameType) -> tuple[bool, FrameType | None]:
    """Return whether a thread belongs to a pool, and the frame of the call that it runs there.

    top: the thread's innermost frame.
    """
    call = None
    for frame, _ in traceback.walk_stack(top):
        if (_module(frame), frame.f_code.co_name) in _POOL_LOOPS:
            is_waiting = call is None or _module(call) == "queue"
            return True, None if is_waiting else call
        call = frame
    return False, None


def context_of_call(call: FrameType) -> Context | None:
    """Return the context in which `asyncio.to_thread` has made a call in a pool."""
    if _module(call) == "concurrent.futures.thread":
        with suppress(AttributeError, KeyError, TypeError):
            item = call.f_locals["self"]
            submitted = item.task[0]  # `partial(context.run, …)`
            context = submitted.func.__self__
            return context if isinstance(context, Context) else None
    return None


# ---- loop statements

_LOOP_STEPS: Final = ("FOR_ITER", "GET_AITER")
_INLINED_CALLS: Final = ("TO_BOOL", "LIST_APPEND", "SET_ADD")
"""What follows the step of a loop into which Python has turned a call such as `any(… for …)`."""
_YIELDS: Final = ("YIELD_VALUE", "RESUME")
_ORDERLY_ENDS: Final = (
    *("POP_", "END_", "FOR_ITER", "RETURN_"),
    *("STORE_FAST", "STORE_NAME", "STORE_GLOBAL", "STORE_DEREF", "DELETE_"),
    *_YIELDS,
)
"""How the names of the instructions begin that drop an iterator without an exception."""


def calling_frame() -> FrameType | None:
    """Return the frame that has called, resumed or dropped the one that asks."""
    frame = inspect.currentframe()
    asker = frame and frame.f_back
    del frame  # it would refer to itself
    return asker and asker.f_back


def loop_statements(frame: FrameType | None) -> list[int]:
    """Return the ids of the frames whose `for` or `async for` statement takes a step now.

    frame: the one that calls the iterator. A generator takes the step for its own caller.
    """
    statements = []
    while frame is not None:
        code = frame.f_code
        if (
            _instruction(frame).startswith(_LOOP_STEPS)
            and code.co_name != "<genexpr>"
            and _next_instruction(frame) not in _INLINED_CALLS
        ):
            statements.append(id(frame))
        frame = frame.f_back if code.co_flags & inspect.CO_GENERATOR else None
    return statements


def is_left_by_exception(statements: Collection[int], frame: FrameType | None) -> bool:
    """Whether an exception ends a loop, and not `break`, `return` or its last item. The loop drops
    its iterator before anything can see the exception, so only the instruction shows it.

    statements: what `loop_statements` has returned at the first step.
    frame: the one that drops the iterator now.
    """
    while frame is not None and frame.f_code.co_flags & inspect.CO_GENERATOR:
        if not _instruction(frame).startswith(_YIELDS):
            break
        frame = frame.f_back  # it closes the generator
    if frame is None or id(frame) not in statements:
        return False
    return not _instruction(frame).startswith(_ORDERLY_ENDS)


def drops_result(frame: FrameType | None) -> bool:
    """Whether a frame makes its present call as a statement, and so drops what it returns."""
    if frame is None or not _instruction(frame).startswith("CALL"):
        return False
    return _next_instruction(frame) == "POP_TOP"


def is_leaving_with_block(frame: FrameType) -> bool:
    """Whether a frame is about to pass an exception to the `__exit__` of a `with` statement."""
    following = frame.f_code.co_code[frame.f_lasti : frame.f_lasti + 4 : 2]
    return opcode.opmap["WITH_EXCEPT_START"] in following


def _instruction(frame: FrameType) -> str:
    """The name of the instruction that a frame executes."""
    code = frame.f_code.co_code
    index = max(frame.f_lasti, 0)
    while index and opcode.opname[code[index]] == "CACHE":
        index -= 2
    return opcode.opname[code[index]]


def _next_instruction(frame: FrameType) -> str:
    names = (opcode.opname[number] for number in frame.f_code.co_code[frame.f_lasti + 2 :: 2])
    return next((name for name in names if name != "CACHE"), "")


# ---- others

signal_handler: Final[Callable[[int], Any]] = _signal.getsignal
"""Like `signal.getsignal` and thirty times as fast, but `SIG_DFL` and `SIG_IGN` are numbers."""

SYSTEM_RANDOMNESS: Final = (random, "_urandom")
"""The module and the name of the function from which `secrets` and `SystemRandom` draw."""


def awaited_program(frames: Iterable[FrameType]) -> int | None:
    """Return the id of a running program for which these frames wait, as in `subprocess.run`."""
    import subprocess

    for frame in frames:
        if _module(frame) in ("subprocess", "asyncio.subprocess"):
            program = frame.f_locals.get("self")
            is_program = isinstance(program, subprocess.Popen | asyncio.subprocess.Process)
            if is_program and getattr(program, "returncode", 0) is None:
                return getattr(program, "pid", None)
    return None


def has_basic_format(formatter: logging.Formatter) -> bool:
    """Whether a formatter is like the one that `logging.basicConfig` makes by default."""
    return formatter._fmt == logging.BASIC_FORMAT  # noqa: SLF001


def _module(frame: FrameType) -> object:
    return frame.f_globals.get("__name__")
