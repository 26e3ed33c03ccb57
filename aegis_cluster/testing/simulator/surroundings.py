"""Replaces the functions of modules from which programs take time, random numbers and names.

The idea: programs call `time.monotonic`, `uuid.uuid4` or `os.getpid` wherever they like. While
events of a simulation run, these functions of the standard library answer from its clock and its
seed; other threads of the process still get the real ones.

Python's cyclic garbage collector is off meanwhile. It would run at unpredictable moments and close
generators, which are events; the scheduler runs it from time to time instead.

The rule it protects: everything is restored after the last event, even if an event failed.

Functions that a module imported by name (`from time import monotonic`) stay real, and so do
`datetime.now()`, `random.Random()` without a seed, and the order of sets of strings.
"""

from __future__ import annotations

import asyncio
import gc
import inspect
import itertools
import os
import random
import socket
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from threading import get_ident
from typing import TYPE_CHECKING, Any, Final, Protocol, Self

from aegis_cluster.errors import Misuse
from aegis_cluster.host import python_internals
from aegis_cluster.testing.simulator.scheduler import MS, SECOND, START_MS, Runaway

if TYPE_CHECKING:
    from types import TracebackType

    from aegis_cluster.testing.simulator.scheduler import Scheduler

START_US: Final = START_MS * MS
COLLECT_EVERY: Final = 20
"""The number of simulations between two garbage collections of everything. Those within a
simulation skip what earlier ones have left, which is a few MB each."""
_SIMULATIONS: Final = itertools.count(1)
LOOKS_MAX: Final = 1_000_000
"""How often code may look at the clock in one event. Healthy code does so a few hundred times."""


class Process(Protocol):
    """The process whose code is running."""

    @property
    def number(self) -> int: ...

    @property
    def name(self) -> str:
        """The name of the process, and the name of its machine."""

    @property
    def wall_offset_us(self) -> int:
        """How far its time of day is ahead, in microseconds."""


