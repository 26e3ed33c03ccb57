"""The options that decide how long a worker's job may run, and how it is retried."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, Protocol

from aegis_cluster.basics.concurrency.backoff import Backoff
from aegis_cluster.basics.options import Options, duration, integer, option, plain_value
from aegis_cluster.limits import NACK_DELAY_MS_MAX, SUBSCRIPTION_IN_FLIGHT_MAX

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Seconds
    from aegis_cluster.client.subscriptions.job import Job
    from aegis_cluster.wire.task_header import TaskHeader


@dataclass(frozen=True, slots=True)
class RunConfig(Options):
    """The options of `PersistentSubscription.run`."""

    concurrency: int = option(integer(1, SUBSCRIPTION_IN_FLIGHT_MAX), 1)
    time_limit: Seconds | None = option(duration(1, NACK_DELAY_MS_MAX), "10m")
    retry_delay: Seconds = option(duration(0, NACK_DELAY_MS_MAX), "1s")
    max_retry_delay: Seconds = option(duration(0, NACK_DELAY_MS_MAX), "10m")

    @property
    def retries(self) -> Backoff:
        first_s = plain_value(self, "retry_delay", 0) / 1000
        return Backoff(first_s, max(first_s, plain_value(self, "max_retry_delay", 0) / 1000))


class PermanentError(Exception):
    """An error that no retry can overcome. Raise it in a task or a step, or let your own errors
    inherit from it. The task fails at once, and the workflow gets the step's error at once."""


def retry_delay_s(retries: Backoff, deliveries: int, max_deliveries: int) -> float:
    """The delay after a failed attempt. After a replay, the delays begin again."""
    return retries.pause_s((deliveries - 1) % max_deliveries if max_deliveries else deliveries - 1)


class Limits(Protocol):
    """The options of a queue that say what happens to a job that keeps failing."""

    @property
    def max_deliveries(self) -> int: ...

    @property
    def dead_letter(self) -> str: ...


class JobOptions(NamedTuple):
    """The options of a worker and its queue that a task may replace, as `Limits`."""

    time_limit_s: float
    retries: Backoff
    max_deliveries: int
    dead_letter: str

    def replaced(
        self, max_deliveries: int, limit_ms: int | None, delay_ms: int | None
    ) -> JobOptions:
        """Return them with the options of a task, of which 0 or None leaves one as it is."""
        retries = self.retries
        if delay_ms is not None:
            retries = Backoff(delay_ms / 1000, max(delay_ms / 1000, retries.longest_s))
        limit_s = self.time_limit_s if limit_ms is None else limit_ms / 1000
        return JobOptions(limit_s, retries, max_deliveries or self.max_deliveries, self.dead_letter)


def task_options(job: Job) -> tuple[int, int | None, int | None]:
    """Return the arguments of `JobOptions.replaced` for a job."""
    if job.message.task is None:
        return 0, None, None
    header: TaskHeader = job.defaults or job.message.task.header
    return header.max_deliveries, header.terms.time_limit_ms, header.terms.retry_delay_ms
