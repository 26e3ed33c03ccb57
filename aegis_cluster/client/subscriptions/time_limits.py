"""Interrupts a worker's handlers at their time limits, and reports those that do not end then."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import TYPE_CHECKING

from aegis_cluster.basics.concurrency.tasks import DeadlineTimer
from aegis_cluster.client.subscriptions.job import CURRENT_JOB, Job
from aegis_cluster.client.subscriptions.leftovers import frames_of, kill_awaited_programs

if TYPE_CHECKING:
    from aegis_cluster.client.session import Session
    from aegis_cluster.client.subscriptions.job_terms import (
        JobOptions,
    )


class TimeLimits:
    """Watches the running jobs of one worker with a single timer.

    running: these jobs; the worker keeps the collection up to date.
    grace_s: the time that a handler has to end after it was interrupted.
    terms: returns the options that apply to a job.
    on_stuck: gets each job that still runs after `grace_s`.
    on_restart: gets each job whose limit begins again, with that limit.
    """

    def __init__(
        self,
        engine: Session,
        running: Collection[Job],
        grace_s: float,
        *,
        terms: Callable[[Job], JobOptions],
        on_stuck: Callable[[Job], None],
        on_restart: Callable[[Job, float], None] | None,
    ) -> None:
        self._engine = engine
        self._running = running
        self._grace_s = grace_s
        self._terms = terms
        self._on_stuck = on_stuck
        self._on_restart = on_restart
        self._loop = asyncio.get_running_loop()
        self._alarm = DeadlineTimer(self._loop, self._enforce_limits)

    def start(self, job: Job, limit_s: float) -> None:
        """Let the time limit of a job begin now."""
        job.restart_limit = self._restart_limit_soon
        job.begun = self._loop.time()
        job.due = job.begun + limit_s
        self._alarm.fire_by(job.due)

    def interrupt_early(self, job: Job) -> None:
        """Interrupt a job now. It counts as stuck only after its time limit and `grace_s`."""
        job.is_late = True
        job.due += self._grace_s
        interrupt(job)
        self._loop.call_later(self._grace_s, interrupt_thread, job)

    def close(self) -> None:
        self._alarm.cancel()

    def _restart_limit_soon(self, job: Job, calls: int) -> None:
        with suppress(RuntimeError):  # the event loop is closed
            self._loop.call_soon_threadsafe(self._restart_limit, job, calls)

    def _restart_limit(self, job: Job, calls: int) -> None:
        if job.is_late or job.due == math.inf or job not in self._running:
            return
        limit_s = self._terms(job).time_limit_s + calls * self._engine.request_timeout
        job.due = self._loop.time() + limit_s
        self._alarm.fire_by(job.due)
        if self._on_restart is not None:
            self._on_restart(job, limit_s)

    def _enforce_limits(self, now: float) -> None:
        CURRENT_JOB.set(None)  # the alarm has a copy of the context of the job that set it
        for job in [job for job in self._running if job.due <= now]:
            if job.is_late:
                self._on_stuck(job)
            else:
                job.is_late = True
                job.due = now + self._grace_s
                interrupt(job)
        self._alarm.fire_by(min((job.due for job in self._running), default=math.inf))


def interrupt_thread(job: Job) -> None:
    """Interrupt a thread again, which may wait for a program by now, at the end of `with Popen`."""
    if job.call is not None:
        interrupt(job)


def interrupt(job: Job) -> None:
    job.is_interrupted = True
    if job.call is None:
        job.task.cancel()
    else:
        frames = frames_of(job.call.thread)
        job.call.interrupt()
        kill_awaited_programs(frames)  # or the thread would not notice
