"""Runs the tasks that are plain messages, and records what becomes of them.

The rule it protects: a task is acknowledged only after its result is stored. An attempt that is
killed records nothing, so the next one does that for it, or else a worker of the dead letters.

Release 0.4 has enqueued tasks in this way. Their states are `TaskRecord`s in an event store.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from traceback import format_exception
from typing import TYPE_CHECKING, Any, Final

import msgspec
from django.tasks.signals import task_started
from msgspec.structs import replace

from aegis_cluster.basics import arguments
from aegis_cluster.client import tracing
from aegis_cluster.client.subscriptions import letter_headers
from aegis_cluster.client.subscriptions.handlers import Interrupted
from aegis_cluster.client.subscriptions.job_terms import RunConfig
from aegis_cluster.client.subscriptions.postponing import Postpone
from aegis_cluster.client.subscriptions.runner import GRACE_S, TimeLimitExceeded
from aegis_cluster.integrations.django.backend import TaskBackend, as_json
from aegis_cluster.integrations.django.calling import UNSTORABLE, call, is_late, wait_for_databases
from aegis_cluster.integrations.django.record import TaskRecord, error_in
from aegis_cluster.integrations.django.upgrades.store import TaskStore, id_for
from aegis_cluster.limits import SUBSCRIPTION_TRACE_CHARS_MAX

if TYPE_CHECKING:
    from aegis_cluster.client.subscriptions.persistent import LeasedMessage

ERRORS_KEPT: Final = 100
LOST: Final = "The attempt ended without a result: its worker died, or exceeded a limit."


class LegacyAttempts:
    """The handlers for such messages of one topic."""

    def __init__(self, backend: TaskBackend, topic: str) -> None:
        self._backend = backend
        options = backend.worker_options(topic.removeprefix(f"{backend.prefix}."))
        limit = options.get("time_limit", RunConfig().time_limit)
        self._limit_s = None if limit is None else arguments.seconds(limit, "time_limit")

    def run(self, job: Any) -> None:
        """Make one attempt.

        job: a message with blocking calls.
        """
        record = self._completed(job.payload, job.timestamp, job.topic, job.partition, job.offset)
        if job.delivery_count > 1:
            record = self._load(record)
        if record.status == "SUCCESSFUL":  # only its acknowledgement was lost
            return
        if record.status == "RUNNING":
            record = _with_lost_attempt(record, job, RuntimeError(LOST))
        self._save(record := _begun(record, job.delivery_count))
        try:
            result = self._backend.result_of(record)
            task_started.send(type(self._backend), task_result=result)
            with self._noting_time_limit(record):
                value = call(result)
        except (Interrupted, Postpone) as error:  # the attempt may not be counted
            self._fail(record, error, is_final=False)
            raise
        except BaseException as error:
            self._fail(record, error, is_final=job.is_last_attempt)
            wait_for_databases()
            raise
        try:
            self._finish(replace(record, status="SUCCESSFUL", return_value=as_json(value)))
        except UNSTORABLE as error:
            self._fail(record, error, is_final=True)
            job.nack(retry=False, reason=error)

    def record_dead_letter(self, letter: LeasedMessage) -> None:
        """Mark a task as failed whose last attempt could not do so."""
        headers = letter.headers
        try:
            names = letter_headers.TOPIC, letter_headers.PARTITION, letter_headers.OFFSET
            sent = msgspec.convert(letter.payload, TaskRecord)
            sent = self._completed(sent, letter.timestamp, *(str(headers[n]) for n in names))
            deliveries = int(headers[letter_headers.DELIVERIES])
        except KeyError, ValueError:
            return  # it was no task, which is why it is a dead letter
        record = self._backend.with_legacy_store(TaskStore.load, sent.id)
        if record is None or record.finished_at or record.delivery > deliveries:
            return
        error = error_in(str(headers.get(letter_headers.ERROR, LOST)))
        if record.status == "RUNNING":
            record = _with_lost_attempt(record, letter, error)
        elif not record.errors:
            record = _with_error(record, error)
        self._finish(replace(record, status="FAILED"))

    def _completed(
        self, sent: TaskRecord, at: datetime | None, topic: str, *place: object
    ) -> TaskRecord:
        """Fill in a record's id, queue and time. `place` is the message's partition and offset."""
        return replace(
            sent,
            id=sent.id or id_for(" ".join(map(str, (at, topic, *place)))),
            queue=topic.removeprefix(f"{self._backend.prefix}."),
            enqueued_at=sent.enqueued_at or at,
        )

    def _late(self, cause: BaseException | None = None) -> TimeLimitExceeded:
        """Return the error of a task that has exceeded its time limit.

        cause: what has ended the task, and shows where.
        """
        error = TimeLimitExceeded.after(self._limit_s or 0)
        return error.with_traceback(None if cause is None else cause.__traceback__)

    @contextmanager
    def _noting_time_limit(self, record: TaskRecord) -> Iterator[None]:
        """A task that cannot be interrupted is killed with its process, soon after its limit."""
        if self._limit_s is None or not self._backend.supports_get_result:
            yield
            return
        noting = self._backend.in_background(self._note_time_limit, record)
        try:
            yield
        finally:
            noting.cancel()

    async def _note_time_limit(self, store: TaskStore, record: TaskRecord) -> None:
        await asyncio.sleep((self._limit_s or 0) + GRACE_S / 4)
        stored = await store.load(record.id)
        if stored and (stored.status, stored.delivery) == ("RUNNING", record.delivery):
            await store.save(replace(_with_error(record, self._late()), status="READY"))

    def _fail(self, record: TaskRecord, error: BaseException, *, is_final: bool) -> None:
        if is_late():
            error = self._late(error)
        stored = self._load(record)
        if stored.status == "SUCCESSFUL" or stored.delivery > record.delivery:
            return  # this attempt had lost its lock
        if is_final:
            self._finish(replace(_with_error(record, error), status="FAILED"))
        else:
            self._save(replace(_with_error(record, error), status="READY"))

    def _finish(self, record: TaskRecord) -> None:
        self._save(record := replace(record, finished_at=datetime.now(UTC)))
        self._backend.send_finished(record)

    def _load(self, record: TaskRecord) -> TaskRecord:
        return self._backend.with_legacy_store(TaskStore.load, record.id) or record

    def _save(self, record: TaskRecord) -> None:
        if self._backend.supports_get_result:
            self._backend.with_legacy_store(TaskStore.save, record)


def _begun(record: TaskRecord, delivery: int) -> TaskRecord:
    now = datetime.now(UTC)
    unrecorded = [""] * (delivery - 1 - len(record.worker_ids))  # Django counts attempts by these
    return replace(
        record,
        status="RUNNING",
        started_at=record.started_at or now,
        last_attempted_at=now,
        finished_at=None,
        worker_ids=[*record.worker_ids, *unrecorded, f"{socket.gethostname()}:{os.getpid()}"],
        delivery=delivery,
    )


def _with_lost_attempt(record: TaskRecord, message: Any, error: Exception) -> TaskRecord:
    """Note an attempt whose process was killed.

    message: one with the trace of the task.
    """
    if tracing.tracer is not None and record.last_attempted_at is not None:
        topic = str(message.headers.get(letter_headers.TOPIC, message.topic))
        tracing.tracer.lost_job(message, topic, record.task, record.last_attempted_at, error)
    return _with_error(record, error)


def _with_error(record: TaskRecord, error: BaseException) -> TaskRecord:
    trace = "".join(format_exception(error))[-SUBSCRIPTION_TRACE_CHARS_MAX:]
    kind = f"{type(error).__module__}.{type(error).__qualname__}"
    added = [kind, trace.encode(errors="backslashreplace").decode()]
    return replace(record, errors=[*record.errors, added][-ERRORS_KEPT:])
