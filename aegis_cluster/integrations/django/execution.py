"""Runs the tasks of a backend, and sends Django's signals for them.

The rule it protects: `task_finished` is sent after the outcome is stored. An attempt that has died
or was interrupted cannot do that, so a worker of the dead letters does.

A `TaskRecord` is a task's call with its state. Messages without a task id go to `LegacyAttempts`:
release 0.4 has enqueued them.
"""

from __future__ import annotations

import logging
import os
import socket
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final

import msgspec
from django.tasks import TaskResult, task_backends
from django.tasks.exceptions import InvalidTask
from django.tasks.signals import task_started
from msgspec.structs import replace

from aegis_cluster.background.worker import Worker
from aegis_cluster.client import tracing
from aegis_cluster.client.session import ACTIVE_SANDBOXES
from aegis_cluster.client.subscriptions import letter_headers
from aegis_cluster.client.subscriptions.declining import Declined
from aegis_cluster.client.subscriptions.failures import class_of, texts_of
from aegis_cluster.client.subscriptions.handlers import Interrupted
from aegis_cluster.client.subscriptions.postponing import Postpone
from aegis_cluster.client.subscriptions.runner import TimeLimitExceeded
from aegis_cluster.errors import ConfigError, LockLost
from aegis_cluster.integrations.django.backend import DEAD, QUEUE, TaskBackend, as_json, check_call
from aegis_cluster.integrations.django.calling import (
    UNSTORABLE,
    allow_for_records,
    call,
    is_late,
    wait_for_databases,
)
from aegis_cluster.integrations.django.options import options_of
from aegis_cluster.integrations.django.record import TaskRecord, error_entry, error_in, record_of
from aegis_cluster.integrations.django.upgrades.attempts import LegacyAttempts

if TYPE_CHECKING:
    from aegis_cluster.background.parts import Runnable
    from aegis_cluster.client.subscriptions.persistent import LeasedMessage
    from aegis_cluster.client.tasks.status import TaskAttempt

UNREPORTED: Final = ("", class_of(TimeLimitExceeded("")))
"""The classes of the errors after which no handler sends a signal."""

log = logging.getLogger(__name__)


def workers(backend: str = "default", queues: Sequence[str] = ()) -> list[Runnable]:
    """Return what `manage.py aegis_worker` runs, for a `Background` or a test."""
    return Executor(task_backends[backend]).jobs(queues)


