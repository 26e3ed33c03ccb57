"""One call of a decorated function by a worker, from its start until it has a result."""

from __future__ import annotations

from contextvars import ContextVar
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, NoReturn

from aegis_cluster.client.subscriptions.job import CURRENT_JOB
from aegis_cluster.errors import Misuse, UnsupportedPayload, WorkflowChanged

if TYPE_CHECKING:
    from aegis_cluster.background.task_queue.function import TaskFunction
    from aegis_cluster.background.task_queue.job import BlockingTaskJob, TaskJob
    from aegis_cluster.background.task_queue.workflow import Workflow
    from aegis_cluster.engine import StreamingEngine

CURRENT_TASK: Final[ContextVar[RunningTask | None]] = ContextVar("task", default=None)


def not_a_workflow(name: str) -> str:
    return (
        f"The task {name} makes durable calls. Declare it with @tasks.workflow in place of"
        " @tasks.task."
    )


class RunningTask:
    """A task that never asks for its job loads nothing of what workflows need."""

    def __init__(
        self, engine: StreamingEngine, message: Any, function: TaskFunction[..., Any, Any]
    ) -> None:
        self.engine = engine
        self.message = message
        self.workflow: Workflow | None = None
        self.refusal: Misuse | None = None
        """The error of a durable call, if the function is no workflow."""
        self._function = function

    @cached_property
    def job(self) -> TaskJob:
        from aegis_cluster.background.task_queue.job import TaskJob

        return TaskJob(self)

    @cached_property
    def blocking_job(self) -> BlockingTaskJob:
        from aegis_cluster.background.task_queue.job import BlockingTaskJob

        return BlockingTaskJob(self)

    def refuse_durable_call(self) -> NoReturn:
        self.refusal = Misuse(not_a_workflow(self._function.name))
        raise self.refusal

    def end(self, result: object) -> object:
        """Return the encoded result, or a coroutine that the worker has to await for it."""
        if self.refusal is not None:
            return self._refuse(self.refusal)
        try:
            return self._function.signature.encode_result(result)
        except UnsupportedPayload as refusal:  # its work is done, and must not be repeated
            return self._give_up(refusal)

    async def _refuse(self, error: Misuse) -> None:
        """Hold a run that has begun under other code, and fail a new one."""
        from aegis_cluster.client.workflows.endings import hold
        from aegis_cluster.client.workflows.journal import Journal

        job, session = CURRENT_JOB.get(), self.engine.session
        if job is not None and job.message.task is not None:
            journal = await Journal.open(session, job.message, begins=False)
            if journal.history.has_begun:
                return await hold(session, job, journal.news, WorkflowChanged(str(error)))
        await self._give_up(error)

    async def _give_up(self, error: Exception) -> NoReturn:
        await self.message.nack(retry=False, reason=error)
        raise error
