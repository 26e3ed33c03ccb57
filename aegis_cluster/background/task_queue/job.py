"""The message of a running task with its durable calls, for async and for blocking functions."""

from __future__ import annotations

from functools import partial, wraps
from typing import TYPE_CHECKING, Any, NoReturn, Protocol, Self, TypeVar, cast, overload

from aegis_cluster.basics.options import parse_options
from aegis_cluster.client.message import from_ms
from aegis_cluster.client.subscriptions.persistent import LeasedMessage
from aegis_cluster.client.tasks.options import TaskConfig
from aegis_cluster.client.tasks.signals import checked_name
from aegis_cluster.client.workflows.outputs import CURRENT_STEP
from aegis_cluster.errors import Misuse

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
    from datetime import datetime

    from aegis_cluster.background.task_queue.function import TaskFunction
    from aegis_cluster.background.task_queue.handle import BlockingTaskHandle, TaskHandle
    from aegis_cluster.background.task_queue.steps import Retries
    from aegis_cluster.background.task_queue.workflow import Workflow
    from aegis_cluster.basics.quantities import Seconds
    from aegis_cluster.client.workflows.calls import Call

    Renamed = str | Sequence[str] | None

R = TypeVar("R")


class Running(Protocol):
    """The part of a `RunningTask` that its job uses."""

    message: Any
    workflow: Workflow | None

    def refuse_durable_call(self) -> NoReturn: ...


def _forwarded(name: str) -> Any:
    """Return a method of the worker's own message, which blocks if that is for a plain function."""

    @wraps(getattr(LeasedMessage, name))
    def method(self: _DurableCalls, /, *args: Any, **options: Any) -> Any:
        message, workflow = self._running.message, self._running.workflow
        if workflow is None or not workflow.body.is_running:
            return getattr(message, name)(*args, **options)
        workflow.setting.request(partial(getattr(LeasedMessage, name), message, *args, **options))
        return None if workflow.blocks else _done()

    return method


async def _done() -> None:
    """A workflow does not wait for the cluster, whose answer would come at no fixed point."""


