"""Lets the calls of a workflow wait, and notices when all its branches do.

The rule it protects: a workflow is suspended only when no step of it runs, and no branch can go on.
"""

from __future__ import annotations

import asyncio
import math
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.host import python_internals
from aegis_cluster.wire.messages.workflows import ANY_SIGNAL, SIGNALS_AWAITED_MAX, Awaited

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from aegis_cluster.wire.messages.workflows import Address

TURNS: Final = 8
"""The turns of the event loop in which a result or an error passes through nested tasks."""
LOOK_S: Final = 0.02
LINGER_S: Final = 10.0
"""A branch that awaits something else than a durable call delays a suspension at most so long."""


@dataclass(slots=True, eq=False)
class Wait:
    """A call that cannot go on yet.

    until: when its timer ends.
    missing: returns the children that it waits for.
    on_idle: takes the place of a suspension.
    """

    is_over: Callable[[], bool]
    until: float = math.inf
    sleep: str = ""
    signal: str | None = None
    missing: Callable[[], list[Address]] = list
    on_idle: Callable[[], None] | None = None
    woken: asyncio.Future[None] = field(init=False)


class Waits:
    """The waiting calls of one attempt.

    main: the task of the workflow's function; None if that blocks.
    """

    def __init__(self, main: asyncio.Task[Any] | None) -> None:
        self._main = main
        self._loop = asyncio.get_running_loop()
        self.waiting: dict[Wait, asyncio.Task[Any] | None] = {}
        """With the tasks that wait."""
        self.active = 0
        """The calls that run a step, or a request."""
        self._changed = asyncio.Event()

    def begin(self) -> None:
        self.active += 1

    def end(self) -> None:
        self.active -= 1
        if not self.active:
            self._changed.set()

    async def wait(self, wait: Wait) -> None:
        """Pause an active call until its wait is over, or its timer has ended."""
        self.end()
        self.waiting[wait] = asyncio.current_task()
        self._changed.set()
        wait.woken = self._loop.create_future()
        is_timed = wait.until < math.inf
        timer = self._loop.call_at(wait.until, _wake, wait) if is_timed else None
        try:
            await wait.woken
        finally:
            if timer is not None:
                timer.cancel()
            del self.waiting[wait]
            self.begin()

    def wake(self) -> None:
        """Let the calls go on whose waits are over."""
        for wait in self.waiting:
            if wait.is_over():
                _wake(wait)

    def cancel(self) -> None:
        for wait in self.waiting:
            wait.woken.cancel()

    @property
    def is_blocked(self) -> bool:
        is_quiet = not self.active and bool(self.waiting)
        return is_quiet and not any(wait.woken.done() for wait in self.waiting)

    async def until_inactive(self) -> None:
        while self.active:
            await self._until_changed()

    async def _until_changed(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    async def until_idle(self) -> None:
        """Return once calls wait, and nothing else can happen."""
        give_up_at = math.inf
        while True:
            await pass_turns()
            if not self.is_blocked:
                give_up_at = math.inf
                await self._until_changed()
            elif not self._has_busy_branch() or self._loop.time() >= give_up_at:
                return
            else:
                give_up_at = min(give_up_at, self._loop.time() + LINGER_S)
                await asyncio.sleep(LOOK_S)

    def _has_busy_branch(self) -> bool:
        """Whether the workflow awaits a task that waits for a timer or for I/O of its own."""
        seen: set[object] = set(self.waiting.values())
        found: list[asyncio.Future[Any]] = [] if self._main is None else [self._main]
        for future in found:
            if future not in seen and not future.done():
                seen.add(future)
                if (awaited := python_internals.awaited_by(future)) is None:
                    return True
                found += awaited
        return False

    def awaited(self, own_log: int) -> tuple[Awaited, float]:
        """Return what ends any of the waits, and when the first timer does."""
        waits = list(self.waiting)
        signals = sorted({wait.signal for wait in waits if wait.signal is not None})
        joins = [missing for wait in waits if (missing := wait.missing())]
        logs = {child.log for missing in joins for child in missing} - {own_log}
        sleep = _first(wait for wait in waits if wait.sleep)
        awaited = Awaited(
            "" if sleep is None else sleep.sleep,
            tuple(signals) if len(signals) <= SIGNALS_AWAITED_MAX else (ANY_SIGNAL,),
            min(map(len, joins), default=0),
            tuple(sorted(logs)),
        )
        return awaited, min(wait.until for wait in waits)


async def pass_turns() -> None:
    for _ in range(TURNS):
        await asyncio.sleep(0)


def _first(waits: Iterable[Wait]) -> Wait | None:
    return min(waits, key=lambda wait: wait.until, default=None)


def _wake(wait: Wait) -> None:
    if not wait.woken.done():
        wait.woken.set_result(None)
