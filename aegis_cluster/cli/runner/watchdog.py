"""Decides when the parent extends the locks of a worker process's jobs, and when it kills it.

The watchdog counts only the time for which it has watched. So a machine that was suspended kills
nothing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.quantities import duration_text
from aegis_cluster.client.subscriptions.lock_keeper import RENEWALS_PER_TIMEOUT
from aegis_cluster.client.subscriptions.runner import BLOCKED_S

if TYPE_CHECKING:
    from aegis_cluster.cli.runner.scoreboard import ChildStatus, RunningJob

STEP_S_MAX: Final = 1.0
EXIT_S: Final = 10.0
"""The time for a child's other threads and `atexit`, after its engine is closed."""
FROZEN_S: Final = 30.0
"""The longest silence of a child without jobs."""
LEAVE_S: Final = 60.0
"""The time for a replaced child to close its engine, after its last job."""


class Watchdog:
    """Follows one child."""

    def __init__(self) -> None:
        self._now = self._heard_at = self._worked_at = self._served_at = self._not_leaving_at = 0.0
        self._excused_at = 0.0
        self._beats = 0
        self._begun: dict[RunningJob, float] = {}
        self._extended: dict[str, float] = {}

    def check(
        self, passed_s: float, beats: int, status: ChildStatus, jobs: list[RunningJob]
    ) -> None:
        """Record the scoreboard's contents, `passed_s` seconds after the last call."""
        now = self._now = self._now + min(passed_s, STEP_S_MAX)
        self._begun = {job: self._begun.get(job, now) for job in jobs}
        if beats != self._beats or not (
            status.queues or status.is_ready
        ):  # a start may take any time
            self._beats = beats
            self._heard_at = now
        # Without queues, nothing says how long its work may block it.
        if not (status.queues and all(job.is_stuck for job in jobs)):
            self._excused_at = now
        if not all(job.is_stuck for job in jobs):
            self._worked_at = now
        if not status.is_leaving:
            self._not_leaving_at = now
        if not status.is_exiting:
            self._served_at = now

    @property
    def silent_s(self) -> float:
        return self._now - self._heard_at

    def reason_to_kill(self) -> str:
        """Say why the child has to be killed now; "" if it may go on."""
        now = self._now
        for job, begun in self._begun.items():
            if not job.is_stuck and now - begun > job.queue.time_limit_s + BLOCKED_S:
                limit = duration_text(round(job.queue.time_limit_s * 1000))
                return (
                    f"does not respond, and the task {job} has exceeded its time_limit of {limit}"
                )
        if now - self._served_at > EXIT_S:
            return "does not exit, probably because of a thread that is not a daemon"
        if now - max(self._heard_at, self._excused_at) > (BLOCKED_S if self._begun else FROZEN_S):
            return f"has not responded for {self.silent_s:.0f} s"
        if now - max(self._not_leaving_at, self._worked_at) > LEAVE_S:
            return "does not exit after its last task"
        return ""

    def take_due_locks(self) -> list[RunningJob]:
        """Return the jobs whose locks the parent has to extend now, because the child may not."""
        due = []
        for job in self._begun:
            every_s = job.queue.ack_timeout_s / RENEWALS_PER_TIMEOUT
            is_ours = job.is_stuck or self.silent_s >= every_s
            if is_ours and self._now - self._extended.get(job.queue.key, -every_s) >= every_s:
                due.append(job)
        self._extended.update((job.queue.key, self._now) for job in due)
        return due

    def timed_out(self) -> list[RunningJob]:
        """Return the jobs that are known to have exceeded their limit. Among several that were
        running, any may have frozen the others, so they count as crashed, and will run alone."""
        return [
            job
            for job, begun in self._begun.items()
            if job.is_stuck
            or (len(self._begun) == 1 and self._now - begun > job.queue.time_limit_s)
        ]
