"""The message of a running task with its durable calls, for async and for blocking functions."""

from __future__ import annotations

from functools import partial, wraps
from typing import TYPE_CHECKING, Any, TypeVar, cast, overload

from aegis_cluster.background.task_queue.function import TaskFunction
from aegis_cluster.background.task_queue.handle import BlockingTaskHandle, TaskHandle
from aegis_cluster.background.task_queue.step_calls import (
    describe_call,
    former_names,
    signature_of,
)
from aegis_cluster.basics import arguments
from aegis_cluster.client.subscriptions.persistent import LeasedMessage
from aegis_cluster.client.tasks.signals import checked_name
from aegis_cluster.client.workflows.history import Call
from aegis_cluster.client.workflows.outputs import CURRENT_STEP
from aegis_cluster.errors import Misuse
from aegis_cluster.wire.messages.workflows import EntryKind

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
    from datetime import datetime

    from aegis_cluster.background.task_queue.workflow import Workflow
    from aegis_cluster.basics.quantities import Seconds

    Renamed = str | Sequence[str] | None

R = TypeVar("R")


def _forwarded(name: str) -> Any:
    """Return a method of the worker's own message, which blocks if that is for a plain function."""

    @wraps(getattr(LeasedMessage, name))
    def method(self: _DurableCalls, /, *args: Any, **options: Any) -> Any:
        return getattr(self._message, name)(*args, **options)

    return method


class _DurableCalls(LeasedMessage[Any]):
    """The implementation that `TaskJob` and `BlockingTaskJob` give their types."""

    __slots__ = ("_message", "_workflow")

    if not TYPE_CHECKING:
        ack = _forwarded("ack")
        nack = _forwarded("nack")
        postpone = _forwarded("postpone")
        park = _forwarded("park")
        extend = _forwarded("extend")
        progress = _forwarded("progress")

    def __init__(self, message: LeasedMessage[Any], workflow: Workflow) -> None:
        super().__init__(message, message.lock, message.subscription)
        self._message = message
        self._workflow = workflow

    @property
    def is_suspending(self) -> bool:
        """Whether the function is only left in order to go on later, so that a `finally` block
        should not undo its work."""
        attempt = self._workflow.attempt
        return attempt is not None and attempt.is_released

    def _outside_of_steps(self) -> Workflow:
        if (step := CURRENT_STEP.get()) is not None and not step.is_over:
            raise Misuse(
                f"The step {step.name!r} makes a durable call, which would be skipped with it. Make"
                " the call in the workflow itself, or spawn a child."
            )
        return self._workflow

    def _step(self, name: str, function: Any, args: Any, renamed_from: Renamed, kwargs: Any) -> Any:
        workflow = self._outside_of_steps()
        call = describe_call(EntryKind.STEP, name, renamed_from, function, args, kwargs)
        plain = function.__wrapped__ if isinstance(function, TaskFunction) else function
        run = workflow.step if workflow.is_on_loop else workflow.step_in_thread
        return run(call, partial(plain, *args, **kwargs), signature_of(function))

    def _sleep(self, name: str, duration: Seconds | datetime, renamed_from: Renamed) -> Any:
        workflow = self._outside_of_steps()
        call = Call(EntryKind.SLEEP, checked_name(name), former_names(renamed_from))
        return workflow.run(workflow.sleep(call, workflow.milliseconds(duration, "duration")))

    def _wait_for(self, name: str, timeout: Seconds | datetime | None, kind: Any) -> Any:
        workflow = self._outside_of_steps()
        timeout_ms = None if timeout is None else workflow.milliseconds(timeout, "timeout")
        return workflow.run(workflow.wait_for(checked_name(name), timeout_ms, kind))

    def _spawn(
        self, name: str, function: Any, args: Any, renamed_from: Renamed, kwargs: Any
    ) -> Any:
        workflow = self._outside_of_steps()
        if not isinstance(function, TaskFunction):
            raise Misuse(
                f"The child {name!r} is {function!r:.60}; give a function with @tasks.task."
            )
        call = describe_call(EntryKind.SPAWN, name, renamed_from, function, args, kwargs)
        given = function.signature.encode_arguments(args, kwargs)
        handle = TaskHandle if workflow.is_on_loop else BlockingTaskHandle
        return workflow.run(workflow.spawn(call, function, given, handle))

    def _join(self, children: Iterable[Any]) -> Any:
        workflow = self._outside_of_steps()
        handles = list(arguments.iterable(children, "children", "give a list, such as [child]"))
        return workflow.run(workflow.join(handles))


class TaskJob(_DurableCalls):
    """The `LeasedMessage` of a running task, from `TaskQueue.current_job`, with the calls that make
    it a workflow. Each attempt starts from the top, and skips the calls that have a result.

    A name may be used again, as in a loop, but only with the same arguments. In a plain function
    all calls block; `BlockingTaskJob` has their types.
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

        renamed_from: its earlier names, the oldest last. `()` says that it is a new step, although
            a stored one has made the same call.

        Raises what the function does. If the workflow goes on after that, the error is stored.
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

        type: that of the value.

        Raises `SignalTimeout`, which is a `TimeoutError`, and `CorruptRecord` for another type.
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
