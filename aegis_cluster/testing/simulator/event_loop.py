"""An asyncio event loop in simulated time, which runs ordinary coroutines unchanged.

The idea: the loop runs everything that is due in one *turn*, and a turn is one event of the
`Scheduler`. So sleeps take no real time, the loops of all processes share one clock, and the seed
alone decides the order of callbacks. A blocking call such as `time.sleep` delays only the next turn
of its own loop.

The rule it protects: nothing waits for the outside world. Methods that need a real descriptor,
signal or process raise `Misuse` with a sentence that names the method."""

from __future__ import annotations

import asyncio
import heapq
import itertools
import logging
import math
import sys
from collections import deque
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar, TypeVarTuple
from weakref import WeakValueDictionary

from aegis_cluster.errors import Misuse
from aegis_cluster.host import python_internals
from aegis_cluster.testing.simulator.program import Loop
from aegis_cluster.testing.simulator.scheduler import SECOND
from aegis_cluster.testing.simulator.tcp import connect

if TYPE_CHECKING:
    from concurrent.futures import Executor
    from contextvars import Context

    from aegis_cluster.testing.simulator.program import Program
    from aegis_cluster.testing.simulator.tcp import Ports, Server, Stream

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

STEP_US: Final = 20
"""Time from the moment at which a callback becomes due to the turn that runs it."""
NEVER: Final = 1 << 62
CANCELLED_KEPT: Final = 200
"""Cancelled timers are removed once there may be this many more of them than of others."""

log = logging.getLogger("asyncio")


class SimulatedTask(asyncio.Task[T]):
    """A task with a number as its hash, so that sets of tasks have the same order in every run."""

    __slots__ = ("number",)
    number: int

    def __hash__(self) -> int:
        return self.number


_REFUSED: Final = {
    ("sockets of the machine", "use asyncio.open_connection and start_server"): (
        "add_reader remove_reader add_writer remove_writer sock_accept sock_connect sock_recv"
        " sock_recv_into sock_recvfrom sock_recvfrom_into sock_sendall sock_sendto"
        " connect_accepted_socket create_datagram_endpoint create_unix_connection"
        " create_unix_server start_tls getaddrinfo getnameinfo"
    ),
    ("pipes", "run what is at their other end as a program of the simulation"): (
        "connect_read_pipe connect_write_pipe"
    ),
    ("other processes of the machine", "start a program of the simulation"): (
        "subprocess_exec subprocess_shell"
    ),
    ("signals", "kill, pause or cancel what should hear of them"): (
        "add_signal_handler remove_signal_handler"
    ),
    ("files that a loop sends", "read them, and write to the stream"): "sendfile sock_sendfile",
}
"""Methods of real event loops that need the outside world, by what they need and what to use
instead."""


def _refused(name: str, what: str, instead: str) -> Any:
    def refuse(_loop: object, *_arguments: Any, **_options: Any) -> None:
        raise Misuse(f"loop.{name}: there are no {what} in a simulation; {instead}.")

    return refuse


