"""Sends the outcomes of a worker's jobs to the coordinator: done, failed, postponed or released."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from aegis_cluster.basics.concurrency.tasks import Tasks
from aegis_cluster.client.subscriptions.failures import begin_in_users_code, in_one_line
from aegis_cluster.client.subscriptions.job_terms import (
    JobOptions,
    Limits,
    PermanentError,
    retry_delay_s,
)
from aegis_cluster.client.subscriptions.settling import ACK, RESULTS_BYTES, Result
from aegis_cluster.client.subscriptions.subtasks import Deadlock
from aegis_cluster.client.subscriptions.task_runs import counted_function
from aegis_cluster.client.tasks.results import encode_value
from aegis_cluster.errors import AegisError, LockLost

if TYPE_CHECKING:
    from aegis_cluster.client.session import Session
    from aegis_cluster.client.subscriptions.holdings import MessageLock
    from aegis_cluster.client.subscriptions.job import Job
    from aegis_cluster.client.subscriptions.session import SubscriptionSession
    from aegis_cluster.client.subscriptions.settling import SettleDecision


log = logging.getLogger(__name__)


def log_failure(
    job: object, attempt: int, rules: Limits, why: str, error: BaseException | None = None
) -> None:
    """Log a failed attempt. The last one is an error, which is what error trackers report."""
    text = f"Attempt {attempt} of the task {job} has failed: {why}"
    if rules.max_deliveries and attempt % rules.max_deliveries == 0:
        fate = f"becomes a dead letter in {rules.dead_letter}" if rules.dead_letter else "is parked"
        log.error(
            "%s. It was the last attempt, so the task %s.",
            text.removesuffix("."),
            fate,
            exc_info=error,
        )
    else:
        log.warning("%s", text, exc_info=error)


class JobOutcomes:
    """Settles the messages of one worker's jobs.

    terms: returns the options that apply to a job.
    forget: gets the locks of jobs once they are settled, or that has failed.
    on_failure: gets unexpected errors.
    """

    consumer: SubscriptionSession
    """The source of the jobs, which the worker sets when it starts."""

    def __init__(
        self,
        engine: Session,
        terms: Callable[[Job], JobOptions],
        forget: Callable[[Iterable[MessageLock]], None],
        on_failure: Callable[[BaseException], None],
    ) -> None:
        self._engine = engine
        self._terms = terms
        self._forget = forget
        self._loop = asyncio.get_running_loop()
        self._settling = Tasks(on_failure)
        self._done: dict[str, tuple[list[MessageLock], list[Result]]] = {}
        """By function, what to acknowledge together in the next turn of the event loop."""
        self._results_bytes = 0

    def fail_soon(self, job: Job, error: BaseException) -> None:
        self._settling.start(self._fail(job, error))

    def postpone_soon(self, job: Job, delay_s: float) -> None:
        self._settling.start(self._postpone(job, delay_s))

    def cancel(self) -> None:
        """Stop sending failures and delays."""
        self._settling.cancel()

    def decline(self, job: Job, why: str) -> None:
        self.consumer.decline(job.message.lock, why)
        self._forget([job.message.lock])

    def acknowledge_soon(self, job: Job, result: bytes | None = None) -> None:
        if not self._done:
            self._loop.call_soon(self.acknowledge)
        lock: MessageLock = job.message.lock
        locks, results = self._done.setdefault(counted_function(job.message), ([], []))
        locks.append(lock)
        if result is not None:
            results.append((lock.log, lock.offset, result))

    def acknowledge_with_result(self, job: Job) -> None:
        try:
            result = encode_value(job.result, is_sealed=job.message.task.header.terms.is_sealed)
        except Exception as error:  # noqa: BLE001 - encoding may run the application's code
            # Its work is done, and must not be repeated.
            self._settling.start(self._fail(job, error, is_final=True))
            return
        if self._results_bytes + len(result) > RESULTS_BYTES:
            self.acknowledge()
        self._results_bytes += len(result)
        self.acknowledge_soon(job, result)

    def settle(
        self, decision: SettleDecision, locks: list[MessageLock], results: Sequence[Result] = ()
    ) -> asyncio.Future[None]:
        deadline = self._loop.time() + self._engine.request_timeout
        return self.consumer.settling.settle(decision, locks, deadline, results=results)

    def acknowledge(self) -> None:
        done = self._done
        self._done = {}
        self._results_bytes = 0
        for function, (locks, results) in done.items():
            settled = self.settle(ACK._replace(function=function), locks, results)
            settled.add_done_callback(partial(self._acknowledged, locks))

    def _acknowledged(self, locks: list[MessageLock], result: asyncio.Future[None]) -> None:
        self._forget(locks)
        if (error := result.exception()) is not None:
            log.warning(
                "A task of %s was done, but may run again. %s", self.consumer.calls.topic, error
            )

    async def _fail(self, job: Job, error: BaseException, *, is_final: bool = False) -> None:
        message = job.message
        terms = self._terms(job)
        count = message.delivery_count
        is_final |= isinstance(error, PermanentError)
        is_final |= isinstance(error, Deadlock)
        if job.defaults is not None and job.defaults.max_deliveries:
            is_final |= count % job.defaults.max_deliveries == 0
        begin_in_users_code(error)
        why = in_one_line(error)
        log_failure(
            job, count, terms._replace(max_deliveries=count) if is_final else terms, why, error
        )
        self._engine.job_failed(str(job), error)
        delay_s = 0 if is_final else retry_delay_s(terms.retries, count, terms.max_deliveries)
        try:
            await message.nack(delay_s, reason=error, retry=not is_final)
        except AegisError as refusal:
            if not (job.is_settled and isinstance(refusal, LockLost)):
                log.warning("The failure of the task %s may not be stored. %s", job, refusal)
        finally:
            self._forget([message.lock])

    async def _postpone(self, job: Job, delay_s: float) -> None:
        try:
            await job.message.postpone(delay_s)
        except AegisError as refusal:
            log.warning("The task %s may be redelivered without its delay. %s", job, refusal)
        finally:
            self._forget([job.message.lock])

    def give_back(self, job: Job) -> None:
        self.consumer.give_back([job.message.lock])
        self._forget([job.message.lock])
