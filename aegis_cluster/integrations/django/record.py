"""A call of a task as its message has it, and with what has become of it."""

from __future__ import annotations

from datetime import datetime  # noqa: TC003 - msgspec reads the annotations
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec.structs import replace

from aegis_cluster.client.subscriptions.failures import class_of
from aegis_cluster.client.subscriptions.runner import TimeLimitExceeded
from aegis_cluster.errors import TaskCancelled, TaskExpired

if TYPE_CHECKING:
    from aegis_cluster.client.tasks.status import TaskStatus

STATUSES: Final = {
    "delayed": "READY",
    "waiting": "READY",
    "retrying": "READY",
    "running": "RUNNING",
    "succeeded": "SUCCESSFUL",
    "failed": "FAILED",
    "cancelled": "FAILED",
    "expired": "FAILED",
}
"""Django's word for each state."""


class TaskRecord(msgspec.Struct, omit_defaults=True):
    """A call of a task, and what has become of it.

    task: its import path.
    errors: each with the path of its class and its traceback.
    delivery: in `legacy`, the delivery count of the attempt that has written this.
    """

    task: str
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    id: str = ""
    queue: str = "default"
    priority: int = 0
    status: str = "READY"
    run_after: datetime | None = None
    enqueued_at: datetime | None = None
    started_at: datetime | None = None
    last_attempted_at: datetime | None = None
    finished_at: datetime | None = None
    worker_ids: list[str] = []
    errors: list[list[str]] = []
    return_value: Any = None
    delivery: int = 0


def record_of(status: TaskStatus, prefix: str) -> TaskRecord | None:
    """Return None for a task that is unknown, no longer kept, or not of this backend."""
    topic = status.id.partition(":")[0]
    is_forgotten = status.is_final and status.state != "failed" and status.finished_at is None
    if status.state == "unknown" or is_forgotten or not topic.startswith(f"{prefix}."):
        return None
    try:
        sent = msgspec.convert(status.payload, TaskRecord)
    except msgspec.ValidationError:
        return None
    history = status.history
    errors = [
        error_entry(attempt.error, attempt.traceback, attempt.error_class)
        for attempt in history
        if attempt.error
    ]
    if status.state == "cancelled":
        errors.append(_ending(TaskCancelled("The task was cancelled.")))
    elif status.state == "expired":
        errors.append(_ending(TaskExpired(status.error or "")))
    return replace(
        sent,
        id=status.id,
        queue=topic.removeprefix(f"{prefix}."),
        status=STATUSES[status.state],
        enqueued_at=sent.enqueued_at or status.enqueued_at,
        started_at=status.started_at,
        last_attempted_at=history[-1].started_at if history else None,
        finished_at=status.finished_at,
        # Django counts attempts by these.
        worker_ids=[""] * (status.attempts - len(history))
        + [attempt.worker for attempt in history],
        errors=errors,
        return_value=status.result,
    )


def error_entry(line: str, traceback: str = "", error_class: str = "") -> list[str]:
    """An attempt whose process was killed has no exception, but Django wants a class."""
    return [error_class or class_of(error_in(line)), traceback or line]


def error_in(line: str) -> Exception:
    """The error that stands for a failure in one line."""
    kind, _, text = line.partition(": ")
    return TimeLimitExceeded(text) if kind == TimeLimitExceeded.__name__ else RuntimeError(line)


def _ending(error: Exception) -> list[str]:
    return [class_of(error), f"{type(error).__name__}: {error}"]
