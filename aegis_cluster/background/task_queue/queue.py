"""A queue of decorated functions, which is also the worker that runs them.

An engine is the client of the cluster, in its asyncio or its blocking *form*. A *job* is the
message of one call. To *provide* a topic or queue is to create it unless it exists.
"""

from __future__ import annotations

import inspect
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Any, Final, ParamSpec, Protocol, TypeVar, Unpack, overload

from aegis_cluster.background.task_queue.connection import default_engine
from aegis_cluster.background.task_queue.function import FUNCTION_HEADER, TaskFunction
from aegis_cluster.background.task_queue.signature import TaskSignature
from aegis_cluster.background.worker import Worker, WorkerOptions
from aegis_cluster.basics import arguments
from aegis_cluster.basics.options import parse_options
from aegis_cluster.client.subscriptions.descriptions import PersistentConfig
from aegis_cluster.client.subscriptions.persistent import PersistentSubscription
from aegis_cluster.client.subscriptions.providing import ensure_queue
from aegis_cluster.client.tasks.options import TaskConfig, TaskOptions
from aegis_cluster.client.topics import ensure_topic
from aegis_cluster.client.user_functions import is_async, is_generator
from aegis_cluster.errors import Misuse, UnsupportedPayload

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine
    from contextlib import AsyncExitStack

    from aegis_cluster.client.session import Session
    from aegis_cluster.client.subscriptions.persistent import LeasedMessage
    from aegis_cluster.engine import StreamingEngine

P = ParamSpec("P")
R = TypeVar("R")

_JOB: Final[ContextVar[tuple[StreamingEngine, Any] | None]] = ContextVar("task", default=None)
"""The engine and the message of the task that runs."""


class TaskDecorator(Protocol):
    """The decorator that `TaskQueue.task` returns when it gets only options."""

    @overload
    def __call__(
        self, function: Callable[P, Coroutine[Any, Any, R]], /
    ) -> TaskFunction[P, Coroutine[Any, Any, R], R]: ...
    @overload
    def __call__(self, function: Callable[P, R], /) -> TaskFunction[P, R, R]: ...


