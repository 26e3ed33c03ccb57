"""A decorated function, whose calls can be enqueued.

The sender is the engine or transaction that enqueues a call.
"""

from __future__ import annotations

import functools
import inspect
import uuid
from functools import partial
from typing import TYPE_CHECKING, Any, ParamSpec, Protocol, Self, TypeVar, Unpack

from aegis_cluster.background.task_queue.connection import TaskConnection
from aegis_cluster.background.task_queue.handle import BlockingTaskHandle, TaskHandle
from aegis_cluster.basics.guesses import guesses
from aegis_cluster.basics.options import check_names
from aegis_cluster.client.fixed_arguments import require_await
from aegis_cluster.client.tasks.options import EnqueueOptions
from aegis_cluster.client.tasks.outbox_task import OutboxTask, handle_of
from aegis_cluster.client.tasks.planned import PlannedTask
from aegis_cluster.errors import Misuse
from aegis_cluster.host import python_internals
from aegis_cluster.wire.task_header import FUNCTION_HEADER as FUNCTION_HEADER
from aegis_cluster.wire.task_header import RUN_HEADER

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from aegis_cluster.background.task_queue.signature import EncodedCall, TaskSignature
    from aegis_cluster.client.session import Session
    from aegis_cluster.client.tasks.task import Task

P = ParamSpec("P")
Returned = TypeVar("Returned")
Result = TypeVar("Result")


class FunctionQueue(Protocol):
    """The part of a `TaskQueue` that a decorated function uses."""

    topic: str

    def _sending_engine(self) -> Any: ...

    async def _provide(self, session: Session) -> None:
        """Create the topic and its queue at their first use."""


