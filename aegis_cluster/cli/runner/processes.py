"""The processes of a long-running command, as its parent sees and supervises them.

The rules it protects:
- No limit needs a child's help: the parent reads its scoreboard, the shared memory with its
  heartbeat and jobs.
- A job that has timed out is released only after its process and all the programs (subprocesses)
  that it started have ended.
- A successor gets only the concurrency slots that the jobs of its predecessors leave free.

Each child leads a session, so Ctrl-C does not reach the programs that its handlers start.

The `ParentAcknowledger` extends the locks (visibility timeouts) of a child's jobs, or fails the
jobs, when the child cannot.
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

from aegis_cluster.basics.concurrency.tasks import Tasks
from aegis_cluster.basics.concurrency.waiting import to_next_multiple
from aegis_cluster.cli.app import FAILED
from aegis_cluster.cli.runner.program import with_engine
from aegis_cluster.cli.runner.scoreboard import BEAT_S, ChildCommands, ChildStatus, Scoreboard
from aegis_cluster.cli.runner.watchdog import Watchdog
from aegis_cluster.host import system
from aegis_cluster.host.process_tree import ProcessTree, kill_with_descendants

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine
    from aegis_cluster.cli.runner.program import Program
    from aegis_cluster.cli.runner.scoreboard import RunningJob, Settings
    from aegis_cluster.cli.runner.settler import ParentAcknowledger

OVERLAP: Final = 4
"""With those that finish their last jobs, at most so many times `--processes` run."""
SILENT_S: Final = 10.0
"""A process is unhealthy after this time without a heartbeat."""
TAKE_OVER_S: Final = 3.0

log = logging.getLogger(__name__)


class Process(Protocol):
    """Runs the program.

    code: its exit code, once its programs have ended too.
    error: what has ended it, unless it has said that itself.
    """

    pid: int
    board: Scoreboard
    code: int | None
    error: BaseException | None

    async def wait(self, seconds: float) -> None:
        """Wait for this time, or less if it ends."""

    def terminate(self) -> None: ...

    def kill(self) -> None: ...


class ChildProcess:
    """A child with its programs and its scoreboard. Raises `OSError`."""

    def __init__(
        self,
        command: Sequence[str],
        variables: Mapping[str, str],
        directory: str | None,
        settings: Settings,
    ) -> None:
        tree = ProcessTree.new()
        self.board, descriptor = Scoreboard.create(ChildStatus(settings, tree))
        with open(descriptor, "rb") as file:
            self._process, self._tree = tree.start(
                command, variables, stdin=file, stdout=None, cwd=directory
            )
        self.pid = self._process.pid
        self.code: int | None = None
        self.error: BaseException | None = None
        threading.Thread(target=self._wait, daemon=True).start()

    def _wait(self) -> None:
        """End its programs immediately after it: the jobs of a dead process are redelivered."""
        code = self._process.wait()
        if code == 0 and not self.board.jobs():  # daemons that finished jobs have started may stay
            system.kill_rest_of_group(self.pid)
        else:
            self._tree.kill()
        self._tree.close()
        self.code = code

    async def wait(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def terminate(self) -> None:
        self._process.terminate()

    def kill(self) -> None:
        if self._process.returncode is None:
            kill_with_descendants([self.pid])


class OwnProcess:
    """Runs a loaded program in the command's own process, where a debugger can reach it."""

    def __init__(
        self, program: Program, connect: Callable[[], StreamingEngine], settings: Settings
    ) -> None:
        from aegis_cluster.cli.runner.host import ProgramHost
        from aegis_cluster.cli.runner.reporter import Reporter

        self.board, theirs = Scoreboard.pair(ChildStatus(settings, ProcessTree.new()))
        self.pid = os.getpid()
        self.code: int | None = None
        self.error: BaseException | None = None
        self._host = ProgramHost(program, Reporter(theirs))
        self._tasks = Tasks()
        self._task = self._tasks.start_awaited(self._run(connect))
        self._task.add_done_callback(self._ended)

    async def _run(self, connect: Callable[[], StreamingEngine]) -> None:
        await with_engine(connect(), self._host.run)
        self._host.report()

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._host.reporter.exiting()
        self.error = None if task.cancelled() else task.exception()
        self.code = 0 if self.error is None else FAILED

    async def wait(self, seconds: float) -> None:
        await asyncio.wait([self._task], timeout=seconds)

    def terminate(self) -> None:
        if self._host.reporter.status.is_ready:
            self._host.reporter.stop()
        else:
            self.kill()

    def kill(self) -> None:
        self._task.cancel()


