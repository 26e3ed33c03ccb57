"""The owner of background tasks, and one timer for many deadlines. No other module makes a task.

The rule it protects: no task is lost. The event loop refers to tasks only weakly, and reports a
failure only when the task is collected. An owner keeps each task, reports its failure at once, and
ends it when the owner closes.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Hashable,
    Iterable,
    Sequence,
)
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

if TYPE_CHECKING:
    from contextvars import Context

T = TypeVar("T")

AT_ONCE: Final = 64
CANCEL_AGAIN_S = 60.0
"""Longer than the cleanup of a cancelled task, whose requests have timeouts."""


class Tasks:
    """The running tasks of one object. It belongs to one event loop, and is true while any runs.

    on_failure: gets the failures for which nobody waits; None: the loop's exception handler does.
    """

    def __init__(self, on_failure: Callable[[BaseException], None] | None = None) -> None:
        self._on_failure = on_failure
        self._running: dict[Hashable, asyncio.Task[Any]] = {}
        """The tasks, by the key of `once`, or else by the task itself."""

    def __len__(self) -> int:
        return len(self._running)

    def start(self, work: Coroutine[Any, Any, T], *, name: str | None = None) -> asyncio.Task[T]:
        """Run work for which nobody waits. Its failure is reported."""
        task = self.start_awaited(work, name=name)
        task.add_done_callback(self._report)
        return task

    def start_awaited(
        self,
        work: Coroutine[Any, Any, T],
        *,
        name: str | None = None,
        context: Context | None = None,
    ) -> asyncio.Task[T]:
        """Run work whose result or failure the caller takes from the task."""
        task = asyncio.create_task(work, name=name, context=context)
        return self._keep(task, task)

    def once(self, key: Hashable, work: Callable[[], Coroutine[Any, Any, T]]) -> asyncio.Task[T]:
        """Start a task as `start` does, unless the task with this key still runs. Returns that
        task."""
        task = self._running.get(key)
        if task is None or task.done():
            task = self._keep(key, asyncio.create_task(work()))
            task.add_done_callback(self._report)
        return task

    def _keep(self, key: Hashable, task: asyncio.Task[T]) -> asyncio.Task[T]:
        self._running[key] = task
        task.add_done_callback(partial(self._forget, key))
        return task

    def _forget(self, key: Hashable, task: asyncio.Task[Any]) -> None:
        # This is called one iteration of the event loop after the end, in which `once` may have
        # used the key again.
        if self._running.get(key) is task:
            del self._running[key]

    def _report(self, task: asyncio.Task[Any]) -> None:
        if task.cancelled() or (failure := task.exception()) is None:
            return
        if self._on_failure is not None:
            self._on_failure(failure)
        else:
            task.get_loop().call_exception_handler(
                {"message": "Work in the background has failed.", "exception": failure}
            )

    def _others(self) -> list[asyncio.Task[Any]]:
        """The tasks that run, without the caller's: a task may close its own owner."""
        running = [task for task in self._running.values() if not task.done()]
        return [task for task in running if task is not asyncio.current_task(task.get_loop())]

    async def wait(self, timeout: float | None = None) -> None:
        """Wait until the tasks that run now have ended by themselves, or for `timeout` seconds."""
        if tasks := self._others():
            await asyncio.wait(tasks, timeout=timeout)

    def cancel(self) -> None:
        """Cancel all tasks without waiting, for a caller that is no coroutine."""
        for task in self._running.values():
            task.cancel()

    async def close(self) -> None:
        """Cancel the tasks and wait for their end, also for those that they start meanwhile."""
        while tasks := self._others():
            await _cancel_and_wait(tasks)


async def _cancel_and_wait(tasks: Sequence[asyncio.Task[Any]]) -> None:
    """End some tasks. A cleanup that fails replaces the cancellation with its own error, which a
    retry loop may then catch, so a task that keeps running is cancelled again."""
    timer: asyncio.TimerHandle | None = None

    def cancel() -> None:
        nonlocal timer
        if running := [task for task in tasks if task.cancel()]:
            timer = running[0].get_loop().call_later(CANCEL_AGAIN_S, cancel)

    cancel()
    try:
        await asyncio.gather(*tasks, return_exceptions=True)
    finally:
        if timer is not None:
            timer.cancel()


def report_failure_of(
    work: asyncio.Future[Any], on_failure: Callable[[BaseException], None]
) -> None:
    """Report the failure of work for which nobody waits."""

    def ended(_: object) -> None:
        if not work.cancelled() and (failure := work.exception()) is not None:
            on_failure(failure)

    work.add_done_callback(ended)


@asynccontextmanager
async def background_tasks(
    *works: Coroutine[Any, Any, Any], on_failure: Callable[[BaseException], None] | None = None
) -> AsyncIterator[list[asyncio.Task[Any]]]:
    """Run these coroutines as tasks until the block ends. Their errors are ignored, unless the
    block asks for them, or gives `on_failure`."""
    tasks: list[asyncio.Task[Any]] = list(map(asyncio.create_task, works))
    if on_failure is not None:
        for task in tasks:
            report_failure_of(task, on_failure)
    try:
        yield tasks
    finally:
        await _cancel_and_wait(tasks)


async def map_concurrently[Item, T](
    work: Callable[[Item], Awaitable[T]], items: Iterable[Item], at_once: int = AT_ONCE
) -> list[T]:
    """Work off a list with up to `at_once` items under way, and return the results in its order.
    The first failure ends all work, and is raised."""
    listed = list(items)
    if len(listed) < 2:
        return [await work(item) for item in listed]
    results: dict[int, T] = {}
    left = enumerate(listed)

    async def take_turns() -> None:
        for number, item in left:
            results[number] = await work(item)

    async with background_tasks(*(take_turns() for _ in listed[:at_once])) as tasks:
        await asyncio.gather(*tasks)
    return [results[number] for number in range(len(listed))]


class DeadlineTimer:
    """One timer for many deadlines, because one for each would cost more than a request.

    ring: called with the time, when the earliest deadline has come. The timer has forgotten all
        deadlines then, so `ring` sets the next one.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, ring: Callable[[float], None]) -> None:
        self._loop = loop
        self._ring = ring
        self._timer: asyncio.TimerHandle | None = None
        self._at = math.inf

    def fire_by(self, deadline: float) -> None:
        """Call `ring` at this time of the event loop, unless the timer is set to an earlier one."""
        if deadline < self._at:
            self.cancel()
            self._at = deadline
            self._timer = self._loop.call_at(deadline, self._due)

    def cancel(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self._at = math.inf

    def _due(self) -> None:
        now = max(self._loop.time(), self._at)  # a timer may be a little early
        self._timer = None
        self._at = math.inf
        self._ring(now)
