"""Lets the parent process extend or fail the queue jobs of a worker that is frozen or killed.

A job's lock is its visibility timeout. `settle_without_consumer` sends such a request without being
a consumer of the queue. `QueueLimits` are the queue's settings, with a `token` that distinguishes
it from an earlier queue of the same name.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.client.subscriptions.calls import SubscriptionCalls
from aegis_cluster.client.subscriptions.failures import class_of, in_one_line
from aegis_cluster.client.subscriptions.job_outcomes import log_failure
from aegis_cluster.client.subscriptions.job_terms import retry_delay_s
from aegis_cluster.client.subscriptions.runner import TimeLimitExceeded
from aegis_cluster.client.subscriptions.settling import (
    EXTEND,
    SettleDecision,
    settle_without_consumer,
)
from aegis_cluster.errors import AegisError
from aegis_cluster.monitoring.explain.findings import join_names
from aegis_cluster.wire.messages.reports import ConsumerIdentity

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine
    from aegis_cluster.cli.runner.scoreboard import QueueLimits, RunningJob

EXTEND_S: Final = 3.0
FAIL_S: Final = 10.0

log = logging.getLogger(__name__)


class ParentAcknowledger:
    """Extends locks and stores failures. It connects to a cluster only once it has to."""

    def __init__(self, connect: Callable[[], StreamingEngine], *, is_directory: bool) -> None:
        self._connect = connect
        self._is_directory = is_directory
        self._engine: StreamingEngine | None = None
        self._opening = asyncio.Lock()

    async def start(self) -> None:
        """Open an embedded data directory before any child does, so that no job can freeze or kill
        its node.
        """
        if self._is_directory:
            await self._opened()

    async def extend(self, jobs: list[RunningJob]) -> None:
        """Keep jobs locked for an `ack_timeout`, even if their process ends."""

        async def of_queue(queue: QueueLimits) -> None:
            with suppress(AegisError):  # the next call tries again
                calls = await self._calls(queue)
                locks = sorted(job.lock for job in jobs if job.queue == queue)
                await settle_without_consumer(calls, queue.token, EXTEND, locks, EXTEND_S)

        await map_concurrently(of_queue, {job.queue for job in jobs})

    async def fail(self, jobs: list[RunningJob], tracebacks: Mapping[str, str]) -> None:
        """Store that jobs have exceeded their time limit. All their work must have ended."""
        try:
            await map_concurrently(lambda job: self._fail(job, tracebacks.get(str(job), "")), jobs)
        except AegisError as error:
            log.warning("Tasks that have timed out wait for their ack_timeout. %s", error)

    async def report_crash(
        self, how: str, queues: list[QueueLimits], jobs: list[RunningJob]
    ) -> None:
        """Give the queues of a dead process their last error, or they would only seem stopped."""
        with suppress(AegisError):  # the log has it
            reporter = (await self._opened()).session.reporter
            for queue in queues:
                queue_jobs = [str(job) for job in jobs if job.queue.key == queue.key]
                during = f", while it ran {join_names(queue_jobs)}" if queue_jobs else ""
                crash = ChildProcessError(f"Its process {how}{during}.")
                reporter.error(
                    ConsumerIdentity("queue", queue.topic, queue.name), crash, is_fatal=True
                )

    async def close(self) -> None:
        engine = self._engine
        self._engine = None
        if engine is not None:
            await engine.close()

    async def _fail(self, job: RunningJob, trace: str) -> None:
        queue = job.queue
        count = job.lock.deliveries
        why = in_one_line(late := TimeLimitExceeded.after(queue.time_limit_s))
        if not job.is_cancelled:  # its coordinator ignores the failure
            log_failure(job, count, queue, why)
        calls = await self._calls(queue)
        delay_ms = round(retry_delay_s(queue.retries, count, queue.max_deliveries) * 1000)
        failure = SettleDecision("nack", delay_ms, why, trace, error_class=class_of(late))
        await settle_without_consumer(calls, queue.token, failure, [job.lock], FAIL_S)

    async def _calls(self, queue: QueueLimits) -> SubscriptionCalls:
        return SubscriptionCalls((await self._opened()).cluster, queue.topic, queue.name)

    async def _opened(self) -> StreamingEngine:
        async with self._opening:
            if self._engine is None or _has_failed(self._engine):
                await self.close()
                self._engine = await self._connect().__aenter__()
            return self._engine


def _has_failed(engine: StreamingEngine) -> bool:
    """Whether its embedded node has failed."""
    with suppress(AegisError):
        return engine.cluster.failure is not None
    return True
