"""One process of `aegis worker`: it imports the user's module, and runs its workers.

The rule it protects: a worker that fails is restarted by itself, while the others go on.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import os
import sys
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import click

from aegis_cluster import sync
from aegis_cluster.basics import process_end, task_process
from aegis_cluster.basics.backoff import Restarts
from aegis_cluster.basics.process_tree import kill_with_descendants
from aegis_cluster.basics.tasks import meanwhile
from aegis_cluster.cli.app import FAILED
from aegis_cluster.cli.connection import BOOTSTRAP_VARIABLE, cluster_meant, connect
from aegis_cluster.cli.loading import load_variable, users_code
from aegis_cluster.cli.worker.log import prepare_logging
from aegis_cluster.cli.worker.parent import CALM_S, RESTARTS, until
from aegis_cluster.cli.worker.reporter import Reporter
from aegis_cluster.cli.worker.scoreboard import Scoreboard
from aegis_cluster.client.subscriptions.failures import in_one_line
from aegis_cluster.client.subscriptions.handlers import is_async
from aegis_cluster.client.subscriptions.runner import WATCHER
from aegis_cluster.errors import AegisError, ConfigError
from aegis_cluster.scheduling.schedule import Schedule, check_distinct
from aegis_cluster.sync.engine import parts
from aegis_cluster.worker import Worker

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine

_WANTED: Final = (
    'a Worker("topic", "name", handler) or Schedule, a list of them, or a function of the engine'
)

log = logging.getLogger("aegis_cluster.worker")


def run_child(target: str, bootstrap: str | None, timeout: float) -> None:
    task_process.dedicate_to_tasks()
    reporter = Reporter(Scoreboard.inherited())
    prepare_logging(reporter.settings.log_level, reporter.settings.log_format)
    WATCHER.set(reporter)
    child = _Child(target, reporter)
    try:
        _run(child, target, bootstrap, timeout)
    finally:
        child.exit()


def _run(child: _Child, target: str, bootstrap: str | None, timeout: float) -> None:
    if bootstrap is None:
        with suppress(ConfigError):  # so that `connect()` in the module finds the same cluster
            os.environ[BOOTSTRAP_VARIABLE] = cluster_meant(None).addresses
    loaded = load_variable(target, example="app:jobs")
    if not callable(loaded):
        child.workers_in(loaded)
    engine = connect(bootstrap, timeout)
    with process_end.stopped_by_sigterm(child.signalled), users_code(target):
        if callable(loaded) and not is_async(loaded):
            with sync.StreamingEngine(engine) as blocking:
                make = partial(asyncio.to_thread, loaded, blocking)
                parts(blocking)[0].run(child.serve_and_exit(engine, make))
        else:
            asyncio.run(_with_engine(child, engine, loaded))


async def _with_engine(child: _Child, engine: StreamingEngine, loaded: Any) -> None:
    make = loaded if callable(loaded) else partial(_just, loaded)
    async with engine:
        await child.serve_and_exit(engine, partial(make, engine))


async def _just(workers: object, _engine: object) -> object:
    return workers


class _Child:
    """Runs all workers of this process."""

    def __init__(self, target: str, reporter: Reporter) -> None:
        self._target = target
        self._reporter = reporter

    async def serve_and_exit(
        self, engine: StreamingEngine, make: Callable[[], Awaitable[object]]
    ) -> None:
        try:
            async with AsyncExitStack() as stack:
                stack.push_async_callback(engine.close)
                await self.serve(engine, make)
        finally:
            self.exit()  # the end of the event loop would wait for stuck handlers and threads

    async def serve(self, engine: StreamingEngine, make: Callable[[], Awaitable[object]]) -> None:
        """Work until the stop. make: returns the workers, or runs them."""
        reporter = self._reporter
        reporter.keep_beating()
        async with meanwhile(reporter.keep_reporting_health()):
            made = await make()
            if inspect.isawaitable(made):
                made = await made
            if made is not None or not reporter.status.queues:
                await self._run_all(engine, self.workers_in(made))

    async def _run_all(self, engine: StreamingEngine, listed: list[Any]) -> None:
        """Run until the stop. Then workers finish their jobs, and schedules are cancelled."""
        reporter = self._reporter
        reporter.unopened = {(one.topic, one.name) for one in listed if isinstance(one, Worker)}
        reporter.check_ready()
        async with meanwhile(*(self._keep_running(one, engine) for one in listed)) as tasks:
            await until(lambda: reporter.is_stopped or any(task.done() for task in tasks))
            reporter.stop()
            for one, task in zip(listed, tasks, strict=True):
                if not isinstance(one, Worker):
                    task.cancel()
            await asyncio.wait(tasks)
            for task in tasks:
                if not task.cancelled():
                    task.result()

    async def _keep_running(self, worker: Any, engine: StreamingEngine) -> None:
        reporter, loop = self._reporter, asyncio.get_running_loop()
        restarts = Restarts(RESTARTS, CALM_S)
        while not reporter.is_stopped:
            begun = loop.time()
            recovery = loop.call_later(CALM_S, reporter.failures.pop, repr(worker), None)
            try:
                await worker.run(engine)
            except Exception as error:
                if self._fails_the_command(worker) or not _works(engine):
                    raise
                recovery.cancel()
                await self._pause_after(worker, error, restarts.pause_s(loop.time() - begun))
            else:
                return

    def _fails_the_command(self, worker: Any) -> bool:
        """Whether a failure of this worker now means that the application cannot start."""
        reporter = self._reporter
        is_open = (
            isinstance(worker, Worker) and (worker.topic, worker.name) not in reporter.unopened
        )
        return reporter.settings.is_first and not (is_open or reporter.status.is_ready)

    async def _pause_after(self, worker: Any, error: Exception, pause_s: float) -> None:
        reporter = self._reporter
        why = f"{repr(worker).strip('<>')} has failed with {in_one_line(error).removesuffix('.')}."
        reporter.failures[repr(worker)] = why
        if isinstance(worker, Worker):
            reporter.unopened.discard((worker.topic, worker.name))
            reporter.check_ready()
        trace = None if isinstance(error, AegisError) else error
        log.error("%s It starts again in %.1f s.", why, pause_s, exc_info=trace)
        with suppress(TimeoutError):
            await asyncio.wait_for(until(lambda: reporter.is_stopped), pause_s)

    def workers_in(self, made: object) -> list[Worker | Schedule]:
        """Return the workers in a user's value. Raises `BadParameter`."""
        workers: list[Any] = list(made) if isinstance(made, list | tuple) else [made]
        if not workers or not all(isinstance(worker, Worker | Schedule) for worker in workers):
            raise click.BadParameter(f"{self._target} gives {made!r:.60}, not {_WANTED}")
        check_distinct(one for one in workers if isinstance(one, Schedule))
        return workers

    def signalled(self) -> None:
        status = self._reporter.status
        if not (status.queues or status.is_ready):  # no job has begun
            _end_now()
        self._reporter.stop()

    def exit(self) -> None:
        """Tell the parent that the work is over, and do not wait for stuck jobs."""
        self._reporter.exiting()
        if self._reporter.has_stuck_jobs:
            kill_with_descendants(program.pid for program in self._reporter.programs())
            _end_now()


def _works(engine: StreamingEngine) -> bool:
    """False if the engine is closed, or its embedded node has failed: that needs a new process."""
    try:
        return engine.session.cluster is not None
    except AegisError:
        return False


def _end_now() -> None:
    with suppress(OSError, ValueError, RuntimeError):
        sys.stdout.flush()
        sys.stderr.flush()
    os._exit(FAILED)