class TaskQueue(Worker[Any]):
    """Typed functions as the tasks of one topic, for `aegis worker app:tasks` or a `Background`.

        tasks = TaskQueue("reports")

        @tasks.task(max_deliveries=3)
        async def build(month: int) -> Report: ...

        report = await (await build.enqueue(month=5)).result()

    name: that of the queue.
    engine: the engine that enqueues, of either form. None: the one that runs this queue or the
        calling task, or otherwise one for `AEGIS_BOOTSTRAP`.
    options: those of `Worker`. A queue that exists is updated to them, and a new one has
        `keep_unfinished` on.

    Raises `ConfigError` and `Misuse` for wrong options.
    """

    def __init__(
        self,
        topic: str,
        name: str = "workers",
        *,
        engine: object = None,
        **options: Unpack[WorkerOptions],
    ) -> None:
        options.setdefault("on_mismatch", "update")
        options.setdefault("keep_unfinished", "if_new")
        super().__init__(topic, name, repr, **options)
        if engine is not None and not hasattr(type(engine), "create_topic"):
            raise Misuse(f"engine is {engine!r:.60}; give a StreamingEngine or a LazyEngine.")
        self._engine = engine
        self._running_on: list[StreamingEngine] = []
        self._functions: dict[str, TaskFunction[..., Any, Any]] = {}

    def __repr__(self) -> str:
        return f"<TaskQueue {self.name} of {self.topic}>"

    @overload
    def task(
        self, function: Callable[P, Coroutine[Any, Any, R]], /
    ) -> TaskFunction[P, Coroutine[Any, Any, R], R]: ...
    @overload
    def task(self, function: Callable[P, R], /) -> TaskFunction[P, R, R]: ...
    @overload
    def task(
        self, /, *, name: str | None = None, **options: Unpack[TaskOptions]
    ) -> TaskDecorator: ...
    def task(self, function: Any = None, /, *, name: str | None = None, **options: Any) -> Any:
        """Decorate a function as a task. An async one runs on the worker's event loop, and a plain
        one in a thread.

        name: names it in its messages; by default the function's own name. Give the old one when
            you rename a function whose calls still wait.
        options: those of `engine.enqueue` that all its calls have.

        Raises `ConfigError`, and `Misuse` for a name that the queue has already.
        """
        parse_options(TaskConfig, None, options)
        if function is None:
            return partial(self.task, name=name, **options)
        if not (inspect.isfunction(function) or inspect.ismethod(function)) or is_generator(
            function
        ):
            raise Misuse(
                f"{function!r:.60} cannot be a task; give a function that returns a result."
            )
        name = arguments.name(function.__name__ if name is None else name, "name")
        known = self._functions.get(name)
        if known is not None and _origin(known) != _origin(function):
            raise Misuse(f"{self.topic} has a task {name} already. Give this one another name=.")
        self._functions[name] = TaskFunction(self, TaskSignature(function, name), options)
        return self._functions[name]

    @property
    def current_job(self) -> LeasedMessage[Any]:
        """The message of the task that calls this, with `task_id`, `delivery_count` and
        `progress`. Raises `Misuse` outside of a task."""
        if (running := _JOB.get()) is None:
            raise Misuse("current_job is known only within a task that a worker runs.")
        job: LeasedMessage[Any] = running[1]
        return job

    def sending_engine(self) -> Any:
        """Return the engine that enqueues now. It is for this package."""
        if self._engine is not None:
            return self._engine
        running = _JOB.get()
        for engine in [*([running[0]] if running else []), *reversed(self._running_on)]:
            # `home` says where the engine was opened, and `is_inherited` in a forked child.
            home = engine.session.home
            if engine.session.is_open and home is not None and not home.is_inherited:
                return engine
        return default_engine()

    async def provide(self, session: Session) -> None:
        """Create the topic and its queue at their first use. It is for this package."""
        if await ensure_topic(session, self.topic):
            options = {name: value for name, value in self._of_queue.items() if name != "type"}
            config = PersistentConfig(**options)
            await ensure_queue(
                PersistentSubscription(session, self.topic, self.name, config, named=options)
            )

    async def _prepare(
        self, engine: StreamingEngine, block: AsyncExitStack
    ) -> Callable[[Any], object]:
        for function in self._functions.values():
            function.signature.check()
        await ensure_topic(engine.session, self.topic)
        self._running_on.append(engine)
        block.callback(self._running_on.remove, engine)
        are_async = all(is_async(known.__wrapped__) for known in self._functions.values())
        return partial(self._run_on_loop if are_async else self._run, engine)

    async def _run_on_loop(self, engine: StreamingEngine, job: Any) -> object:
        result = self._run(engine, job)
        return await result if inspect.isawaitable(result) else result

    def _run(self, engine: StreamingEngine, job: Any) -> object:
        """Call the function of a message. The worker awaits what an async one returns."""
        name = job.headers.get(FUNCTION_HEADER)
        if (function := self._functions.get(name)) is None:
            raise Misuse(
                f"This worker of {self.topic} has no task {name!r:.100}. Import its module where"
                " the TaskQueue is made, or deploy the code that has it."
            )
        bound = function.signature.decode_arguments(job.payload)
        _JOB.set((engine, job))
        result = function(*bound.args, **bound.kwargs)
        if inspect.isawaitable(result):
            return _finish(engine, job, function, result)
        try:
            return function.signature.encode_result(result)
        except UnsupportedPayload as error:
            return _give_up(job, error)


async def _finish(
    engine: StreamingEngine,
    job: Any,
    function: TaskFunction[..., Any, Any],
    work: Awaitable[object],
) -> object:
    _JOB.set((engine, job))
    result = await work
    try:
        return function.signature.encode_result(result)
    except UnsupportedPayload as error:
        return await _give_up(job, error)


async def _give_up(job: Any, error: UnsupportedPayload) -> object:
    """Fail a task whose result cannot be stored. Its work is done, and must not be repeated."""
    await job.nack(retry=False, reason=error)
    raise error


def _origin(function: Any) -> tuple[str, str]:
    """A module that is reloaded defines its functions again."""
    return function.__module__, function.__qualname__
