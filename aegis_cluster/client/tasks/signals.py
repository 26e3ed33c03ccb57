"""Sends a signal to a task."""

from __future__ import annotations

import uuid
from typing import TYPE_CHECKING

from aegis_cluster.basics import arguments
from aegis_cluster.client.tasks.results import encode_value
from aegis_cluster.errors import Misuse
from aegis_cluster.wire.messages.tasks import in_chunks
from aegis_cluster.wire.messages.workflows import SignalTask
from aegis_cluster.wire.task_header import NAME_CHARS_MAX

if TYPE_CHECKING:
    from aegis_cluster.client.tasks.calls import TaskClient
    from aegis_cluster.client.tasks.status import TaskLookup


def checked_name(name: str, what: str = "name") -> str:
    """Return the name of a step or a signal. Raises `Misuse`."""
    arguments.instance(name, str, what, "give a string such as 'charge'")
    if not (0 < len(name) <= NAME_CHARS_MAX and arguments.is_unicode(name)):
        raise Misuse(f"{what} is {name!r:.60}; give a string of 1 to {NAME_CHARS_MAX} characters.")
    return name


class Signal:
    """A checked and encoded signal. Raises `Misuse`, `UnsupportedPayload`, `MessageTooLarge`."""

    def __init__(self, name: str, value: object, id: str | None) -> None:
        self._name = checked_name(name)
        self._id = uuid.uuid4().hex if id is None else checked_name(id, "id")
        self._value = encode_value(value, "signal")

    async def send(self, calls: TaskClient, task: TaskLookup, deadline: float) -> bool:
        """Return whether the task has the signal."""
        fields = (task.workflow_key, task.view.key, self._name, self._id)
        parts = in_chunks(self._value)
        return (await calls.ask(SignalTask, *fields, deadline=deadline, parts=parts)).is_stored
