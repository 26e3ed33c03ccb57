"""Runs the code of a workflow from one event to the next: an async function on an event loop of its
own, and a plain one in its thread.

The rule it protects: code that is halted runs no further line, as after a crash.
"""

from __future__ import annotations

import asyncio
import inspect
import threading
from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Any, Final, NamedTuple, NoReturn

from aegis_cluster.client.user_functions import resolve
from aegis_cluster.client.workflows.event_loop import WorkflowLoop
from aegis_cluster.host import python_internals
from aegis_cluster.host.unwinding import Unwinding

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from types import FrameType

    from aegis_cluster.client.workflows.calls import Call
    from aegis_cluster.client.workflows.replay import Replay

EVENTS_AT_ONCE: Final = 500
"""After so many of a replay, the worker's other jobs get a turn."""


class Ending(NamedTuple):
    """How the code has ended by itself."""

    result: object = None
    error: BaseException | None = None


class Body(ABC):
    """The code of a workflow during one attempt.

    module: the name of the one that defines it.
    """

    def __init__(self, replay: Replay, module: str) -> None:
        self._replay = replay
        self._unwinding = Unwinding(module)
        self._outermost: FrameType | None = None
        self._halt: BaseException | None = None

    @property
    def is_halted(self) -> bool:
        return self._halt is not None or self._unwinding.is_under_way

    @property
    @abstractmethod
    def is_running(self) -> bool:
        """Whether the caller is the workflow's own code, and no step or thread of it."""

    @abstractmethod
    def wait(self, call: Call) -> Any:
        """Make a call. Returns its value, or a coroutine for that."""

    def stop(self, error: BaseException) -> NoReturn:
        """Halt the code from within. Its `run` raises the error."""
        if not self.is_halted:
            self._halt = error
        self._unwinding.begin(self._outermost)
        raise GeneratorExit


class AsyncBody(Body):
    """Belongs to the worker's event loop."""

    def __init__(self, replay: Replay, module: str) -> None:
        super().__init__(replay, module)
        self._loop = WorkflowLoop(replay, self.stop)

    @property
    def is_running(self) -> bool:
        return python_internals.running_loop() is self._loop

    async def wait(self, call: Call) -> Any:
        ended = self._loop.create_future()
        call.on_end = lambda: None if ended.done() else ended.set_result(None)
        self._replay.make(call)
        try:
            await ended
        except asyncio.CancelledError:
            self._replay.drop(call)
            raise
        if call.error is not None:
            raise call.error
        return call.value

    async def run(
        self, function: Callable[[], object], next_event: Callable[[], Awaitable[object]]
    ) -> Ending:
        """Run the code to its end. Raises what has halted it.

        next_event: is awaited when the replay has none.
        """
        main = self._loop.start(_ending_of(function))
        self._replay.on_cancel = main.cancel
        self._outermost = inspect.currentframe()
        try:
            while True:
                while self._loop.run_ready() and not self.is_halted:  # noqa: ASYNC110
                    await asyncio.sleep(0)
                if self._halt is not None:
                    raise self._halt
                if main.done():
                    return (
                        Ending(error=asyncio.CancelledError())
                        if main.cancelled()
                        else main.result()
                    )
                while not self._replay.go_on():
                    await next_event()
                if self._replay.events % EVENTS_AT_ONCE == 0:
                    await asyncio.sleep(0)
        finally:
            self._outermost = None
            self._discard()

    def _discard(self) -> None:
        self._replay.is_closed = True
        try:
            if self._loop.has_tasks:
                self._unwinding.begin()
            self._loop.close()
        finally:
            self._unwinding.end()


async def _ending_of(function: Callable[[], object]) -> Ending:
    try:
        return Ending(await resolve(function()))
    except BaseException as error:  # noqa: BLE001 - the worker gets it
        return Ending(error=error)


class BlockingBody(Body):
    """Belongs to the thread that calls `run`."""

    def __init__(self, replay: Replay, module: str) -> None:
        super().__init__(replay, module)
        self._thread = threading.get_ident()
        self._next_event: Callable[[], object]
        self._is_waiting = False

    @property
    def is_running(self) -> bool:
        return threading.get_ident() == self._thread and not self._is_waiting

    def wait(self, call: Call) -> Any:
        replay = self._replay
        replay.make(call)
        replay.on_cancel = lambda: self._cancel(call)
        self._is_waiting = True
        try:
            while not call.is_over:
                if not replay.go_on():
                    self._next_event()
        except BaseException as error:  # noqa: BLE001 - `run` raises it
            self.stop(error)
        finally:
            self._is_waiting = False
        if call.error is not None:
            raise call.error
        return call.value

    def _cancel(self, call: Call) -> None:
        self._replay.drop(call)
        call.error = asyncio.CancelledError()

    def run(self, function: Callable[[], object], next_event: Callable[[], object]) -> Ending:
        """See `AsyncBody.run`."""
        self._next_event = next_event
        self._outermost = inspect.currentframe()
        try:
            ending = Ending(function())
        except BaseException as error:  # noqa: BLE001 - the worker gets it
            ending = Ending(error=error)
        finally:
            self._outermost = None
            self._replay.is_closed = True
            self._unwinding.end()
        if self._halt is not None:
            raise self._halt
        return ending