class TaskFunction[**P, Returned, Result]:
    """A function that `TaskQueue.task` has decorated. Calling it runs the function here and now.

    `Returned` is what such a call returns, and `Result` what that gives once it is awaited.
    """

    __wrapped__: Callable[P, Returned]

    def __init__(
        self,
        queue: FunctionQueue,
        signature: TaskSignature,
        options: dict[str, Any],
        sender: object = None,
        *,
        is_workflow: bool = False,
    ) -> None:
        functools.update_wrapper(self, signature.function, updated=())
        self.name = signature.name
        """Names the function in its messages."""
        self.signature = signature
        """Converts its arguments and results. It is for this package."""
        self.is_workflow = is_workflow
        """Whether `TaskQueue.workflow` has declared it."""
        self._queue = queue
        self._options = options
        self._sender = sender

    if not TYPE_CHECKING:  # otherwise type checkers would accept every name
        __getattr__ = guesses(
            delay="enqueue(…), or enqueue_blocking(…) outside async code",
            apply_async="using(delay=…).enqueue(…)",
            send="enqueue(…)",
        )

    def __repr__(self) -> str:
        return f"<TaskFunction {self.name} of {self._queue.topic}>"

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> Returned:
        return self.__wrapped__(*args, **kwargs)

    def using(
        self,
        *,
        engine: object = None,
        transaction: object = None,
        **options: Unpack[EnqueueOptions],
    ) -> Self:
        """Return the function with other options: `build.using(delay="1h").enqueue(month=5)`.

        engine: the engine that enqueues, in place of the queue's.
        transaction: enqueue within this `Transaction`, or with the result of this `Step`.
        options: those of `engine.enqueue`.

        Raises `ConfigError`, `Misuse`.
        """
        check_names(options, [*EnqueueOptions.__annotations__])
        PlannedTask.of(self._queue.topic, None, **options)  # refuses wrong values here already
        if engine is not None and transaction is not None:
            raise Misuse("A transaction has its engine; give engine= or transaction=, not both.")
        sender = transaction if engine is None else engine
        if sender is not None and not hasattr(sender, "enqueue"):
            raise Misuse(
                f"{sender!r:.60} is not an engine or transaction of Aegis Cluster. For a database's"
                " transaction, insert outbox_task(…).row into its outbox."
            )
        sender = self._sender if sender is None else sender
        all_options = self._options | options
        return type(self)(
            self._queue, self.signature, all_options, sender, is_workflow=self.is_workflow
        )

    def enqueue(
        self, /, *args: P.args, **kwargs: P.kwargs
    ) -> Coroutine[Any, Any, TaskHandle[Result]]:
        """Store a call of the function durably. Await this for its handle. The topic is created at
        its first use.

        Raises `TypeError` as the function would, `UnsupportedPayload` for an argument of another
        type, and the errors of `engine.enqueue`.
        """
        call = self.signature.encode_arguments(args, kwargs)  # before the caller changes them
        if python_internals.running_loop() is None:
            require_await("enqueue", python_internals.calling_frame(), "enqueue_blocking()")

        async def send() -> TaskHandle[Result]:
            connection = await TaskConnection.open(self._chosen_sender())
            task = await connection.call(partial(self._send, connection.sender, call))
            return TaskHandle(connection, task, self.signature)

        return send()

    def enqueue_blocking(self, /, *args: P.args, **kwargs: P.kwargs) -> BlockingTaskHandle[Result]:
        """Like `enqueue`, for code that blocks."""
        call = self.signature.encode_arguments(args, kwargs)
        connection = TaskConnection.of(self._chosen_sender())
        task = connection.call_blocking(partial(self._send, connection.sender, call))
        return BlockingTaskHandle(connection, task, self.signature)

    def outbox_task(self, /, *args: P.args, **kwargs: P.kwargs) -> OutboxTask:
        """Return a call as a row for the outbox table of a database; see `OutboxTask`."""
        call = self.signature.encode_arguments(args, kwargs)
        return OutboxTask(self._queue.topic, call.payload, **self._message_options(call))

    async def handle(self, task: str | OutboxTask) -> TaskHandle[Result]:
        """Return the handle for the ID of a call that any process has enqueued, or for a row of an
        outbox."""
        connection = await TaskConnection.open(self._chosen_sender())
        return TaskHandle(connection, handle_of(connection.sender.session, task), self.signature)

    def handle_blocking(self, task: str | OutboxTask) -> BlockingTaskHandle[Result]:
        """Like `handle`, for code that blocks."""
        connection = TaskConnection.of(self._chosen_sender())
        return BlockingTaskHandle(
            connection, handle_of(connection.sender.session, task), self.signature
        )

    def _chosen_sender(self) -> Any:
        return self._queue._sending_engine() if self._sender is None else self._sender  # noqa: SLF001

    @property
    def topic(self) -> str:
        """The topic of its queue."""
        return self._queue.topic

    @property
    def key(self) -> str | bytes | None:
        """The key of its calls. It is for this package."""
        return self._options.get("key")

    def _message_for(self, arguments: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
        """Return the payload and the options of a call."""
        call = self.signature.encode_arguments((), arguments)
        return call.payload, self._message_options(call)

    async def _plan_child(self, session: Session, call: EncodedCall, name: str) -> PlannedTask:
        """Return a call as the child of a workflow."""
        options = self._message_options(call)
        if options.get("unique") is not None:
            raise Misuse(
                f"A child cannot have a unique name, because another task might stand for it. Give"
                f" {self.name} an id= instead, or enqueue it within a step."
            )
        await self._queue._provide(session)  # noqa: SLF001
        options["id"] = options.get("id") or name
        options["headers"][RUN_HEADER] = name
        return PlannedTask.of(self._queue.topic, call.payload, **options)

    def _message_options(self, call: EncodedCall) -> dict[str, Any]:
        """Return the options of `engine.enqueue` for a call."""
        headers = {**(self._options.get("headers") or {}), **call.headers}
        return self._options | {"headers": headers}

    async def _send(self, sender: Any, call: EncodedCall) -> Task:
        topic = self._queue.topic
        await self._queue._provide(sender.session)  # noqa: SLF001
        options = self._message_options(call)
        if self.is_workflow:
            options["headers"][RUN_HEADER] = uuid.uuid4().hex
        task: Task = await sender.enqueue(topic, call.payload, **options)
        return task


class AsyncTaskFunction(TaskFunction[P, Returned, Result]):
    """The task of an async function. Frameworks look at `__call__` before they await a call."""

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> Returned:
        return self.__wrapped__(*args, **kwargs)


# As a decorator, this would hide the signatures from type checkers.
inspect.markcoroutinefunction(AsyncTaskFunction.__call__)
inspect.markcoroutinefunction(TaskFunction.enqueue)
