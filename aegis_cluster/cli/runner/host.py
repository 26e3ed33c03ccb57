"""Runs a long-running command's program in this process: a child, or the command's own."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, ExitStack, nullcontext, suppress
from typing import TYPE_CHECKING, Final

from aegis_cluster.background import supervisor
from aegis_cluster.background.group import ServiceGroup
from aegis_cluster.basics.concurrency.failure import suppress_failure_logs
from aegis_cluster.basics.concurrency.tasks import background_tasks
from aegis_cluster.cli.app import FAILED
from aegis_cluster.cli.connection import BOOTSTRAP_VARIABLE, resolve_cluster
from aegis_cluster.cli.runner.log import prepared_logging
from aegis_cluster.cli.runner.reporter import Reporter
from aegis_cluster.cli.runner.scoreboard import Scoreboard, until
from aegis_cluster.client.service import BackgroundPart
from aegis_cluster.client.subscriptions.runner import WATCHER
from aegis_cluster.errors import ConfigError
from aegis_cluster.host import process_end, system, task_process
from aegis_cluster.host.process_tree import kill_with_descendants

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine
    from aegis_cluster.background.parts import Runnable
    from aegis_cluster.cli.runner.program import Program

GRACE_S: Final = 365 * 86_400.0
"""Running jobs have their own time limits, and a second signal ends them."""


def run_child(program: Program, connect: Callable[[], StreamingEngine]) -> int:
    """Be a child of the command. Returns its exit code."""
    task_process.dedicate_to_tasks()
    reporter = Reporter(Scoreboard.inherited())
    host = ProgramHost(program, reporter)
    # Queue workers report their jobs to the `WATCHER`.
    WATCHER.set(reporter)
    with ExitStack() as stack:
        settings = reporter.settings
        stack.enter_context(prepared_logging(settings.log_level, settings.log_format))
        stack.callback(host.exit)
        if not os.environ.get(BOOTSTRAP_VARIABLE):
            _name_cluster()
        program.load()
        reporter.wait_for_turn()
        engine = connect()
        with process_end.stopped_by_sigterm(host.signalled):
            program.run_loop(engine, host.run_and_exit)
    host.report()
    if host.is_signalled:
        return program.exit_code(signal.SIGTERM, was_ready=True)
    return 0


def _name_cluster() -> None:
    """Let `connect()` in the user's module find the command's cluster."""
    with suppress(ConfigError):
        os.environ[BOOTSTRAP_VARIABLE] = resolve_cluster(None).addresses


class ProgramHost:
    """Runs a program's parts in this process, and reports their state to the parent."""

    def __init__(self, program: Program, reporter: Reporter) -> None:
        self.reporter = reporter
        self.is_signalled = False
        self._program = program

    async def run(self, engine: StreamingEngine) -> None:
        """Run the program with an open engine."""
        self.reporter.keep_beating()
        async with background_tasks(self.reporter.keep_reporting_health()):
            await self._program.run(engine, self)

    async def run_and_exit(self, engine: StreamingEngine) -> None:
        try:
            async with AsyncExitStack() as stack:
                stack.push_async_callback(engine.close)
                await self.run(engine)
        finally:
            self.exit()  # the end of the event loop would wait for stuck handlers and threads

    def report(self) -> None:
        if not self.reporter.status.is_leaving:  # else the process that replaces this one does
            self._program.report()

    async def serve(
        self, engine: StreamingEngine, parts: Sequence[Runnable], helpers: Sequence[Runnable] = ()
    ) -> None:
        """Run parts until the command stops. `helpers` run beside them, and always restart."""
        reporter = self.reporter
        async with AsyncExitStack() as stack:
            # The command's last sentence is the failure of a part that does not restart.
            stack.enter_context(
                nullcontext() if self._program.restarts else suppress_failure_logs(supervisor.log)
            )
            for private_engine in _own_engines(parts):
                if not private_engine.session.is_open:
                    await stack.enter_async_context(private_engine)
            group = await stack.enter_async_context(ServiceGroup(engine, GRACE_S))
            reporter.starts(group.healthy)
            async with background_tasks(self._work(engine, group, parts, helpers)) as (working,):
                await until(lambda: reporter.is_stopped, working)
                if working.done():
                    working.result()
            reporter.stop()
            await until(
                lambda: not reporter.has_own_workers
            )  # the end would cancel their functions
            await group.close()
            for service in group.supervisors:
                if service.restarts:
                    service.failure.dismiss()

    async def _work(
        self,
        engine: StreamingEngine,
        group: ServiceGroup,
        parts: Sequence[Runnable],
        helpers: Sequence[Runnable],
    ) -> None:
        """Start the parts, and return at their end. Raises the failure of an embedded node, which
        needs a new process."""
        restarts = self._program.restarts
        must_start = self.reporter.settings.is_first or not restarts
        for part in parts:
            await group.add(part, restarts=restarts, must_start=must_start)
        for part in helpers:
            await group.add(part, restarts=True, must_start=False)
        self.reporter.ready()
        await until(lambda: _is_over(group) or engine.session.cluster is None)

    def signalled(self) -> None:
        status = self.reporter.status
        if not (status.queues or status.is_ready):  # no work has begun
            system.end_now(FAILED)
        self.is_signalled = True
        self.reporter.stop()

    def exit(self) -> None:
        """Notify the parent that the work is over, and do not wait for stuck jobs."""
        self.reporter.exiting()
        if self.reporter.has_stuck_jobs:
            kill_with_descendants(child.pid for child in self.reporter.programs())
            system.end_now(FAILED)


def _own_engines(parts: Sequence[Runnable]) -> list[StreamingEngine]:
    """A module makes its connectors and projections with an engine that it cannot open itself."""
    services = (part._as_service() for part in parts if isinstance(part, BackgroundPart))  # noqa: SLF001
    return [service.own_engine for service in services if service.own_engine is not None]


def _is_over(group: ServiceGroup) -> bool:
    final = [service for service in group.supervisors if not service.restarts]
    if any(service.failure.error for service in final):
        return True
    return bool(final) and not any(service.tasks for service in final)