class Executor:
    """The handlers for the topics of one backend."""

    def __init__(self, backend: TaskBackend) -> None:
        self._backend = backend

    def jobs(self, queues: Sequence[str]) -> list[Runnable]:
        """Create the topics, and return what serves these queues; by default all."""
        backend = self._backend
        if unknown := backend.queues and set(queues) - backend.queues:
            raise ConfigError(f"The queue {min(unknown)!r} is not in QUEUES of the settings.")
        if not (queues := sorted(set(queues) or backend.queues)):
            raise ConfigError("QUEUES is empty, which allows any name. Name each with --queue.")
        dead, *topics = map(backend.topic_of, (DEAD, *queues))
        # With a test's in-process broker (a sandbox), every commit sends its tasks.
        outboxes = [] if ACTIVE_SANDBOXES else backend.outboxes
        return [
            *(
                Worker(topic, QUEUE, self.run, type=TaskRecord, **backend.queue_options(queue))
                for queue, topic in zip(queues, topics, strict=True)
            ),
            Worker(dead, QUEUE, self.report_dead_letter),
            *(schedule for schedule in backend.schedules() if schedule.topic in topics),
            *(outbox.send_leftovers for outbox in outboxes),
        ]

    def run(self, job: Any) -> None:
        """Make one attempt.

        job: a message with blocking calls.
        """
        if tracing.tracer is not None:
            tracing.tracer.name_job(job.payload.task)
        # Restarts the job's time limit, with time for the calls that read and store its state.
        allow_for_records()
        if job.task_id is None:
            LegacyAttempts(self._backend, job.topic).run(job)
            return
        record = self._begun(job)
        final_errors: tuple[type[BaseException], ...] = ()
        try:
            result = self._accepted(record)
            final_errors = options_of(result.task).give_up_on
            task_started.send(type(self._backend), task_result=result)
            value = call(result)
        except (
            Declined,
            Interrupted,
            Postpone,
        ):  # such an attempt may not be counted
            raise
        except BaseException as error:
            if not is_late() and class_of(error) not in UNREPORTED:
                if job.is_last_attempt or isinstance(error, final_errors):
                    self._give_up(job, record, error)
                wait_for_databases()
            raise
        if not is_late():
            self._succeed(job, record, value)

    def _accepted(self, record: TaskRecord) -> TaskResult:
        """Raises `Declined` for a call that only a worker with other code can make."""
        try:
            result = self._backend.result_of(record)
            check_call(result.task, result.args, result.kwargs)
        except (InvalidTask, TypeError) as error:
            raise Declined(str(error).removesuffix(".")) from None
        return result

    def _begun(self, job: Any) -> TaskRecord:
        """Return the record of a task whose attempt begins now."""
        if job.delivery_count > 1:
            status = self._backend.engine.task(job.task_id).status()
            _trace_if_lost(job, job.topic, job.payload.task, status.history[-2:-1])
            if (record := record_of(status, self._backend.prefix)) is not None:
                return record
        now = datetime.now(UTC)
        return replace(
            self._sent(job.payload, job.task_id, job.timestamp),
            status="RUNNING",
            started_at=now,
            last_attempted_at=now,
            worker_ids=[*[""] * (job.delivery_count - 1), f"{socket.gethostname()}:{os.getpid()}"],
        )

    def _sent(self, payload: TaskRecord, task_id: str, at: datetime | None) -> TaskRecord:
        """Complete the record in a message with its id, queue and time of enqueuing."""
        queue = task_id.partition(":")[0].removeprefix(f"{self._backend.prefix}.")
        return replace(payload, id=task_id, queue=queue, enqueued_at=payload.enqueued_at or at)

    def _succeed(self, job: Any, record: TaskRecord, value: object) -> None:
        try:
            value = as_json(value)
            job.ack(result=value if self._backend.supports_get_result else None)
        except UNSTORABLE as error:
            self._give_up(job, record, error)
            raise
        except LockLost as error:
            log.warning("The task %s was done, but may run again. %s", record.id, error)
        else:
            self._report(replace(record, status="SUCCESSFUL", return_value=value))

    def _give_up(self, job: Any, record: TaskRecord, error: BaseException) -> None:
        try:
            job.nack(retry=False, reason=error)
        except LockLost:  # another attempt decides
            return
        entry = error_entry(*texts_of(error), class_of(error))
        self._report(replace(record, status="FAILED", errors=[*record.errors, entry]))

    def _report(self, known: TaskRecord) -> None:
        """Send the signal, unless the task has ended in another way, as by a cancellation.

        known: for a backend that keeps no results.
        """
        stored = self._backend.load(known.id)
        if stored is None:
            self._backend.send_finished(replace(known, finished_at=datetime.now(UTC)))
        elif stored.status == known.status and _cause_of(stored) == _cause_of(known):
            self._backend.send_finished(stored)

    def report_dead_letter(self, letter: LeasedMessage) -> None:
        """Send the signal for a task whose last attempt could not do so."""
        headers = letter.headers
        if letter_headers.TASK not in headers:
            LegacyAttempts(self._backend, "").record_dead_letter(letter)
            return
        task_id = str(headers[letter_headers.TASK])
        line = str(headers.get(letter_headers.ERROR))
        status = self._backend.engine.task(task_id).status()
        if (record := record_of(status, self._backend.prefix)) is not None:
            if status.state == "failed" and status.history[-1].error_class in UNREPORTED:
                _trace_if_lost(letter, task_id.partition(":")[0], record.task, status.history[-1:])
                self._backend.send_finished(record)
        elif letter_headers.TRACEBACK not in headers or class_of(error_in(line)) in UNREPORTED:
            try:
                sent = msgspec.convert(letter.payload, TaskRecord)
            except msgspec.ValidationError:
                return  # it was no task of Django's, which is why it is a dead letter
            sent = self._sent(sent, task_id, letter.timestamp)
            self._report(replace(sent, status="FAILED", errors=[error_entry(line)]))


def _cause_of(record: TaskRecord) -> str:
    """The class of the error with which a task has failed."""
    return record.errors[-1][0] if record.status == "FAILED" and record.errors else ""


def _trace_if_lost(message: Any, topic: str, task: str, attempts: Sequence[TaskAttempt]) -> None:
    """Add the span of an attempt whose process was killed."""
    for attempt in attempts:
        if tracing.tracer and attempt.started_at and attempt.error and not attempt.error_class:
            error = error_in(attempt.error)
            tracing.tracer.lost_job(message, topic, task, attempt.started_at, error)
