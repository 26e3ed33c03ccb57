"""One call of a decorated function by a worker, from its start until it has a result."""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING, Any

from aegis_cluster.client.subscriptions.job import CURRENT_JOB
from aegis_cluster.errors import UnsupportedPayload

if TYPE_CHECKING:
    import asyncio

    from aegis_cluster.background.task_queue.job import BlockingTaskJob, TaskJob
    from aegis_cluster.background.task_queue.signature import TaskSignature
    from aegis_cluster.background.task_queue.workflow import Workflow
    from aegis_cluster.client.workflows.attempt import Attempt
    from aegis_cluster.engine import StreamingEngine


class RunningTask:
    """A task that never asks for its job loads nothing of what workflows need."""

    def __init__(self, engine: StreamingEngine, message: Any, signature: TaskSignature) -> None:
        self.engine = engine
        self.main: asyncio.Task[Any] | None = None
        """The task of an async function."""
        self._message = message
        self._signature = signature
        self._worker_job = CURRENT_JOB.get()
        self._workflow: Workflow | None = None

    @cached_property
    def job(self) -> TaskJob:
        from aegis_cluster.background.task_queue.job import TaskJob

        return TaskJob(self._message, self._shared_workflow())

    @cached_property
    def blocking_job(self) -> BlockingTaskJob:
        from aegis_cluster.background.task_queue.job import BlockingTaskJob

        return BlockingTaskJob(self._message, self._shared_workflow())

    def _shared_workflow(self) -> Workflow:
        from aegis_cluster.background.task_queue.workflow import Workflow

        if self._workflow is None:
            assert self._worker_job is not None
            self._workflow = Workflow(self.engine, self._worker_job, self.main)
        return self._workflow

    @property
    def has_durable_calls(self) -> bool:
        return self._workflow is not None and self._workflow.attempt is not None

    def end(self, result: object, error: BaseException | None) -> object:
        """Return the encoded result, or a coroutine that the worker has to await for it."""
        if self._workflow is not None and (attempt := self._workflow.attempt) is not None:
            return self._end_workflow(attempt, result, error)
        try:
            return self._signature.encode_result(result)
        except UnsupportedPayload as refusal:
            return self._give_up(refusal)

    async def _end_workflow(
        self, attempt: Attempt, result: object, error: BaseException | None
    ) -> object:
        if not await attempt.end(error):
            return None
        try:
            return self._signature.encode_result(result)
        except UnsupportedPayload as refusal:
            return await self._give_up(refusal)

    async def _give_up(self, error: UnsupportedPayload) -> object:
        """Fail a task whose result cannot be stored. Its work is done, and must not be repeated."""
        await self._message.nack(retry=False, reason=error)
        raise error
