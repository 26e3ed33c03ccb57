"""Workloads: programs of users that run under faults, and checks of their results.

The idea: a workload is a class with three methods. `prepare` creates topics before anything fails.
`begin` starts processes with `keep`, which run while nodes, links and the processes themselves
fail. `finish` runs after all faults have ended: it waits for the expected results, and calls
`report_violation` for each promise that was not kept. So a workload reads like a user's program
whose results are checked.

The rule it protects: the seed decides everything that happens in a run.
"""

from __future__ import annotations

import asyncio
import shutil
import tempfile
import weakref
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.config import StreamingConfig
from aegis_cluster.engine import StreamingEngine
from aegis_cluster.errors import AegisError
from aegis_cluster.testing.simulator.scheduler import MS, SECOND

if TYPE_CHECKING:
    import random

    from aegis_cluster.testing.simulator.program import Program
    from aegis_cluster.testing.simulator.programs import Programs
    from aegis_cluster.testing.simulator.scheduler import Scheduler

    Work = Callable[[StreamingEngine], Coroutine[Any, Any, object]]
    Main = Callable[[], Coroutine[Any, Any, object]]

RESTART_US: Final = 300 * MS
"""The time after which an ended process is started again."""
PAUSES_US: Final = (300 * MS, 1_200 * MS, 3 * SECOND)


class WorkloadProcess(NamedTuple):
    """One process of a workload."""

    program: Program
    task: asyncio.Task[None]
    work: Main


