"""Helper threads of simulated processes, whose jobs may be interrupted between any two lines.

The idea: a real helper thread may be interrupted anywhere, while the loop of its process continues.
Here, some jobs run in a real thread under a trace function that counts their lines. At one line the
job returns control, and an event of the scheduler continues it later. Only one thread runs at a
time, so a run depends on its seed alone (and on the version of Python, which decides how lines are
counted).

The rule it protects: nothing of an ended process continues. Its interrupted jobs end where they
are, and cannot reach the disk any more.
"""

from __future__ import annotations

import sys
from _thread import start_new_thread
from collections.abc import Callable
from threading import Semaphore
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.storage.log import segment
from aegis_cluster.testing.simulator.scheduler import MS

if TYPE_CHECKING:
    import random
    from types import FrameType

    from aegis_cluster.testing.simulator.process import SimulatedProcess
    from aegis_cluster.testing.simulator.scheduler import Scheduler

LINES_MAX: Final = 600
"""A job is interrupted at one of this number of first lines. Early ones are more likely, since jobs
check the state there."""
PAUSES_US: Final = (1 * MS, 50 * MS, 1_000 * MS, 3_000 * MS)
SUSPENDED_MAX: Final = 16
"""The limit for interrupted jobs in the whole cluster."""
COUNTED: Final = ("aegis_cluster.storage.", "aegis_cluster.broker.")
"""The modules whose lines count. Others cache results for the whole process (`functools.cache`), so
their first call has more lines than the next."""


class _JobAborted(BaseException):
    """Raised in a job that must not continue."""


class ThreadPreemption:
    """Interrupts some jobs of all simulated processes for a while."""

    def __init__(self, scheduler: Scheduler, rng: random.Random, share: float) -> None:
        self.share = share
        """The share of jobs that are interrupted."""
        self.count = 0
        self._scheduler = scheduler
        self._rng = rng
        self._suspended: dict[_ThreadJob, None] = {}

    def run(self, process: SimulatedProcess, work: Callable[[], None]) -> None:
        """Run a job to its end or its interruption; an interrupted one continues later."""
        if (
            not self.share
            or self._rng.random() >= self.share
            or len(self._suspended) >= SUSPENDED_MAX
        ):
            work()
        else:
            self._continue(_ThreadJob(process, work, int(LINES_MAX ** self._rng.random())))

    def _continue(self, job: _ThreadJob) -> None:
        self._suspended.pop(job, None)
        if job.resume():
            self.count += 1
            self._suspended[job] = None
            self._scheduler.after(self._rng.choice(PAUSES_US), self._wake, job)

    def _wake(self, job: _ThreadJob) -> None:
        if job not in self._suspended:
            return
        node = job.process.node
        if job.process.paused and job.lives:
            self._scheduler.after(10 * MS, self._wake, job)
        else:
            node.run_catching_crash(job.process.number, self._continue, job)

    def end(self) -> None:
        """End all interrupted jobs, since the run is over."""
        for job in self._suspended:
            job.take_apart()
        self._suspended.clear()


class _ThreadJob:
    """A job in its own thread."""

    def __init__(self, process: SimulatedProcess, work: Callable[[], None], line: int) -> None:
        self.process = process
        # Counts the starts of the process, so that a restart is noticed.
        self._boot = process.boot
        self._disk = process.node.disk
        self._work = work
        self._lines_left = line
        self._error: BaseException | None = None
        self._has_ended = False
        self._is_aborted = False
        self._go = Semaphore(0)
        self._rest = Semaphore(0)
        """Semaphores that pass control to the job, and back."""
        start_new_thread(self._run, ())  # `Thread.start` is refused in a simulation

    @property
    def lives(self) -> bool:
        """Whether the process that began the job still runs."""
        return self.process.up and self.process.boot == self._boot

    def resume(self) -> bool:
        """Continue the job; return whether it was interrupted again. Raises the job's error."""
        if not self.lives:
            self.take_apart()
            return False
        self._switch()
        if self._error is not None:
            raise self._error
        return not self._has_ended

    def take_apart(self) -> None:
        """End the job by an exception; its disk refuses all operations meanwhile."""
        self._is_aborted = self._disk.closed_to_jobs = True
        self._switch()
        self._disk.closed_to_jobs = False

    def _switch(self) -> None:
        self._go.release()
        self._rest.acquire()

    # ---- in the job's thread

    def _run(self) -> None:
        self._go.acquire()
        sys.settrace(self._enter)
        try:
            self._work()
        except BaseException as error:  # noqa: BLE001 - raised again by `resume`
            self._error = error
        finally:
            sys.settrace(None)
            self._has_ended = True
            self._rest.release()

    def _enter(self, frame: FrameType, event: str, argument: Any) -> Any:
        """Trace each function that the job calls, if its module counts."""
        return self._count if frame.f_globals["__name__"].startswith(COUNTED) else None

    def _count(self, frame: FrameType, event: str, argument: Any) -> Any:
        if event == "line":
            self._lines_left -= 1
            if self._lines_left <= 0 and not self._holds_lock():
                sys.settrace(None)
                self._rest.release()
                self._go.acquire()
                if self._is_aborted:
                    raise _JobAborted
        return self._count

    def _holds_lock(self) -> bool:
        """Whether the job holds a lock for which the loop would wait without end."""
        return segment.DELETION_LOCK.locked() or self.process.holds_lock