class Child:
    """A process under supervision.

    generation: the number of restarts that had been asked for when it was started.
    predecessor: the process whose place it takes.
    """

    def __init__(
        self,
        process: Process,
        settler: ParentAcknowledger,
        generation: int,
        predecessor: Child | None,
    ) -> None:
        self.process = process
        self.generation = generation
        self.ready_s = 0.0
        """For how long it has been ready."""
        self.may_start = False
        self.ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.predecessors: list[Child] = []
        if predecessor is not None:
            self.predecessors = [*predecessor.predecessors, predecessor]
        self._is_dismissed = False
        self._settler = settler
        self._watchdog = Watchdog()
        self._now = asyncio.get_running_loop().time
        self._looked_at = self._now()

    @property
    def status(self) -> ChildStatus:
        return self.process.board.status

    @property
    def has_ended(self) -> bool:
        return self.ended.done()

    @property
    def takes_work(self) -> bool:
        """Whether the child accepts jobs. Its status shows a dismissal only some heartbeats
        later."""
        return self.may_start and not (self._is_dismissed or self.status.is_leaving)

    @property
    def jobs(self) -> list[RunningJob]:
        return self.process.board.jobs() if self.process.code is None else []

    @property
    def problem(self) -> str:
        """Any thread may ask. The program may block the very loop that looks at its heartbeat."""
        silent_s = self._watchdog.silent_s + self._now() - self._looked_at
        if silent_s > SILENT_S:
            return f"Its event loop has not answered for {silent_s:.0f} s."
        return self.status.problem

    def let_start(self) -> None:
        self.may_start = True
        self._give_orders()

    def dismiss(self) -> None:
        """Have it finish its jobs and end."""
        self._is_dismissed = True
        self._give_orders()

    def _give_orders(self) -> None:
        self.predecessors = [child for child in self.predecessors if not child.has_ended]
        taken = Counter(job.queue.key for child in self.predecessors for job in child.jobs)
        is_last = len(self.predecessors) + 1 >= OVERLAP
        orders = ChildCommands(self.may_start, self._is_dismissed, dict(taken), is_last)
        self.process.board.write_commands(orders)

    async def supervise(self) -> None:
        """Enforce the limits until the process has ended, and settle the jobs that timed out."""
        try:
            await self._enforce_limits()
            await self._settler.fail(self._watchdog.timed_out(), self.status.tracebacks)
        finally:
            self.ended.set_result(None)

    async def _enforce_limits(self) -> None:
        watchdog = self._watchdog
        extending = Tasks()
        is_killed = False
        try:
            while await self._poll_scoreboard():
                if self.predecessors:
                    self._give_orders()
                if due := watchdog.take_due_locks():
                    extending.once(None, partial(self._settler.extend, due))
                if not is_killed and (why := watchdog.reason_to_kill()):
                    is_killed = True
                    is_own = isinstance(self.process, OwnProcess)
                    fate = "Its work is cancelled" if is_own else "It is killed"
                    log.warning("Process %d %s. %s.", self.process.pid, why, fate)
                    # Otherwise the end of its connection would release them, without a reason.
                    extending.start(self._settler.extend(watchdog.timed_out()))
                    await extending.wait(TAKE_OVER_S)
                    self.process.kill()
        finally:
            await extending.close()

    async def _poll_scoreboard(self) -> bool:
        """Read the scoreboard after a moment. Returns whether the process was still there."""
        board = self.process.board
        before = self._now()
        await self.process.wait(to_next_multiple(BEAT_S))
        self._looked_at = self._now()
        passed_s = self._looked_at - before
        is_alive = self.process.code is None
        self._watchdog.check(passed_s, board.beats, board.read_status(), board.jobs())
        self.ready_s += passed_s * self.status.is_ready
        return is_alive