class Workload:
    """A user's program under faults; `workloads` lists those that a seed may choose."""

    fault_kinds: tuple[str, ...] = ("pause", "close", "kill")
    """The faults of its processes. `kill`: it is killed, and restarted. `close`: it is cancelled,
    as by Ctrl-C, and restarted. `pause`: it stops for a while. `replace`: another process is
    started during such a pause."""
    fault_every_us = 1 * SECOND
    longer_us = 0
    """The time for which it continues after all other faults have ended, while its processes still
    fail."""
    needs_right_clocks = False
    """Whether its checks depend on the nodes' clocks, which are corrected when the other faults
    end."""
    has_files = False
    """Whether its programs need real files, in `directory`."""
    leave_requests: tuple[str, ...] = ()
    """The beginnings of the names of processes that are disturbed more often than others, and while
    they send data. It may arrive after the first requests of a successor."""
    passing: tuple[type[Exception], ...] = (AegisError,)
    """The errors that faults may cause. Any other that ends a process is a finding."""
    knobs: Sequence[tuple[Any, str, object]] = ()
    """Constants of the product that it replaces, as (module, name, value)."""

    def __init__(
        self, programs: Programs, scheduler: Scheduler, bootstrap: str, rng: random.Random
    ) -> None:
        self.rng = rng
        self.bootstrap = bootstrap
        self.have_faults_ended = False
        """All faults have ended, so endless work should return now."""
        self.problems: list[str] = []
        self.counts: dict[str, int] = {}
        """Figures for the report."""
        self._programs = programs
        self._scheduler = scheduler
        self._lives: dict[str, WorkloadProcess] = {}
        """By name, the newest process of each work that has not returned."""
        self._replaced: list[tuple[str, WorkloadProcess]] = []
        self._is_over = False
        if self.has_files:
            self.directory = Path(tempfile.mkdtemp(prefix="aegis-workload-"))
            self._remove = weakref.finalize(self, shutil.rmtree, self.directory, ignore_errors=True)

    # ---- methods to override

    async def prepare(self, engine: StreamingEngine) -> None:
        """Create topics, before anything fails."""

    def begin(self) -> None:
        """Start the processes that work under faults, with `keep`."""

    async def finish(self, engine: StreamingEngine) -> None:
        """Wait for the expected results and check them; all faults have ended, and
        `have_faults_ended` is True. Afterwards, all remaining processes are cancelled."""

    # ---- methods to use

    @property
    def now_us(self) -> int:
        return self._scheduler.now_us

    def engine(self, **options: Any) -> StreamingEngine:
        """Another client of the cluster."""
        return StreamingEngine.connect(self.bootstrap, config=StreamingConfig(), **options)

    def keep(self, name: str, work: Work) -> None:
        """Run `work` as `keep_running` does, with a cluster client of its own."""
        self.keep_running(name, partial(self._with_engine, work))

    async def _with_engine(self, work: Work) -> None:
        async with self.engine() as engine:
            await work(engine)

    def keep_running(self, name: str, work: Main) -> None:
        """Run `work` in a new process. It is started again after a kill, a cancellation or one of
        the errors in `passing`, until it returns."""
        program = self._programs.new(name)
        if name.startswith(self.leave_requests):
            # The network delivers this machine's requests even after the process has ended.
            program.network.late.add(program.port.machine)
        program.loop.set_exception_handler(self._failed)
        task = program.start(self._live(name, program, work))
        self._lives[name] = WorkloadProcess(program, task, work)

    async def until(self, holds: Callable[[], object]) -> None:
        """Wait until `holds` returns True. If it never does, the run fails for lack of progress."""
        while not holds():  # noqa: ASYNC110 - other processes change it
            await asyncio.sleep(0.05)

    def report_violation(self, what: str) -> None:
        """Report a broken promise."""
        self.problems.append(what)

    @property
    def running_programs(self) -> list[str]:
        """The names of the works that have not returned."""
        return list(self._lives)

    @property
    def replaced(self) -> list[str]:
        """The names of the works that a replaced process still does."""
        return [
            name
            for name, process in self._replaced
            if process.program.is_alive and not process.task.done()
        ]

    def is_newest(self, name: str) -> bool:
        """Whether the calling process is the newest of this work, and was not replaced."""
        process = self._lives.get(name)
        return process is not None and process.program.loop is asyncio.get_running_loop()

    async def _live(self, name: str, program: Program, work: Main) -> None:
        ends: tuple[type[BaseException], ...] = (*self.passing, asyncio.CancelledError)
        try:
            await work()
        except ends:
            self._scheduler.after(RESTART_US, self._restart, name, program)
            return
        except Exception as error:  # noqa: BLE001 - any error is a finding of this run
            self.report_violation(f"{name} has ended by {type(error).__name__}: {error}")
        process = self._lives.get(name)
        if process is not None and process.program is program:  # else it was replaced
            del self._lives[name]

    def _restart(self, name: str, ended: Program) -> None:
        """Start the work of an ended process again, unless it was replaced or the run is over."""
        ended.kill()
        process = self._lives.get(name)
        if process is None or process.program is not ended:
            return
        del self._lives[name]
        if not self._is_over:
            self.keep_running(name, process.work)

    def _failed(self, _loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        self.report_violation(f"nobody hears of: {context['message']} {context.get('exception')!r}")

    # ---- for the simulation

    def inject_fault(self) -> None:
        """Disturb one of its processes now, and another one later."""
        if self.have_faults_ended or not self.fault_kinds:
            return
        if self._lives:
            some = [name for name in self._lives if name.startswith(self.leave_requests)]
            is_one_of_these = some and self.rng.random() < 0.7
            self.disturb(self.rng.choice(some if is_one_of_these else self.running_programs))
        pause_us = int(self.rng.expovariate(1 / self.fault_every_us)) + MS
        self._scheduler.after(pause_us, self.inject_fault)

    def disturb(self, name: str) -> None:
        """Disturb this process: kill, cancel, pause or replace it."""
        process = self._lives[name]
        kind = self.rng.choice(self.fault_kinds)
        program = process.program
        if name.startswith(self.leave_requests):

            def disturb() -> None:
                if not self.have_faults_ended:  # else the data came after the faults
                    self._disturb(name, process, kind)

            program.network.at_next_data[program.port.machine] = disturb
        else:
            self._disturb(name, process, kind)

    def _disturb(self, name: str, process: WorkloadProcess, kind: str) -> None:
        if kind == "kill":
            process.program.kill()
            self._scheduler.after(RESTART_US, self._restart, name, process.program)
        elif kind == "close":
            process.program.loop.call_soon(process.task.cancel)
        else:
            process.program.pause()
            self._scheduler.after(self.rng.choice(PAUSES_US), process.program.resume)
            if kind == "replace":
                self._replaced.append((name, process))
                self.keep_running(name, process.work)

    def calm(self) -> None:
        """Note that all faults have ended."""
        self.have_faults_ended = True

    def leave(self) -> None:
        """Cancel all remaining processes."""
        self._is_over = True
        for process in self._lives.values():
            process.program.loop.call_soon(process.task.cancel)

    def throw_away(self) -> None:
        """Remove the files of its programs, which have ended."""
        if self.has_files:
            self._remove()
