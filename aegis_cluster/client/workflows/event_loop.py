"""An event loop whose clock is the history of a workflow, so that all its timers are durable.

It runs in the worker's thread, for a moment after each event. It has no sockets and no threads.
"""

from __future__ import annotations

import asyncio
import logging
import math
import sys
from collections import deque
from contextvars import copy_context
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NoReturn, TypeVar

from aegis_cluster.client.workflows.calls import Call
from aegis_cluster.errors import Misuse
from aegis_cluster.host import python_internals
from aegis_cluster.host.sealed_loop import SealedLoop
from aegis_cluster.wire.messages.workflows import EntryKind

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable, Coroutine
    from contextvars import Context

    from aegis_cluster.client.workflows.replay import Replay

T = TypeVar("T")

CALLBACKS_AT_ONCE: Final = 2_000
"""After so many, the worker's other jobs get a turn."""
ROUNDS_TO_CLOSE: Final = 100

log = logging.getLogger(__name__)


class _Task(asyncio.Task[Any]):
    """Has the same place in a set in every attempt. asyncio keeps the tasks of a group in one."""

    def __init__(self, coroutine: Any, number: int, **options: Any) -> None:
        self._number = number
        super().__init__(coroutine, **options)

    def __hash__(self) -> int:
        return self._number


class WorkflowLoop(SealedLoop):
    """stop: halts the run with an error that its code cannot catch."""

    def __init__(self, replay: Replay, stop: Callable[[BaseException], NoReturn]) -> None:
        self._replay = replay
        self._stop = stop
        self._worker_loop = asyncio.get_running_loop()
        self._ready: deque[asyncio.Handle] = deque()
        self._timers: dict[int, Call] = {}
        """By the ids of their handles."""
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._count = 0
        self._is_closing = False

    # ---- for the worker

    def start(self, main: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        return self.create_task(main)

    def run_ready(self) -> bool:
        """Run callbacks until the workflow has come to rest. Returns whether any are left."""
        if not self._ready:
            return False
        caller = asyncio.current_task()
        assert caller is not None
        hooks = sys.get_asyncgen_hooks()
        python_internals.leave_task(self._worker_loop, caller)
        python_internals.set_running_loop(self)
        sys.set_asyncgen_hooks(None, self._close_generator)
        try:
            for _ in range(CALLBACKS_AT_ONCE):
                if not (handle := self._ready.popleft()).cancelled():
                    python_internals.run_callback(handle)
                if not self._ready:
                    return False
            return True
        finally:
            sys.set_asyncgen_hooks(*hooks)
            python_internals.set_running_loop(self._worker_loop)
            python_internals.enter_task(self._worker_loop, caller)

    @property
    def has_tasks(self) -> bool:
        return any(not task.done() for task in self._tasks)

    def close(self) -> None:
        """Cancel all tasks. The caller sees to it that they run no code of the application."""
        self._is_closing = True
        for _ in range(ROUNDS_TO_CLOSE):
            for task in list(self._tasks):
                task.cancel()
            self.run_ready()
            if not self.has_tasks:
                break
        self._ready.clear()
        self._timers.clear()

    def _close_generator(self, generator: AsyncGenerator[Any]) -> None:
        if not self._is_closing and python_internals.running_loop() is self:
            self.create_task(generator.aclose())

    # ---- for asyncio

    def time(self) -> float:
        return self._replay.now_ms / 1000

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        self._ready.append(asyncio.Handle(callback, args, self, context))
        return self._ready[-1]

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., object], *args: Any, **options: Any
    ) -> asyncio.TimerHandle:
        return self.call_at(self.time() + delay, callback, *args, **options)

    def call_at(  # type: ignore[override]
        self,
        when: float,
        callback: Callable[..., object],
        *args: Any,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(when, callback, args, self, context or copy_context())
        if when < math.inf:
            left_s = when - self.time()
            for_ms = max(1, math.ceil(round(left_s * 1000, 2))) if left_s > 0 else 0
            timer = Call(EntryKind.TIMER, "", for_ms=for_ms, on_end=partial(self._fire, handle))
            self._timers[id(handle)] = timer
            self._replay.make(timer)
        return handle

    def _fire(self, handle: asyncio.TimerHandle) -> None:
        del self._timers[id(handle)]
        self._ready.append(handle)

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        if (timer := self._timers.pop(id(handle), None)) is not None:
            self._replay.drop(timer)

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        self._count += 1
        task = _Task(coro, self._count, loop=self, **options)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    def get_task_factory(self) -> None:
        return None

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return True

    def is_closed(self) -> bool:
        return False

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        error = context.get("exception")
        if isinstance(error, Exception) and not self._is_closing:
            log.error("A branch of a workflow has failed, and nothing awaits it.", exc_info=error)

    def refuse(self, what: str) -> NoReturn:
        self._stop(
            Misuse(
                f"The workflow {what} outside of a step, which a replay cannot repeat. Move that"
                ' into a function, and call it by `await job.step("name", function)`.'
            )
        )
