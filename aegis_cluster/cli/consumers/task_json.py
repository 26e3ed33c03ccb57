"""The status of a task as JSON."""

from __future__ import annotations

from dataclasses import fields
from datetime import datetime
from typing import TYPE_CHECKING, Any

from aegis_cluster.client.message_json import jsonable

if TYPE_CHECKING:
    from collections.abc import Iterable

    from aegis_cluster.client.tasks.status import TaskAttempt, TaskStatus
    from aegis_cluster.client.tasks.timeline import TaskStep


def status_to_json(status: TaskStatus) -> dict[str, Any]:
    """Return all fields, for `exact_json`. Bytes become `{"base64": …}`."""
    headers = {name: jsonable(content) for name, content in status.headers.items()}
    return _fields_of(status) | {
        "headers": headers,
        "history": list(map(_fields_of, status.history)),
    }


def steps_to_json(steps: Iterable[TaskStep]) -> list[dict[str, Any]]:
    return list(map(_fields_of, steps))


def _fields_of(item: TaskStatus | TaskAttempt | TaskStep) -> dict[str, Any]:
    values = {field.name: getattr(item, field.name) for field in fields(item)}
    return {
        name: value.isoformat(timespec="milliseconds")
        if isinstance(value, datetime)
        else jsonable(value)
        for name, value in values.items()
    }