class RuntimePatches:
    """The replacements of one simulation, as a context manager that may be nested.

    parts: additional replacements, as (module or class, name, value).
    """

    def __init__(
        self,
        scheduler: Scheduler,
        rng: random.Random,
        parts: Sequence[tuple[Any, str, Any]] = (),
    ) -> None:
        if next(_SIMULATIONS) % COLLECT_EVERY == 0:
            gc.collect()
        self.process: Process | None = None
        """The process whose code is running; None for the simulation's own code."""
        self.slept_us = 0
        """How long the running code has slept in the present event; only this code sees the later
        time."""
        self._clock_reads = 0
        self._scheduler = scheduler
        self._seed = rng.getrandbits(64)
        self._rngs = {"aegis_cluster": rng}
        """By the package that asks. A library may draw when it is imported or fills a cache, which
        only the first simulation of a process sees."""
        self._parts = parts
        self._chance: Any = random.Random(self._seed).getstate()
        """The simulated state of the module `random`."""
        self._depth = 0
        self._thread = 0
        self._wanted: list[tuple[Any, str, Any]] = []
        self._before: list[Any] = []
        self._had_collector = False
        self._host = ExitStack()

    def __enter__(self) -> Self:
        self._depth += 1
        if self._depth == 1:
            self._host.enter_context(_outside_of_event_loop())
            if self._thread != get_ident():
                self._thread = get_ident()
                self._wanted = self._replacements()
            self._before = [getattr(owner, name) for owner, name, _ in self._wanted]
            for owner, name, value in self._wanted:
                setattr(owner, name, value)
            self._swap_random_state()
            self._had_collector = gc.isenabled()
            gc.disable()
            gc.freeze()  # so that collections skip the objects that exist already
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._depth -= 1
        if self._depth == 0:
            gc.unfreeze()
            if self._had_collector:
                gc.enable()
            self._swap_random_state()
            for (owner, name, _), value in zip(self._wanted, self._before, strict=True):
                setattr(owner, name, value)
            self._host.close()

    def _swap_random_state(self) -> None:
        before = random.getstate()
        random.setstate(self._chance)
        self._chance = before

    def _replacements(self) -> list[tuple[Any, str, Any]]:
        """All replacements, as (module or class, name, value)."""
        wanted: list[tuple[Any, str, Any]] = [
            (time, "time", lambda: self.wall_us() / SECOND),
            (time, "time_ns", lambda: self.wall_us() * 1_000),
            (time, "monotonic", lambda: self.now_us() / SECOND),
            (time, "monotonic_ns", lambda: self.now_us() * 1_000),
            (time, "perf_counter", lambda: self.now_us() / SECOND),
            (time, "perf_counter_ns", lambda: self.now_us() * 1_000),
            (time, "clock_gettime", lambda clock: self._clock_us(clock) / SECOND),
            (time, "clock_gettime_ns", lambda clock: self._clock_us(clock) * 1_000),
            (time, "sleep", self.sleep),
            (os, "urandom", self._random_bytes),
            (*python_internals.SYSTEM_RANDOMNESS, self._random_bytes),
            (os, "getpid", lambda: self.process.number if self.process else 1),
            (socket, "gethostname", lambda: self.process.name if self.process else "simulation"),
            (threading.Thread, "start", _no_thread),
            *self._parts,
        ]
        return [
            (owner, name, self._only_here(value, getattr(owner, name)))
            for owner, name, value in wanted
            if hasattr(owner, name)  # Windows lacks some clocks
        ]

    def _only_here(self, simulated: Any, real: Any) -> Any:
        """A function that calls `simulated` in this thread, and `real` in all others."""
        if not callable(simulated):
            return simulated
        thread = self._thread

        def call(*arguments: Any, **options: Any) -> Any:
            return (simulated if get_ident() == thread else real)(*arguments, **options)

        return call

    def _random_bytes(self, count: int) -> bytes:
        package = _calling_package()
        if package not in self._rngs:
            self._rngs[package] = random.Random(f"{self._seed} {package}")
        return self._rngs[package].randbytes(count)

    # ---- the running process

    def enter(self, process: Process) -> None:
        """Run code of this process until `leave`."""
        self.process = process

    def leave(self) -> None:
        self.process = None
        self.slept_us = 0
        self._clock_reads = 0

    # ---- clocks of the running code

    def now_us(self) -> int:
        """The monotonic clock. Raises `Runaway` for code that only looks at it and never waits."""
        self._clock_reads += 1
        if self._clock_reads > LOOKS_MAX:
            raise Runaway(
                f"{self.process} looks at the clock for ever, at {self._scheduler.now_us}"
            )
        return self._scheduler.now_us + self.slept_us

    def wall_us(self) -> int:
        """The time of day."""
        offset_us = self.process.wall_offset_us if self.process else 0
        return START_US + self.now_us() + offset_us

    def _clock_us(self, clock: int) -> int:
        return self.wall_us() if clock == time.CLOCK_REALTIME else self.now_us()

    def sleep(self, seconds: float) -> None:
        """Advance the clock of the running code only."""
        self.slept_us += max(0, round(seconds * SECOND))


@contextmanager
def _outside_of_event_loop() -> Iterator[None]:
    """Hide the caller's event loop and task, such as those of a notebook, during the block."""
    loop = python_internals.running_loop()
    if loop is None:
        yield
        return
    task = asyncio.current_task(loop)
    hooks = sys.get_asyncgen_hooks()
    if task is not None:  # a thread has one current task for all its loops
        python_internals.leave_task(loop, task)
    python_internals.set_running_loop(None)
    sys.set_asyncgen_hooks(None, None)
    try:
        yield
    finally:
        sys.set_asyncgen_hooks(*hooks)
        python_internals.set_running_loop(loop)
        if task is not None:
            python_internals.enter_task(loop, task)


def _calling_package() -> str:
    """The package of the innermost caller outside this module and the standard library."""
    frame = inspect.currentframe()
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        package = module.partition(".")[0]
        if module != __name__ and package not in sys.stdlib_module_names:
            return package
        frame = frame.f_back
    return ""


def _no_thread(thread: threading.Thread) -> None:
    raise Misuse(
        f"The thread {thread.name!r} cannot run in a simulation, whose time is not the machine's:"
        " use 'asyncio.to_thread' or 'loop.run_in_executor', whose work gets a simulated moment."
    )
