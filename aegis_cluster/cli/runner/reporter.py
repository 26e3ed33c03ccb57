"""Reports a worker process's state to its parent, and decides when it asks to be replaced."""

from __future__ import annotations

import asyncio
import itertools
import logging
import os
import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

import psutil

from aegis_cluster.basics.concurrency.waiting import to_next_multiple
from aegis_cluster.basics.quantities import size_text
from aegis_cluster.basics.text.printable import escape_controls
from aegis_cluster.cli.runner.log import finish_logging
from aegis_cluster.cli.runner.scoreboard import BEAT_S, QueueLimits
from aegis_cluster.client.session import CURRENT_FUNCTION_NAME
from aegis_cluster.client.subscriptions.failures import texts_of
from aegis_cluster.client.subscriptions.job_terms import task_options
from aegis_cluster.client.subscriptions.leftovers import descendants
from aegis_cluster.limits import MIB

if TYPE_CHECKING:
    from aegis_cluster import PersistentSubscription
    from aegis_cluster.cli.runner.scoreboard import Scoreboard
    from aegis_cluster.client.health import Health
    from aegis_cluster.client.subscriptions.job import Job
    from aegis_cluster.client.subscriptions.runner import Runner

HEALTH_EVERY_S: Final = 2.0
TRACEBACKS_MAX: Final = 50
PROBLEM_CHARS_MAX: Final = 2_000

log = logging.getLogger(__name__)


