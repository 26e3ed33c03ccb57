"""The step that runs, which collects the messages and tasks that commit with its result."""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, Unpack

from aegis_cluster.client.message import to_row
from aegis_cluster.client.outputs import record_output_topic
from aegis_cluster.client.publish.columns import check_message, row_bytes
from aegis_cluster.client.publish.delayed import TIMESTAMP_AT_DELIVERY, DeliveryTime
from aegis_cluster.client.publish.partitioners import with_partitioner
from aegis_cluster.client.tasks.calls import task_client_for_writing
from aegis_cluster.client.tasks.enqueueing import named_task
from aegis_cluster.client.tasks.planned import ExpectedTask, PlannedTask
from aegis_cluster.client.workflows.keys import stable_key
from aegis_cluster.errors import Misuse
from aegis_cluster.security.acl.model import Operation
from aegis_cluster.wire.batch import check_row
from aegis_cluster.wire.messages.delayed import SCHEDULE, Schedule
from aegis_cluster.wire.messages.workflows import Enqueue, Mail, Publish
from aegis_cluster.wire.task_header import RUN_HEADER

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine, Mapping
    from datetime import datetime

    from aegis_cluster.basics.quantities import Seconds
    from aegis_cluster.client.session import Session
    from aegis_cluster.client.tasks.options import EnqueueOptions
    from aegis_cluster.client.tasks.task import Task
    from aegis_cluster.wire.types import Key

CURRENT_STEP: Final[ContextVar[Step | None]] = ContextVar("step", default=None)


class Step:
    """A step of a workflow while its function runs, from `TaskQueue.current_step`.

    What it publishes or enqueues is stored together with its result, and is dropped if it fails. In
    a plain function, its calls block. For a decorated function, use
    `function.using(transaction=step).enqueue(…)`.
    """

    def __init__(
        self,
        session: Session,
        name: str,
        idempotency_key: str,
        run: Callable[[Coroutine[Any, Any, Any]], Any],
    ) -> None:
        self.name = name
        self.idempotency_key = idempotency_key
        """Is the same whenever this step of this task runs, and differs for all others. Give it to
        a service that must not act twice."""
        self.session = session
        """The session of its worker. It is for this package."""
        self.mail: list[Mail] = []
        """The messages and tasks that it has sent. It is for this package."""
        self.is_over = False
        """Whether its function has ended. It is for this package."""
        self._run = run
        self._enqueued = 0

    def __repr__(self) -> str:
        return f"<Step {self.name}>"

    def publish(
        self,
        topic: str,
        message: Any,
        *,
        key: Key = None,
        headers: Mapping[str, str | bytes] | None = None,
        delay: Seconds | None = None,
        at: datetime | None = None,
    ) -> Awaitable[None]:
        """Publish a message once, when the step's result is stored. Takes the arguments of
        `engine.publish`. Raises `TopicNotFound`, `MessageTooLarge`, `UnsupportedPayload`."""
        when = DeliveryTime(0) if delay is None and at is None else DeliveryTime.of(delay, at)
        row = to_row(message, TIMESTAMP_AT_DELIVERY, key, headers)

        async def add() -> None:
            timestamp_ms, encoded_key, value, encoded = row
            dated_ms = None if timestamp_ms == TIMESTAMP_AT_DELIVERY else timestamp_ms
            deadline = self.session.deadline(None)
            info = await self.session.cluster.topic(topic, deadline, Operation.WRITE)
            record_output_topic(topic)
            check_row(0, dated_ms or 0, encoded)
            check_message(info, row_bytes(row), has_key=encoded_key is not None)
            if encoded_key is not None:
                info = await with_partitioner(self.session.cluster, info, deadline)
            times = (when.delay_ms, when.at_ms, dated_ms)
            schedule = Schedule(
                info.identity,
                *times,
                encoded_key,
                value,
                list(encoded),
                partitioner=info.settings.placed_by,
            )
            self._add(Mail(info.name, info.identity, Publish(SCHEDULE.encode(schedule))))

        published: Awaitable[None] = self._run(add())
        return published

    def enqueue(
        self, topic: str, message: Any = None, **options: Unpack[EnqueueOptions]
    ) -> Awaitable[Task]:
        """Enqueue a task once, when the step's result is stored. Takes the arguments of
        `engine.enqueue`, and raises its errors. The step may return the `id` of the handle."""
        # The steps of that task keep their keys if this step runs again, as after a restore.
        self._enqueued += 1
        run = stable_key(self.idempotency_key, self._enqueued)
        options["headers"] = {**(options.get("headers") or {}), RUN_HEADER: run}
        options["id"] = options.get("id") or run
        planned = PlannedTask.of(topic, message, **options)

        async def add() -> Task:
            self._add(await mail_for(self.session, planned))
            return ExpectedTask(self.session, planned.id, self._is_dropped)

        enqueued: Awaitable[Task] = self._run(add())
        return enqueued

    def _add(self, mail: Mail) -> None:
        if self.is_over:
            raise Misuse(f"The step {self.name!r} has ended, so it can send nothing more.")
        self.mail.append(mail)

    def _is_dropped(self) -> bool:
        if not self.is_over:
            raise Misuse("A task exists only once its step has ended. Use its handle afterwards.")
        return not self.mail


async def mail_for(session: Session, task: PlannedTask) -> Mail:
    """Return the note that enqueues a task. Raises the errors of `engine.enqueue`."""
    record_output_topic(task.topic)
    deadline = session.deadline(None)
    calls = await task_client_for_writing(session, task.topic, deadline)
    note = Enqueue(*await named_task(session, task.topic, *task.prepare(session), deadline))
    return Mail(task.topic, calls.log, note)
