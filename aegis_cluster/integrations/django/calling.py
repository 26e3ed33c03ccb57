"""Calls the function of a task, in the thread of a job."""

from __future__ import annotations

import asyncio
import logging
import time
from inspect import isawaitable
from typing import Any, Final

from asgiref.sync import async_to_sync
from django import db
from django.tasks import TaskContext, TaskResult

from aegis_cluster.basics.concurrency.tasks import background_tasks
from aegis_cluster.client.subscriptions.job import CURRENT_JOB, restart_time_limit
from aegis_cluster.client.user_functions import keep_finished_result, resolve
from aegis_cluster.databases.errors import is_unavailable
from aegis_cluster.errors import MessageTooLarge, UnsupportedPayload

DATABASE_WAIT_S: Final = 30
LOOK_S: Final = 0.1
RECORD_CALLS_MAX: Final = 3
"""The most calls to the cluster before a task's function, and after it."""
UNSTORABLE: Final = (TypeError, ValueError, RecursionError, MessageTooLarge, UnsupportedPayload)
"""The errors of a return value. The work is done then, and must not be repeated."""

log = logging.getLogger(__name__)


def call(result: TaskResult) -> object:
    """The time limit is the function's own: an outage while its outcome is stored must not fail a
    task that has returned in time."""
    restart_time_limit()
    try:
        return _call(result)
    finally:
        allow_for_records()


def allow_for_records() -> None:
    """Give the job time to read or store what becomes of its task."""
    restart_time_limit(RECORD_CALLS_MAX)


def _call(result: TaskResult) -> object:
    task = result.task
    args = [TaskContext(task_result=result), *result.args] if task.takes_context else result.args
    value = task.func(*args, **result.kwargs)
    if not isawaitable(value):
        return keep_finished_result(value, task.func)
    job = CURRENT_JOB.get()

    async def interrupt(limit: asyncio.Timeout) -> None:
        """The worker cannot interrupt this thread while it waits for the event loop."""
        while job is None or not job.is_late:  # noqa: ASYNC110 - another thread sets it
            await asyncio.sleep(LOOK_S)
        limit.reschedule(0)

    async def awaited() -> object:
        async with asyncio.timeout(None) as limit, background_tasks(interrupt(limit)):
            return keep_finished_result(await resolve(value), task.func)

    return async_to_sync(awaited)()  # the ORM then uses this thread, and so its connections


def is_late() -> bool:
    """Whether the worker has interrupted this job, at its time limit or for a cancellation."""
    job = CURRENT_JOB.get()
    return job is not None and job.is_late


def wait_for_databases() -> None:
    """Hold a failed task while its database is down, or the whole queue would use up its attempts
    within seconds."""
    for connection in db.connections.all(initialized_only=True):
        until = time.monotonic() + DATABASE_WAIT_S
        if connection.errors_occurred and not connection.in_atomic_block and _is_down(connection):
            log.warning("The database %r is unavailable; the task waits.", connection.alias)
            while time.monotonic() < until and _is_down(connection):
                time.sleep(0.5)


def _is_down(connection: Any) -> bool:
    try:
        connection.close_if_unusable_or_obsolete()
        connection.ensure_connection()
    except db.Error as error:
        return is_unavailable(error.__cause__ or error)
    return False