class _DurableCalls(LeasedMessage[Any]):
    """The implementation that `TaskJob` and `BlockingTaskJob` give their types."""

    __slots__ = ("_retries", "_running")

    if not TYPE_CHECKING:
        ack = _forwarded("ack")
        nack = _forwarded("nack")
        postpone = _forwarded("postpone")
        park = _forwarded("park")
        extend = _forwarded("extend")
        progress = _forwarded("progress")

    def __init__(self, running: Running, retries: Retries | None = None) -> None:
        message = running.message
        super().__init__(message, message.lock, message.subscription)
        self._running = running
        self._retries = retries

    @property
    def is_suspending(self) -> bool:
        """Whether the workflow is only suspended, to continue later. Only libraries can see that,
        since no code of the application runs then."""
        workflow = self._running.workflow
        return workflow is not None and workflow.body.is_halted

    def using(
        self, *, max_deliveries: int | None = None, retry_delay: Seconds | None = None
    ) -> Self:
        """Return the job with other retries for steps: `job.using(max_deliveries=3).step(…)`.

        max_deliveries: the number of tries of each step.
        retry_delay: the pause after the first failed try, which then doubles.
        """
        options = {"max_deliveries": max_deliveries, "retry_delay": retry_delay}
        header = self._checked(lambda _: parse_options(TaskConfig, None, options).header(0))
        usual = self._retries or self._workflow().setting.retries
        retries = usual.replaced(header.max_deliveries, header.terms.retry_delay_ms)
        return type(self)(self._running, retries)

    def now(self) -> datetime:
        """Return the time of the workflow's latest event, which is the same in every replay."""
        replay = self._workflow().replay
        replay.has_read_clock = True
        return from_ms(replay.now_ms)

    def changed(self, name: str) -> bool:
        """Mark an edit that adds, removes or reorders durable calls: `if job.changed("fee"):`.

        Returns False where a run has continued under the older code, and True from there on.
        """
        return self._checked(lambda workflow: workflow.replay.changed(checked_name(name)))

    def continue_with(self, /, *args: Any, **kwargs: Any) -> NoReturn:
        """Begin the workflow again with these arguments and an empty history. The task keeps its ID
        and its unreceived signals. This call does not return, and no `finally` block runs."""
        self._checked(lambda workflow: workflow.continue_with(args, kwargs))
        raise AssertionError

    def _workflow(self) -> Workflow:
        workflow = self._running.workflow or self._running.refuse_durable_call()
        if workflow.body.is_running:
            return workflow
        if (step := CURRENT_STEP.get()) is not None and not step.is_over:
            raise Misuse(
                f"The step {step.name!r} makes a durable call, which would be skipped with it. Make"
                " the call in the workflow itself, or spawn a child."
            )
        raise Misuse(
            "Only the code of a running workflow can make durable calls, and no other thread. For"
            " concurrent calls, make the workflow async and use asyncio.gather."
        )

    def _checked(self, use: Callable[[Workflow], R]) -> R:
        """A wrong call halts the run, or the workflow might take it for a failure of its work."""
        workflow = self._workflow()
        if workflow.body.is_halted:
            raise GeneratorExit
        try:
            return use(workflow)
        except Exception as error:  # noqa: BLE001 - the attempt raises it
            workflow.body.stop(error)

    def _call(self, describe: Callable[[Workflow], Call]) -> Any:
        call = self._checked(describe)
        workflow = self._workflow()
        workflow.replay.number(call)
        return workflow.body.wait(call)

    def _step(self, name: str, function: Any, args: Any, renamed_from: Renamed, kwargs: Any) -> Any:
        given = name, function, (args, kwargs), renamed_from, self._retries
        return self._call(lambda workflow: workflow.step(*given))

    def _sleep(self, name: str, duration: Seconds | datetime, renamed_from: Renamed) -> Any:
        return self._call(lambda workflow: workflow.sleep(name, duration, renamed_from))

    def _wait_for(self, name: str, timeout: Seconds | datetime | None, kind: Any) -> Any:
        return self._call(lambda workflow: workflow.wait_for(name, timeout, kind))

    def _spawn(
        self, name: str, function: Any, args: Any, renamed_from: Renamed, kwargs: Any
    ) -> Any:
        given = name, function, (args, kwargs), renamed_from
        return self._call(lambda workflow: workflow.spawn(*given))

    def _join(self, children: Iterable[Any]) -> Any:
        return self._call(lambda workflow: workflow.join(children))