class SimulatedLoop(Loop):
    """The event loop of a program. Each additional thread of a program has one of its own."""

    def __init__(self, program: Program, ports: Ports) -> None:
        self.program = program
        self.ports = ports
        program.loops.append(self)
        self._scheduler = program.scheduler
        self._surroundings = program.surroundings
        self._ready: deque[asyncio.Handle] = deque()
        self._timers: list[tuple[int, int, asyncio.TimerHandle]] = []
        self._numbers = itertools.count()
        self._sweep_at = CANCELLED_KEPT
        """The number of timers at which cancelled ones are removed."""
        self._turn_at_us = NEVER
        """The time of the next planned turn."""
        self._is_running = False
        self._is_stopping = False
        self._closed = False
        self._debug = False
        self._handler: Callable[[asyncio.AbstractEventLoop, dict[str, Any]], object] | None = None
        self._factory: Any = None
        self._generators: WeakValueDictionary[int, Any] = WeakValueDictionary()
        """The asynchronous generators that have started, in this order."""

    @classmethod
    def new(cls, program: Program, ports: Ports) -> Self:
        """Create a loop. mypy needs this method, since it does not see those that are added
        below."""
        return cls(program, ports)

    def __repr__(self) -> str:
        return f"<SimulatedLoop of {self.program.name}>"

    # ---- turns

    def _plan_turn(self, time_us: int) -> None:
        """Plan a turn at this time, unless an earlier one is planned."""
        time_us = max(time_us, self.blocked_until_us)
        if time_us < self._turn_at_us:
            self._turn_at_us = time_us
            self._scheduler.after(time_us - self._scheduler.now_us, self._turn, time_us)

    def wake(self) -> None:
        """Continue after a pause of the process."""
        self._turn_at_us = NEVER
        self._plan_next()

    def _plan_next(self) -> None:
        if self._ready:
            self._plan_turn(self._surroundings.now_us() + STEP_US)
        elif self._timers:
            self._plan_turn(max(self._timers[0][0], self._scheduler.now_us))

    def _turn(self, planned_us: int) -> None:
        """Run the callbacks that are due by now; those that become ready meanwhile wait for the
        next turn."""
        if planned_us != self._turn_at_us or not self.program.runs:
            return
        self._turn_at_us = NEVER
        ready = self._ready
        timers = self._timers
        while timers and (timers[0][0] <= planned_us or timers[0][2].cancelled()):
            handle = heapq.heappop(timers)[2]
            if not handle.cancelled():
                ready.append(handle)
        self._surroundings.enter(self.program)
        try:
            self._run_some(len(ready))
        finally:
            self.blocked_until_us = self._surroundings.now_us()
            self._plan_next()
            self._surroundings.leave()

    def _run_some(self, count: int) -> None:
        hooks = sys.get_asyncgen_hooks()
        sys.set_asyncgen_hooks(self._generator_begins, self._generator_forgotten)
        python_internals.set_running_loop(self)
        self._is_running = True
        try:
            for _ in range(count):
                handle = self._ready.popleft()
                if not handle.cancelled():
                    python_internals.run_callback(handle)
                if not self._ready:  # a callback has ended this process
                    return
        finally:
            self._is_running = False
            python_internals.set_running_loop(None)
            sys.set_asyncgen_hooks(*hooks)

    def kill(self) -> None:
        """Drop all callbacks; later calls of the loop have no effect."""
        self._ready.clear()
        self._timers.clear()
        self._turn_at_us = NEVER

    # ---- what coroutines ask for

    def time(self) -> float:
        return self._surroundings.now_us() / SECOND

    def call_soon(
        self, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.Handle:
        self._check_open()
        handle = asyncio.Handle(callback, args, self, context)
        if self.program.is_alive:
            self._ready.append(handle)
            if not self._is_running:
                self._plan_turn(self._surroundings.now_us() + STEP_US)
        return handle

    call_soon_threadsafe = call_soon

    def call_later(
        self,
        delay: float,
        callback: Callable[[*Ts], object],
        *args: *Ts,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(
        self,
        when: float,
        callback: Callable[[*Ts], object],
        *args: *Ts,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        self._check_open()
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        if self.program.is_alive:
            time_us = max(math.ceil(min(when * SECOND, NEVER)), self._scheduler.now_us)
            heapq.heappush(self._timers, (time_us, next(self._numbers), handle))
            if len(self._timers) > self._sweep_at:
                self._sweep()
            if not self._is_running:
                self._plan_turn(time_us)
        return handle

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Do nothing: `_sweep` removes cancelled timers."""

    def _sweep(self) -> None:
        self._timers = [timer for timer in self._timers if not timer[2].cancelled()]
        heapq.heapify(self._timers)
        self._sweep_at = 2 * len(self._timers) + CANCELLED_KEPT

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(
        self,
        coro: Generator[Any, None, T] | Coroutine[Any, Any, T],
        *,
        name: object = None,
        context: Context | None = None,
        **options: Any,
    ) -> asyncio.Task[T]:
        self._check_open()
        if self._factory is not None:
            created: asyncio.Task[T] = self._factory(self, coro, context=context, **options)
            if name is not None:
                created.set_name(name)
            return created
        task: SimulatedTask[T] = SimulatedTask.__new__(SimulatedTask)
        task.number = self.program.next_task()
        name = f"Task-{task.number}" if name is None else str(name)
        task.__init__(coro, loop=self, name=name, context=context, **options)  # type: ignore[misc]
        if not self.program.is_alive:  # a dead process starts no tasks
            coro.close()
            python_internals.abandon(task)
        return task

    def set_task_factory(self, factory: Any) -> None:
        self._factory = factory

    def get_task_factory(self) -> Any:
        return self._factory

    def run_in_executor(
        self, executor: Executor | None, func: Callable[[*Ts], T], *args: *Ts
    ) -> asyncio.Future[T]:
        """Run a blocking function at one later moment; its result arrives a little after that."""
        self._check_open()
        future: asyncio.Future[T] = self.create_future()
        self.program.work_aside(executor, lambda: func(*args), lambda *end: _settle(future, *end))
        return future

    # ---- streams

    async def create_connection(  # type: ignore[override]
        self, protocol_factory: Callable[[], Any], host: str | None, port: int, **options: Any
    ) -> tuple[Stream, Any]:
        """Connect to a server of another program, whose name is the host."""
        _check_plain(options)
        stream = await connect(self.program, self.ports, self._host(host), port, protocol_factory)
        return stream, stream.protocol

    async def create_server(  # type: ignore[override]
        self,
        protocol_factory: Callable[[], Any],
        _host: object = None,
        port: int = 0,
        **options: Any,
    ) -> Server:
        """Listen at this program's name."""
        _check_plain(options)
        return self.ports.listen(self.program, port, protocol_factory)

    def _host(self, host: str | None) -> str:
        return self.program.name if host in _HERE else str(host)

    def set_default_executor(self, executor: Any) -> None:
        """Do nothing: the simulation runs the work of all executors."""

    # ---- its life

    def run_until_complete(self, future: Any) -> Any:
        """Run the whole simulation until the future is done."""
        self._check_open()
        task = asyncio.ensure_future(future, loop=self)
        self.program.run_until(task.done)
        return task.result()

    def run_forever(self) -> None:
        """Run the whole simulation until `stop` is called."""
        self._check_open()
        self._is_stopping = False
        self.program.run_until(lambda: self._is_stopping)

    def stop(self) -> None:
        self._is_stopping = True

    def is_running(self) -> bool:
        """Whether a turn of this loop is running."""
        return self._is_running

    def is_closed(self) -> bool:
        return self._closed

    def close(self) -> None:
        self._closed = True
        self.kill()

    def _check_open(self) -> None:
        if self._closed:
            raise RuntimeError("Event loop is closed")

    async def shutdown_default_executor(self, timeout: float | None = None) -> None:
        """Do nothing: there are no threads to shut down."""

    # ---- asynchronous generators

    def _generator_begins(self, generator: AsyncGenerator[Any, Any]) -> None:
        self._generators[next(self._numbers)] = generator

    def _generator_forgotten(self, generator: AsyncGenerator[Any, Any]) -> None:
        if not self._closed and self.program.is_alive:
            self.create_task(generator.aclose())

    async def shutdown_asyncgens(self) -> None:
        ends = [generator.aclose() for generator in self._generators.values()]
        for end in await asyncio.gather(*ends, return_exceptions=True):
            if isinstance(end, Exception):
                self.call_exception_handler({"message": "A generator failed.", "exception": end})

    # ---- errors that nobody awaits

    def get_exception_handler(self) -> Any:
        return self._handler

    def set_exception_handler(self, handler: Any) -> None:
        self._handler = handler

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        details = [f"{name}: {value!r}" for name, value in context.items() if name != "message"]
        error = context.get("exception")
        log.error("\n".join([context["message"], *details]), exc_info=error)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        error = context.get("exception")
        if self._handler is None and isinstance(error, AssertionError):
            self.program.failed_assertions.append(error)
        if not self.program.is_alive:
            return  # the process has ended, so nobody would see the error
        if self._handler is None:
            self.default_exception_handler(context)
        else:
            self._handler(self, context)

    def get_debug(self) -> bool:
        return self._debug

    def set_debug(self, enabled: bool) -> None:
        self._debug = enabled


for (_what, _instead), _names in _REFUSED.items():
    for _name in _names.split():
        setattr(SimulatedLoop, _name, _refused(_name, _what, _instead))

_HERE: Final = (None, "", "localhost", "127.0.0.1", "::1")


def _check_plain(options: dict[str, Any]) -> None:
    """Raise `Misuse` for options that need real sockets or TLS."""
    for name in ("ssl", "sock", "local_addr"):
        if options.get(name) is not None:
            raise Misuse(f"{name}=…: streams of a simulation have none; leave it out there.")


class SimulatedLoopThread:
    """Replaces `host.loop_thread.LoopThread` by another loop of the same program."""

    def __init__(self, last: Callable[[], Coroutine[Any, Any, None]]) -> None:
        running = asyncio.get_running_loop()
        assert isinstance(running, SimulatedLoop), (
            "only a simulation puts this class into its place"
        )
        self.loop = SimulatedLoop.new(running.program, running.ports)
        self._last = last

    async def end(self) -> None:
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self._last(), self.loop))
        self.loop.close()


def _settle[T](future: asyncio.Future[T], result: T | None, error: BaseException | None) -> None:
    if future.done():
        return  # the caller was cancelled
    if error is None:
        future.set_result(result)  # type: ignore[arg-type]
    else:
        future.set_exception(error)
