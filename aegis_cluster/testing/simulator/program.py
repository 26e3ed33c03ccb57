"""A process of a simulation that runs ordinary asyncio code, such as a client of the cluster.

The idea: it has all that a process has: event loops, threads for blocking work, connections and a
clock. If it is killed, which may happen at any moment, nothing of it continues, not even a
`finally`. It does not notice a pause.

The rule it protects: an ended program has no further effects.

Its `RuntimePatches` replace clocks and randomness while its code runs. Their `slept_us` is the time
for which that code has blocked within the current event.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Final, TypeVar
from weakref import WeakSet

from aegis_cluster.errors import Misuse
from aegis_cluster.host import python_internals
from aegis_cluster.testing.simulator.network import CLIENTS_FROM, Port
from aegis_cluster.testing.simulator.scheduler import SECOND

if TYPE_CHECKING:
    import random
    import sqlite3
    from concurrent.futures import Executor

    from aegis_cluster.stream.stores.sqlite_store import StateFolder
    from aegis_cluster.testing.simulator.network import Network
    from aegis_cluster.testing.simulator.scheduler import Scheduler
    from aegis_cluster.testing.simulator.surroundings import RuntimePatches

    Work = Callable[[], Any]
    Done = Callable[[Any, BaseException | None], None]

T = TypeVar("T")

WORK_US: Final = 200
"""The longest time until blocking work begins, and then until its result is known."""
CLOSES_MAX: Final = 50
"""The number of times that a coroutine may catch `_CoroutineAborted` before it is given up."""


class _CoroutineAborted(BaseException):
    """Raised in abandoned coroutines. With `GeneratorExit`, those that then await something would
    fail."""


class Loop(asyncio.AbstractEventLoop):
    """An event loop, as its program uses it."""

    blocked_until_us = 0
    """Code in the loop blocks it until this time."""

    def wake(self) -> None:
        """Continue after a pause of the process."""

    def kill(self) -> None:
        """Drop all callbacks."""


class Program:
    """A process, created by `World.start` and `World.program`; `SimulatedLoop` adds its event
    loops.

    name: also the name of its machine.
    """

    def __init__(
        self,
        number: int,
        name: str,
        *,
        scheduler: Scheduler,
        surroundings: RuntimePatches,
        network: Network,
        rng: random.Random,
    ) -> None:
        self.number = number
        self.name = name
        self.port = Port(CLIENTS_FROM + number)
        self.scheduler = scheduler
        self.surroundings = surroundings
        self.network = network
        self.wall_offset_us = 0
        """How far its time of day is ahead, in microseconds."""
        self.is_alive = True
        self.is_paused = False
        self.at_end: dict[object, Callable[[], object]] = {}
        """By connection, the function to call when the program is killed."""
        self.files: WeakSet[sqlite3.Connection | StateFolder] = WeakSet()
        """The open databases and locked directories, which are closed when the program is
        killed."""
        self.failed_assertions: list[AssertionError] = []
        """Failed assertions of callbacks, and of tasks that were dropped without a look at their
        results."""
        self._started: WeakSet[asyncio.Task[Any]] = WeakSet()
        self._rng = rng
        self.loops: list[Loop] = []
        self._tasks = 0
        self._queues: dict[Executor, deque[tuple[Work, Done]]] = {}
        """The work that waits for each executor with a single thread."""
        self._waiting: list[tuple[Callable[..., object], tuple[Any, ...]]] = []
        """The calls that wait until a pause ends."""
        self._left: list[asyncio.Task[Any]] = []
        """The tasks that were running when it was killed."""

    def __repr__(self) -> str:
        return f"<Program {self.name}>"

    @property
    def runs(self) -> bool:
        return self.is_alive and not self.is_paused

    @property
    def loop(self) -> Loop:
        """The loop of its main thread."""
        return self.loops[0]

    def next_task(self) -> int:
        self._tasks += 1
        return self._tasks

    def start(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a coroutine on the event loop of its main thread."""
        task = self.loop.create_task(work)
        self._started.add(task)
        return task

    def unseen_assertions(self) -> list[AssertionError]:
        """Return the failed assertions that have reached no caller."""
        errors = map(python_internals.unseen_error, sorted(self._started, key=hash))
        return [*self.failed_assertions, *(e for e in errors if isinstance(e, AssertionError))]

    # ---- from outside

    def kill(self) -> None:
        """End the process as `kill -9` does, and reset its connections."""
        if not self.is_alive:
            return
        self.is_alive = False
        for loop in self.loops:
            self._left += sorted(asyncio.all_tasks(loop), key=hash)
            loop.kill()
        self._queues.clear()
        self._waiting.clear()
        for end in list(self.at_end.values()):
            end()
        for file in list(self.files):
            file.close()

    def pause(self) -> None:
        """Stop the process, as SIGSTOP does."""
        self.is_paused = True

    def resume(self) -> None:
        if self.is_paused:
            self.is_paused = False
            for loop in self.loops:
                loop.wake()
            waiting = self._waiting
            self._waiting = []
            for call, arguments in waiting:
                self.scheduler.after(0, self.when_running, call, *arguments)

    def close_coroutines(self) -> None:
        """Close all unfinished coroutines at the end of the simulation."""
        self.kill()
        left = self._left
        self._left = []
        running = python_internals.running_loop()
        for task in left:
            python_internals.abandon(task)
            coroutine: Any = task.get_coro()
            # What cleans up asks for its loop, and must get the dead one, not a new, real one.
            python_internals.set_running_loop(task.get_loop())
            with contextlib.suppress(BaseException):
                for _ in range(CLOSES_MAX):  # a coroutine may catch this and await something else
                    coroutine.throw(_CoroutineAborted)
        python_internals.set_running_loop(running)

    def when_running(self, call: Callable[..., object], *arguments: Any) -> None:
        """Make a call now, or when a pause ends. An ended program ignores it."""
        if self.is_paused:
            self._waiting.append((call, arguments))
        elif self.is_alive:
            call(*arguments)

    # ---- blocking work

    def work_aside(self, executor: Executor | None, work: Work, done: Done) -> None:
        """Run blocking work as a thread does; an executor with one thread does one thing at a
        time."""
        if executor is None or not python_internals.has_one_thread(executor):
            self._later(self._work, work, done)
            return
        queue = self._queues.setdefault(executor, deque())
        queue.append((work, done))
        if len(queue) == 1:
            self._later(self._next_in, queue)

    def _next_in(self, queue: deque[tuple[Work, Done]]) -> None:
        work, done = queue[0]
        took_us = self._work(work, done)
        self.scheduler.after(took_us, self.when_running, self._leave, queue)

    def _leave(self, queue: deque[tuple[Work, Done]]) -> None:
        queue.popleft()
        if queue:
            self._next_in(queue)

    def _work(self, work: Work, done: Done) -> int:
        """Run the work; return its simulated time in microseconds."""
        result = None
        error = None
        self.surroundings.enter(self)
        try:
            result = work()
        except Exception as failure:  # noqa: BLE001 - `done` passes it to the caller
            error = failure
        took_us = self.surroundings.slept_us
        self.surroundings.leave()
        self._later(done, result, error, after_us=took_us)
        return took_us

    def _later(self, call: Callable[..., Any], *arguments: Any, after_us: int = 0) -> None:
        after_us += self.surroundings.slept_us + self._rng.randrange(WORK_US)
        self.scheduler.after(after_us, self.when_running, call, *arguments)

    # ---- running the simulation

    def run_until(self, done: Callable[[], bool], *, within_us: int = 600 * SECOND) -> None:
        """Run the simulation until `done` returns True. Raises `Misuse` if it is running already,
        and `TimeoutError` if that takes longer than `within_us`."""
        if self.surroundings.process is not None:
            raise Misuse("The simulation runs already: await it, do not start it again.")
        if done() or self.scheduler.run(self.scheduler.now_us + within_us, done):
            self.scheduler.run(max(loop.blocked_until_us for loop in self.loops))
            return
        tasks = sorted(asyncio.all_tasks(self.loop), key=hash)
        waits = [f"{task.get_name()} at {_waiting_line(task)}" for task in tasks]
        raise TimeoutError(
            f"{self.name} has not come to its end within {within_us // SECOND} simulated seconds."
            f" Under way: {'; '.join(waits) or 'nothing'}."
        )


def _waiting_line(task: asyncio.Task[Any]) -> str:
    """The file, line and function in which a task waits."""
    stack = task.get_stack()
    if not stack:
        return "its beginning"
    code = stack[-1].f_code
    return f"{code.co_filename.rpartition('/')[2]}:{stack[-1].f_lineno} in {code.co_name}"