class TaskJob(_DurableCalls):
    """The `LeasedMessage` of a running task, from `TaskQueue.current_job`, with the durable
    calls of a workflow. Each attempt starts from the top, and sees the stored events in order.

    In a plain function all calls block; `BlockingTaskJob` has their types.
    """

    __slots__ = ()

    @overload
    def step(
        self,
        name: str,
        function: Callable[..., Awaitable[R]],
        /,
        *args: Any,
        renamed_from: Renamed = None,
        **kwargs: Any,
    ) -> Coroutine[Any, Any, R]: ...
    @overload
    def step(
        self,
        name: str,
        function: Callable[..., R],
        /,
        *args: Any,
        renamed_from: Renamed = None,
        **kwargs: Any,
    ) -> Coroutine[Any, Any, R]: ...
    def step(
        self, name: str, function: Any, /, *args: Any, renamed_from: Renamed = None, **kwargs: Any
    ) -> Any:
        """Call a function unless this step has a result, and store and return that, with the type
        that the function declares. A plain function runs in a thread.

        renamed_from: its earlier names, the oldest last.

        Raises the error of its last attempt, or a `PermanentError`.
        """
        return self._step(name, function, args, renamed_from, kwargs)

    def sleep(
        self, name: str, duration: Seconds | datetime, *, renamed_from: Renamed = None
    ) -> Coroutine[Any, Any, None]:
        """Wait without a worker, for a duration from the first call on, or until a time."""
        return cast("Coroutine[Any, Any, None]", self._sleep(name, duration, renamed_from))

    @overload
    def wait_for(
        self, name: str, timeout: Seconds | datetime | None = None, *, type: type[R]
    ) -> Coroutine[Any, Any, R]: ...
    @overload
    def wait_for(
        self, name: str, timeout: Seconds | datetime | None = None, *, type: Any = Any
    ) -> Coroutine[Any, Any, Any]: ...
    def wait_for(
        self, name: str, timeout: Seconds | datetime | None = None, *, type: Any = Any
    ) -> Any:
        """Wait without a worker for the next signal with this name, and return its value. Each
        signal is received once, in the order in which they were sent.

        type: that of the value. A signal with another value is passed over.

        Raises `SignalTimeout`, which is a `TimeoutError`.
        """
        return self._wait_for(name, timeout, type)

    def spawn(
        self,
        name: str,
        function: TaskFunction[..., Any, R],
        /,
        *args: Any,
        renamed_from: Renamed = None,
        **kwargs: Any,
    ) -> Coroutine[Any, Any, TaskHandle[R]]:
        """Enqueue a call of a task of any queue as a child, once, and return its handle. Give it
        options by `function.using(…)`. The child is cancelled with this task."""
        spawning = self._spawn(name, function, args, renamed_from, kwargs)
        return cast("Coroutine[Any, Any, TaskHandle[R]]", spawning)

    def join(self, children: Iterable[TaskHandle[R]]) -> Coroutine[Any, Any, list[R]]:
        """Wait without a worker until these children have succeeded, and return their results.

        Raises `TaskFailed`, `TaskCancelled` or `TaskExpired` as soon as one has ended otherwise.
        """
        return cast("Coroutine[Any, Any, list[R]]", self._join(children))


class BlockingTaskJob(_DurableCalls):
    """A `TaskJob` for a plain function, from `TaskQueue.current_blocking_job`."""

    __slots__ = ()

    @overload
    def step(
        self,
        name: str,
        function: Callable[..., Awaitable[R]],
        /,
        *args: Any,
        renamed_from: Renamed = None,
        **kwargs: Any,
    ) -> R: ...
    @overload
    def step(
        self,
        name: str,
        function: Callable[..., R],
        /,
        *args: Any,
        renamed_from: Renamed = None,
        **kwargs: Any,
    ) -> R: ...
    def step(
        self, name: str, function: Any, /, *args: Any, renamed_from: Renamed = None, **kwargs: Any
    ) -> Any:
        """See `TaskJob.step`. A plain function runs in the caller's thread."""
        return self._step(name, function, args, renamed_from, kwargs)

    def sleep(
        self, name: str, duration: Seconds | datetime, *, renamed_from: Renamed = None
    ) -> None:
        """See `TaskJob.sleep`."""
        self._sleep(name, duration, renamed_from)

    @overload
    def wait_for(
        self, name: str, timeout: Seconds | datetime | None = None, *, type: type[R]
    ) -> R: ...
    @overload
    def wait_for(
        self, name: str, timeout: Seconds | datetime | None = None, *, type: Any = Any
    ) -> Any: ...
    def wait_for(
        self, name: str, timeout: Seconds | datetime | None = None, *, type: Any = Any
    ) -> Any:
        """See `TaskJob.wait_for`."""
        return self._wait_for(name, timeout, type)

    def spawn(
        self,
        name: str,
        function: TaskFunction[..., Any, R],
        /,
        *args: Any,
        renamed_from: Renamed = None,
        **kwargs: Any,
    ) -> BlockingTaskHandle[R]:
        """See `TaskJob.spawn`."""
        child = self._spawn(name, function, args, renamed_from, kwargs)
        return cast("BlockingTaskHandle[R]", child)

    def join(self, children: Iterable[BlockingTaskHandle[R]]) -> list[R]:
        """See `TaskJob.join`."""
        return cast("list[R]", self._join(children))
