"""Starts the processes of a long-running command, replaces them, and stops them.

The rules it protects:
- An application that cannot start fails the command, once and with its own sentence. So the first
  process starts alone.
- A restart ends a process only after its successor has loaded the new code.

A child reports its status and jobs through shared memory (its `board`); it is leaving once it only
finishes its last jobs. The `ParentAcknowledger` extends or fails the jobs of a frozen or killed
child. During replacements, at most `OVERLAP` times the usual number of processes run.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import click
from msgspec.structs import replace

from aegis_cluster.basics.concurrency.backoff import Backoff, RestartBackoff
from aegis_cluster.basics.concurrency.tasks import Tasks, background_tasks
from aegis_cluster.cli.app import FAILED, WRONG_USAGE, CommandFailed
from aegis_cluster.cli.output.terminal import note
from aegis_cluster.cli.runner.processes import OVERLAP, Child, OwnProcess, Process
from aegis_cluster.cli.runner.program import SIGNALLED
from aegis_cluster.cli.runner.scoreboard import Settings, until
from aegis_cluster.cli.runner.signals import Signals
from aegis_cluster.host import system

if TYPE_CHECKING:
    from aegis_cluster.cli.runner.program import Program
    from aegis_cluster.cli.runner.reload import Sources
    from aegis_cluster.cli.runner.settler import ParentAcknowledger

RESTARTS: Final = Backoff(0.1, 10.0)
CALM_S: Final = 10.0
"""After a child has been ready for this time, the restart backoff is reset."""
REAP_S: Final = 0.5

Start = Callable[[Settings], Process]

log = logging.getLogger(__name__)


class Parent:
    """Keeps `count` processes running. It has to run in the main thread; see `die_with_parent`.

    start: starts a child.
    start_here: runs the program in this process, until the first restart; None: never.
    sources: the files whose change restarts the processes.
    wait_for_cluster: returns once the cluster answers, and whether it had to wait; None: a start
        fails in an outage.
    """

    def __init__(
        self,
        program: Program,
        start: Start,
        settings: Settings,
        settler: ParentAcknowledger,
        count: int,
        *,
        start_here: Start | None = None,
        sources: Sources | None = None,
        wait_for_cluster: Callable[[], Awaitable[bool]] | None = None,
    ) -> None:
        self._program = program
        self._start_child = start
        self._start_here = start_here
        self._settings = settings
        self._settler = settler
        self._count = count
        self._sources = sources
        self._wait_for_cluster = wait_for_cluster
        self._children: list[Child] = []
        self._supervising = Tasks()
        self._signals = Signals(self.restart, self._stopped_again)
        self._generation = 0
        self._was_ready = False

    async def run(self) -> int:
        """Return the exit code, when all processes have ended."""
        with self._signals.heeded():
            async with background_tasks(*self._background_work()):
                try:
                    if await self._serve_until_signal():
                        return 0
                    stopped = [child for child in self._children if child.status.is_ready]
                finally:
                    await self._stop()
        if not self._program.restarts:
            for child in stopped:
                if child.process.code == FAILED:
                    raise self._failure_of(child)
        return self._program.exit_code(self._signals.stops[0], was_ready=self._was_ready)

    def restart(self) -> None:
        """Replace all processes. A signal handler may call this."""
        self._generation += 1

    def problems(self) -> list[str]:
        """The reasons why the command is unhealthy. Any thread may call this."""
        if self._signals.stops:
            return ["The worker is stopping."]
        children = [child for child in list(self._children) if child.takes_work]
        reasons = [f"Process {c.process.pid}: {why}" for c in children if (why := c.problem)]
        if len(children) < self._count:
            reasons.append(f"Only {len(children)} of {self._count} processes run.")
        return reasons

    # ---- beside the processes

    def _background_work(self) -> list[Coroutine[Any, Any, None]]:
        work = [self._signals.watch_terminal()]
        if self._sources is not None:
            work.append(self._sources.watch(self._reload))
        if system.is_init():
            work.append(self._reap_orphans())
        return work

    def _reload(self, file: str) -> None:
        note(f"{file} has changed, so {self._program.name} restarts.")
        self.restart()

    async def _reap_orphans(self) -> None:
        while True:
            system.reap_children(but={child.process.pid for child in self._children})
            await asyncio.sleep(REAP_S)

    def _stopped_again(self, number: int) -> None:
        """The program may block this very event loop."""
        for child in self._children:
            if isinstance(child.process, OwnProcess) and child.process.code is None:
                system.end_now(SIGNALLED + number)

    # ---- starting

    async def _serve_until_signal(self) -> bool:
        """Run the program until a signal comes. Returns whether the program has ended by itself."""
        async with background_tasks(self._serve()) as (serving,):
            await until(lambda: self._signals.stops, serving)
            if serving.done():
                serving.result()
                return True
        self._was_ready |= any(
            child.process.board.read_status().is_ready for child in self._children
        )
        if self._program.stop_note:
            with suppress(OSError):  # the terminal is closed
                note(self._program.stop_note)
        return False

    async def _serve(self) -> None:
        first = await self._start_first()
        if self._program.restarts:
            processes = "1 process" if self._count == 1 else f"{self._count} processes"
            note(f"{self._program.name} is running in {processes}; Ctrl-C stops it.")
        others = (self._keep_one(None) for _ in range(self._count - 1))
        async with background_tasks(self._keep_one(first), *others) as keeping:
            await asyncio.gather(*keeping)

    async def _start_first(self) -> Child:
        if self._wait_for_cluster is not None:
            await self._wait_for_cluster()
        if self._start_here is None:
            await self._settler.start()
        start = self._start_here or self._start_child
        while True:
            first = self._supervised(start(replace(self._settings, is_first=True)), None)
            first.let_start()
            await until(partial(self._has_begun, first), first.ended)
            status = first.status
            is_killed_by_job = status.queues and not status.is_exiting
            has_said_why = first.process.code in (FAILED, WRONG_USAGE)
            if self._has_begun(first) or (is_killed_by_job and not has_said_why):
                return first
            if self._wait_for_cluster is not None and await self._wait_for_cluster():
                continue  # an outage has begun during the start
            if self._sources is None:
                raise self._failed_start(first)
            await self._until_reloaded(first)

    def _has_begun(self, first: Child) -> bool:
        """The workers of a processor join together, or the first would restore all its state."""
        is_together = self._count > 1 and not self._program.restarts
        return first.status.is_ready or (is_together and first.status.is_loaded)

    async def _start_after(self, predecessor: Child | None, restarts: RestartBackoff) -> Child:
        """Start a child, which loads the program and then waits for `let_start`."""
        while True:
            if len(self._children) >= OVERLAP * self._count:
                text = (
                    "%d processes are finishing their last tasks. The next one starts when one has"
                    " ended."
                )
                log.warning(text, len(self._children))
            await until(lambda: len(self._children) < OVERLAP * self._count)
            try:
                return self._supervised(self._start_child(self._settings), predecessor)
            except OSError as error:  # out of memory, for example
                log.warning("A process cannot be started: %s", error)
                await asyncio.sleep(restarts.pause_s(0))

    def _supervised(self, process: Process, predecessor: Child | None) -> Child:
        child = Child(process, self._settler, self._generation, predecessor)
        self._children.append(child)
        child.ended.add_done_callback(lambda _: self._children.remove(child))
        self._supervising.start(child.supervise())
        return child

    # ---- replacing

    async def _keep_one(self, child: Child | None) -> None:
        """Keep one process at work, beginning with this child."""
        restarts = RestartBackoff(RESTARTS, CALM_S)
        while True:
            if child is not None:
                child = await self._through_restarts(child, restarts)
                if not await self._needs_successor(child, restarts):
                    return
            child = await self._start_after(child, restarts)
            child.let_start()

    async def _through_restarts(self, child: Child, restarts: RestartBackoff) -> Child:
        """Replace a child at each restart, and return the one that leaves or ends by itself."""

        while True:
            await until(partial(self._is_due, child), child.ended)
            self._was_ready |= child.status.is_ready
            if child.status.is_leaving or child.has_ended:
                return child
            child = await self._replace(child, restarts)

    def _is_due(self, child: Child) -> bool:
        return child.status.is_leaving or child.generation < self._generation

    async def _replace(self, old: Child, restarts: RestartBackoff) -> Child:
        """Return the process that works from now on."""
        await self._settler.start()
        new = await self._start_after(old, restarts)
        await until(lambda: new.status.is_loaded, new.ended)
        if not new.status.is_loaded:
            text = "%s cannot be loaded again, so process %d continues with the old code."
            log.error(text, self._program.name, old.process.pid)
            old.generation = new.generation
            return old
        old.dismiss()
        # Its last jobs may take long. All else has to end first: a new version may need its place.
        await until(
            lambda: old.status.is_exiting or (old.status.is_leaving and old.jobs), old.ended
        )
        if old.process.error is not None:
            log.error("Process %d has failed at its end: %s", old.process.pid, old.process.error)
        new.let_start()
        return new

    async def _needs_successor(self, child: Child, restarts: RestartBackoff) -> bool:
        """Wait until a successor is due. Raises the failure of a program that does not restart."""
        if child.status.is_leaving:
            restarts.failures = 0
        elif self._program.restarts:
            pause_s = restarts.pause_s(child.ready_s)
            text = "Process %d %s; another one starts in %.1f s."
            log.warning(text, child.process.pid, _ending(child), pause_s)
            self._report_crash(child)
            await asyncio.sleep(pause_s)
        elif self._sources is not None:
            await self._until_reloaded(child)
        elif child.process.code:
            raise self._failure_of(child)
        else:
            return False
        return True

    def _report_crash(self, child: Child) -> None:
        """A process that exits in order has reported its own error."""
        queues = list(child.status.queues.values())
        if queues and not child.status.is_exiting:
            jobs = child.process.board.jobs()
            self._supervising.start(self._settler.report_crash(_ending(child), queues, jobs))

    async def _until_reloaded(self, child: Child) -> None:
        note(f"{self._program.name} {_ending(child)}; it starts again when a file changes.")
        await until(lambda: child.generation < self._generation)

    # ---- ending

    def _failed_start(self, first: Child) -> BaseException:
        if first.process.error is not None:
            return first.process.error
        if first.process.code in (FAILED, WRONG_USAGE):
            return click.exceptions.Exit(first.process.code)  # it has said why
        return CommandFailed(f"{self._program.name} {_ending(first)} before it was ready.")

    def _failure_of(self, child: Child) -> BaseException:
        code = child.process.code or 0
        if child.process.error is not None:
            return child.process.error
        if self._count > 1:
            why = _ending(child) if code < 0 else "failed, and said why above"
            return CommandFailed(f"A worker {why}; the others are stopped.")
        if code < 0:
            return CommandFailed(f"{self._program.name} {_ending(child)}.")
        return click.exceptions.Exit(code)

    async def _stop(self) -> None:
        for child in self._children:
            child.process.terminate()
        await until(lambda: not self._children or len(self._signals.stops) > 1)
        for child in self._children:
            child.process.kill()
        await until(lambda: all(child.process.code is not None for child in self._children))
        await self._supervising.close()
        await self._settler.close()


def _ending(child: Child) -> str:
    code = child.process.code or 0
    return f"was killed by signal {-code}" if code < 0 else f"ended with code {code}"
