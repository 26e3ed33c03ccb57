"""The handles of tasks for code that blocks."""

from __future__ import annotations

from aegis_cluster.client.portal import Blocking, blocking
from aegis_cluster.client.tasks import task


class Task(Blocking[task.Task]):
    """See `aegis_cluster.Task`."""

    status = blocking(task.Task.status)
    result = blocking(task.Task.result)
    wait = blocking(task.Task.wait)
    cancel = blocking(task.Task.cancel)
    retry = blocking(task.Task.retry)
    dismiss = blocking(task.Task.dismiss)
    signal = blocking(task.Task.signal)
    steps = blocking(task.Task.steps)

    @property
    def id(self) -> str:
        """See `aegis_cluster.Task.id`."""
        return self._inner.id

    @property
    def topic(self) -> str:
        """The topic of the task."""
        return self._inner.topic

    @property
    def is_new(self) -> bool:
        """See `aegis_cluster.Task.is_new`."""
        return self._inner.is_new

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Task | task.Task) and other.id == self.id

    def __hash__(self) -> int:
        return self.id.__hash__()