class Reporter:
    """The `JobWatcher` of all workers in this process."""

    def __init__(self, board: Scoreboard) -> None:
        self.status = board.status
        self.settings = board.status.settings
        self.is_stopped = False
        self.has_stuck_jobs = False
        self._check_parts: Callable[[], Awaitable[Health]] | None = None
        self._own_workers: list[Runner] = []
        """The workers that functions of the application run themselves."""
        self._board = board
        self._process = psutil.Process()
        self._numbers = itertools.count()
        self._queues: dict[Runner, tuple[int, PersistentSubscription]] = {}
        self._slots: dict[Job, int] = {}
        self._jobs = 0

    def stop(self) -> None:
        """Stop all workers, also those that start later. A signal handler may call this."""
        self.is_stopped = True
        for runner in list(self._queues):
            runner.stop()

    @property
    def has_own_workers(self) -> bool:
        return not all(runner.has_ended for runner in self._own_workers)

    def wait_for_turn(self) -> None:
        """Notify the parent that the program is loaded, and wait until it may start."""
        self.status.is_loaded = True
        self._board.write_status()
        while not self._board.read_commands().may_start:
            time.sleep(BEAT_S / 5)

    def starts(self, check_parts: Callable[[], Awaitable[Health]]) -> None:
        """Note that a list of parts starts, so that its first queue does not make it ready."""
        self._check_parts = check_parts
        finish_logging(self.settings.log_level, self.settings.log_format)

    def ready(self) -> None:
        finish_logging(self.settings.log_level, self.settings.log_format)
        self.status.is_ready = True
        self._board.write_status()

    def exiting(self) -> None:
        self.status.is_exiting = True
        self._board.write_status()

    def keep_beating(self) -> None:
        """Show the parent that the running event loop is alive, for as long as it is."""
        if self.status.is_exiting:
            return
        asyncio.get_running_loop().call_later(to_next_multiple(BEAT_S), self.keep_beating)
        self._board.beat()
        self._note_queues()  # their options may have changed
        self._check_memory()
        self._follow_orders()

    async def keep_reporting_health(self) -> None:
        while self.settings.is_probed:
            if self.status.is_ready:
                reasons = " ".join(await self._problems())
                self.status.problem = escape_controls(reasons[:PROBLEM_CHARS_MAX])
                self._board.write_status()
            await asyncio.sleep(HEALTH_EVERY_S if self.status.is_ready else BEAT_S)

    async def _problems(self) -> list[str]:
        if self._check_parts is not None and not (health := await self._check_parts()):
            return [health.reason]
        queues = [self._queues[runner][1] for runner in self._own_workers]
        return [
            f"The queue {queue.name} of {queue.topic}: {health.reason}"
            for queue in queues
            if not (health := await queue.healthy())
        ]

    # ---- for workers

    def started(self, runner: Runner, subscription: PersistentSubscription) -> None:
        key = subscription.topic, subscription.name
        for earlier, (_, queue) in list(self._queues.items()):
            if earlier.has_ended and (queue.topic, queue.name) == key and not self.has_stuck_jobs:
                del self._queues[earlier]
        self._queues[runner] = next(self._numbers), subscription
        self._own_workers = [known for known in self._own_workers if known in self._queues]
        if CURRENT_FUNCTION_NAME.get():
            self._own_workers.append(runner)
        self._note_queues()
        if self._check_parts is None:
            self.ready()
        if self.is_stopped:
            runner.stop()

    def taken(self, runner: Runner) -> int:
        """Return the number of this queue's jobs that the process's predecessors still run."""
        if not (taken := self._board.orders.taken):
            return 0
        number, _ = self._queues[runner]
        return taken.get(self.status.queues[number].key, 0)

    def admits(self, runner: Runner, job: Job) -> bool:
        if self.status.is_leaving:
            return False
        message = job.message
        self._slots[job] = self._board.add(
            self._queues[runner][0], message.partition, message.lock, task_options(job)
        )
        self._jobs += 1
        if self._jobs == self.settings.max_jobs:
            self._leave(f"has reached --max-jobs {self._jobs}")
        return True

    def limited(self, job: Job, limit_s: float) -> None:
        self._board.set_time_limit(self._slots[job], round(limit_s * 1000))

    def ended(self, job: Job) -> None:
        if (slot := self._slots.pop(job, None)) is not None:
            self._board.remove(slot)
        if self.settings.max_memory:
            self._check_memory()

    def stuck(self, job: Job, error: BaseException) -> None:
        self.has_stuck_jobs = True
        self._board.mark_stuck(self._slots[job], is_cancelled=job.is_cancelled)
        if len(self.status.tracebacks) < TRACEBACKS_MAX:
            self.status.tracebacks[job.place] = texts_of(error)[1]
            self._board.write_status()
        self._leave_if_stuck()

    def _leave_if_stuck(self) -> None:
        """Leave for a stuck job, but not while that would end all work, unless many are stuck."""
        # `is_last`: no successor can start before a predecessor has ended.
        must_stay = self._board.orders.is_last and len(self.status.tracebacks) < TRACEBACKS_MAX
        if self.has_stuck_jobs and not must_stay:
            self._leave("has a stuck task", logging.WARNING)

    def holds_back_queues(self) -> None:
        self._leave("holds back its queues for a task that has to run alone")

    def programs(self) -> list[psutil.Process]:
        """Return the subprocesses that this process has started."""
        return [*descendants(), *self.status.tree._replace(session=os.getpid()).members()]

    # ---- internals

    def _follow_orders(self) -> None:
        before = self._board.orders
        orders = self._board.read_commands()
        if orders.is_dismissed:
            self._leave("has to restart")
        self._leave_if_stuck()
        if orders.taken != before.taken:
            for runner in list(self._queues):
                runner.wake()

    def _note_queues(self) -> None:
        queues = {
            number: QueueLimits(
                queue.topic,
                queue.name,
                runner.opened.token,
                runner.opened.rules.ack_timeout_ms / 1000,
                runner.opened.rules.max_deliveries,
                runner.time_limit_s,
                runner.retries,
                runner.opened.rules.dead_letter,
            )
            for runner, (number, queue) in list(self._queues.items())
        }
        if queues != self.status.queues:
            self.status.queues = queues
            self._board.write_status()

    def _check_memory(self) -> None:
        """A process does at least one job, so that too low a limit cannot stop all work."""
        most = self.settings.max_memory
        if most and self._jobs and (size := self._process.memory_info().rss) > most:
            self._leave(f"uses {size_text(size // MIB * MIB)}, with --max-memory {size_text(most)}")

    def _leave(self, why: str, level: int = logging.INFO) -> None:
        if not self.status.is_leaving:
            self.status.is_leaving = True
            self._board.write_status()
            log.log(
                level, "Process %d %s. It finishes its work, and is replaced.", os.getpid(), why
            )
            self.stop()
