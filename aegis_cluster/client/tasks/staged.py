"""The tasks of one transaction.

Each is a record in `__later+`, the internal topic of delayed messages (schedules). The cluster
forwards it to the topic's coordinator after the commit, also if this process dies. The transaction
forwards them too, so that their handles know them as soon as its block has ended. The coordinator
deduplicates them by their names.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.client.outputs import record_output_topic
from aegis_cluster.client.publish import delayed
from aegis_cluster.client.session import caller
from aegis_cluster.client.tasks.calls import task_client_for_writing
from aegis_cluster.client.tasks.enqueueing import named_task
from aegis_cluster.client.tasks.planned import ExpectedTask
from aegis_cluster.errors import AegisError, Misuse
from aegis_cluster.limits import TASKS_AT_ONCE_MAX
from aegis_cluster.wire.messages.delayed import SCHEDULE

if TYPE_CHECKING:
    from collections.abc import Callable

    from aegis_cluster.client.publish.accumulator import Accumulator
    from aegis_cluster.client.session import Session
    from aegis_cluster.client.tasks.calls import TaskClient
    from aegis_cluster.client.tasks.planned import PlannedTask
    from aegis_cluster.client.tasks.task import Task
    from aegis_cluster.wire.messages.tasks import NamedTask

FORWARD_S: Final = 5.0
"""How long a commit waits for the coordinators. After that, the cluster goes on alone."""


class StagedTasks:
    """Stages tasks, and learns the outcome of their transaction."""

    def __init__(self, session: Session, is_open: Callable[[], bool]) -> None:
        self._is_open = is_open
        self._session = session
        self._staged: list[tuple[TaskClient, NamedTask, bytes]] = []
        self._is_aborted = False

    async def add(self, accumulator: Accumulator, task: PlannedTask, deadline: float) -> Task:
        """Add a task to the transaction's batches. Raises the errors of `engine.enqueue`."""
        session = self._session
        record_output_topic(task.topic)
        row, header, naming = task.prepare(session)
        await delayed.checked_topic(accumulator, session.cluster, task.topic, row, deadline)
        calls = await task_client_for_writing(session, task.topic, deadline)
        named, schedule = await named_task(session, task.topic, row, header, naming, deadline)
        staged = msgspec.structs.replace(
            SCHEDULE.decode(schedule), staged_task=msgspec.msgpack.encode(named)
        )
        await delayed.add_schedule(session.cluster, accumulator, task.topic, staged, deadline)
        self._staged.append((calls, named, schedule))
        return ExpectedTask(session, task.id, partial(self._is_aborted_for, caller()))

    def _is_aborted_for(self, enqueuer: object) -> bool:
        if self._is_open() and caller() is enqueuer:
            raise Misuse(
                "A task exists only once its transaction has committed. Use its handle after the"
                " transaction's block."
            )
        return self._is_aborted

    def aborted(self) -> None:
        self._is_aborted = True
        self._staged.clear()

    async def committed(self) -> None:
        deadline = self._session.cluster.now() + FORWARD_S
        staged = self._staged
        self._staged = []

        async def forward(task: tuple[TaskClient, NamedTask, bytes]) -> None:
            calls, named, schedule = task
            await calls.enqueue(named, schedule, deadline)

        with suppress(AegisError):
            await map_concurrently(forward, staged, TASKS_AT_ONCE_MAX)
