"""Tasks that a program enqueues in its database's transaction, as rows of an outbox table."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, Unpack

from aegis_cluster.client.tasks.planned import ExpectedTask, PlannedTask
from aegis_cluster.client.tasks.task import Task

if TYPE_CHECKING:
    from aegis_cluster.client.session import Session
    from aegis_cluster.client.tasks.options import EnqueueOptions

ROW_TYPE: Final = "aegis.task"


class OutboxTask:
    """A task for an outbox table, with the arguments of `engine.enqueue`. The outbox's router
    enqueues it once the row is committed. Making one needs no connection to the cluster.

        task = OutboxTask("reports", {"month": 5}, priority="high")
        db.execute("INSERT INTO outbox VALUES (NULL, ?, ?, ?, ?)", task.row)
        print(await engine.task(task).result())

    Raises `ConfigError`, `Misuse`, `UnsupportedPayload`, `InvalidTopic`, `MessageTooLarge`.
    """

    def __init__(self, topic: str, message: Any = None, **options: Unpack[EnqueueOptions]) -> None:
        self._task = PlannedTask.of(topic, message, **options)

    def __repr__(self) -> str:
        return f"<OutboxTask {self.id}>"

    @property
    def id(self) -> str:
        """The ID of the task, which the cluster knows once the router has enqueued it."""
        return self._task.id

    @property
    def payload(self) -> str:
        """The JSON for the column `payload`, which is all that the router needs."""
        return self._task.to_json()

    @property
    def row(self) -> tuple[str, str, str, str]:
        """The values for the columns `aggregatetype`, `aggregateid`, `type` and `payload`."""
        return self._task.topic, self._task.name, ROW_TYPE, self.payload


def handle_of(session: Session, task: str | OutboxTask) -> Task:
    if isinstance(task, OutboxTask):
        return ExpectedTask(session, task.id)
    return Task(session, task)
