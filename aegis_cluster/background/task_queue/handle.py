"""The handles of decorated tasks, whose results have the type that the function returns."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, cast

from aegis_cluster.basics.guesses import guesses
from aegis_cluster.client.fixed_arguments import copies_args
from aegis_cluster.client.fixed_messages import frozen_payload

if TYPE_CHECKING:
    from aegis_cluster.background.task_queue.connection import TaskConnection
    from aegis_cluster.background.task_queue.signature import TaskSignature
    from aegis_cluster.basics.quantities import Timeout
    from aegis_cluster.client.tasks.status import TaskStatus
    from aegis_cluster.client.tasks.task import Task
    from aegis_cluster.client.tasks.timeline import TaskStep


class _Handle:
    def __init__(self, connection: TaskConnection, task: Task, signature: TaskSignature) -> None:
        self.id = task.id
        """See `Task.id`."""
        self.is_new = task.is_new
        """See `Task.is_new`."""
        self._connection = connection
        self._task = task
        self._signature = signature

    if not TYPE_CHECKING:  # otherwise type checkers would accept every name
        __getattr__ = guesses(get="result()", ready="status().is_final", revoke="cancel()")

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id}>"


class TaskHandle[R_co](_Handle):
    """A `Task` with a typed result, made by `function.enqueue`. Any event loop may use it."""

    async def result(self, timeout: Timeout = None) -> R_co:
        """See `Task.result`. Also raises `CorruptRecord` for a result of another type."""
        stored = await self._connection.call(partial(self._task.result, timeout))
        return cast("R_co", self._signature.decode_result(stored))

    async def wait(self, timeout: Timeout = None) -> TaskStatus:
        """See `Task.wait`."""
        return await self._connection.call(partial(self._task.wait, timeout))

    async def status(self, *, timeout: Timeout = None) -> TaskStatus:
        """See `Task.status`."""
        return await self._connection.call(partial(self._task.status, timeout=timeout))

    async def cancel(self, *, force: bool = False, timeout: Timeout = None) -> bool:
        """See `Task.cancel`."""
        return await self._connection.call(partial(self._task.cancel, force=force, timeout=timeout))

    async def retry(self, *, timeout: Timeout = None) -> bool:
        """See `Task.retry`."""
        return await self._connection.call(partial(self._task.retry, timeout=timeout))

    async def dismiss(self, *, timeout: Timeout = None) -> bool:
        """See `Task.dismiss`."""
        return await self._connection.call(partial(self._task.dismiss, timeout=timeout))

    @copies_args(value=frozen_payload)
    async def signal(
        self, name: str, value: object = None, *, id: str | None = None, timeout: Timeout = None
    ) -> bool:
        """See `Task.signal`."""
        send = partial(self._task.signal, name, value, id=id, timeout=timeout)
        return await self._connection.call(send)

    async def steps(self, *, timeout: Timeout = None) -> list[TaskStep]:
        """See `Task.steps`."""
        return await self._connection.call(partial(self._task.steps, timeout=timeout))


class BlockingTaskHandle[R_co](_Handle):
    """A `TaskHandle` for code that blocks, made by `function.enqueue_blocking`."""

    def result(self, timeout: Timeout = None) -> R_co:
        """See `TaskHandle.result`."""
        stored = self._connection.call_blocking(partial(self._task.result, timeout))
        return cast("R_co", self._signature.decode_result(stored))

    def wait(self, timeout: Timeout = None) -> TaskStatus:
        """See `Task.wait`."""
        return self._connection.call_blocking(partial(self._task.wait, timeout))

    def status(self, *, timeout: Timeout = None) -> TaskStatus:
        """See `Task.status`."""
        return self._connection.call_blocking(partial(self._task.status, timeout=timeout))

    def cancel(self, *, force: bool = False, timeout: Timeout = None) -> bool:
        """See `Task.cancel`."""
        cancel = partial(self._task.cancel, force=force, timeout=timeout)
        return self._connection.call_blocking(cancel)

    def retry(self, *, timeout: Timeout = None) -> bool:
        """See `Task.retry`."""
        return self._connection.call_blocking(partial(self._task.retry, timeout=timeout))

    def dismiss(self, *, timeout: Timeout = None) -> bool:
        """See `Task.dismiss`."""
        return self._connection.call_blocking(partial(self._task.dismiss, timeout=timeout))

    def signal(
        self, name: str, value: object = None, *, id: str | None = None, timeout: Timeout = None
    ) -> bool:
        """See `Task.signal`."""
        send = partial(self._task.signal, name, value, id=id, timeout=timeout)
        return self._connection.call_blocking(send)

    def steps(self, *, timeout: Timeout = None) -> list[TaskStep]:
        """See `Task.steps`."""
        return self._connection.call_blocking(partial(self._task.steps, timeout=timeout))
