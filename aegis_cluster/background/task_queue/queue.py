"""A queue of decorated functions, which is also the worker that runs them."""

from __future__ import annotations

import inspect
from dataclasses import replace
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, ParamSpec, Protocol, Self, TypeVar, Unpack, overload

from aegis_cluster.background.task_queue.connection import default_engine
from aegis_cluster.background.task_queue.decorators import hides_function
from aegis_cluster.background.task_queue.function import AsyncTaskFunction, TaskFunction
from aegis_cluster.background.task_queue.names import DeclaredName
from aegis_cluster.background.task_queue.running import CURRENT_TASK, RunningTask, not_a_workflow
from aegis_cluster.background.task_queue.signature import TaskSignature
from aegis_cluster.background.worker import Worker, WorkerOptions
from aegis_cluster.basics import arguments
from aegis_cluster.basics.options import parse_options
from aegis_cluster.client.subscriptions.declining import Declined
from aegis_cluster.client.subscriptions.descriptions import PersistentConfig
from aegis_cluster.client.subscriptions.job_terms import RunConfig
from aegis_cluster.client.subscriptions.persistent import PersistentSubscription
from aegis_cluster.client.subscriptions.providing import ensure_first_task_queue
from aegis_cluster.client.tasks.calls import task_calls
from aegis_cluster.client.tasks.options import TaskConfig, TaskOptions
from aegis_cluster.client.topics import ensure_topic
from aegis_cluster.client.user_functions import is_async, is_generator
from aegis_cluster.errors import CorruptRecord, Misuse
from aegis_cluster.wire.task_header import TaskHeader, function_in

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine, Sequence
    from contextlib import AsyncExitStack

    from aegis_cluster.background.task_queue.job import BlockingTaskJob, TaskJob
    from aegis_cluster.background.task_queue.steps import Retries
    from aegis_cluster.client.plans import Planner
    from aegis_cluster.client.session import Session
    from aegis_cluster.client.workflows.history import History
    from aegis_cluster.client.workflows.outputs import Step
    from aegis_cluster.engine import StreamingEngine

P = ParamSpec("P")
R = TypeVar("R")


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
        calling task, or otherwise that of `connect()`.
    options: those of `Worker`.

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
        super().__init__(topic, name, repr, **options)
        if engine is not None and not hasattr(type(engine), "create_topic"):
            raise Misuse(f"engine is {engine!r:.60}; give a StreamingEngine or a LazyEngine.")
        self._engine = engine
        self._running_on: list[StreamingEngine] = []
        self._functions: dict[str, TaskFunction[..., Any, Any]] = {}
        self._function_options: dict[str, TaskHeader] = {}
        self.names: dict[str, DeclaredName] = {}
        """The function that has each name. It is for this package."""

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

        Raises `ConfigError`, and `Misuse` for a name that another function has, or for a parameter
        or result that cannot be stored.
        """
        return self._declare(function, name, options, is_workflow=False)

    @overload
    def workflow(
        self, function: Callable[P, Coroutine[Any, Any, R]], /
    ) -> TaskFunction[P, Coroutine[Any, Any, R], R]: ...
    @overload
    def workflow(self, function: Callable[P, R], /) -> TaskFunction[P, R, R]: ...
    @overload
    def workflow(
        self, /, *, name: str | None = None, **options: Unpack[TaskOptions]
    ) -> TaskDecorator: ...
    def workflow(self, function: Any = None, /, *, name: str | None = None, **options: Any) -> Any:
        """Decorate a function as a task that makes the durable calls of `current_job`. An async
        one runs on an event loop whose clock is its history, and does its I/O in steps.

        Takes the arguments of `task`. `max_deliveries` and `retry_delay` apply to each step too,
        which by default is tried for about half a day.
        """
        return self._declare(function, name, options, is_workflow=True)

    def _declare(
        self, function: Any, name: str | None, options: dict[str, Any], *, is_workflow: bool
    ) -> Any:
        config = parse_options(TaskConfig, None, options)
        if function is None:
            return partial(self._declare, name=name, options=options, is_workflow=is_workflow)
        if not (inspect.isfunction(function) or inspect.ismethod(function)) or is_generator(
            function
        ):
            raise Misuse(
                f"{function!r:.60} cannot be a task; give a function that returns a result."
            )
        if name is None and hides_function(function) and function.__name__ not in self.names:
            raise Misuse(
                f"A task of {self.topic} would be named {function.__name__} after its decorator,"
                " so another function might get its calls one day. Use functools.wraps in the"
                f" decorator, or give name={function.__name__!r} to keep its waiting calls."
            )
        name = arguments.name(function.__name__ if name is None else name, "name")
        declared = DeclaredName(function)
        if name in self.names:
            self.names[name].check_replacement(declared, self.topic, name)
        signature = TaskSignature(function, name)
        signature.check_declaration()
        self.names[name] = declared
        self._function_options[name] = config.header(0)
        kind = AsyncTaskFunction if is_async(function) else TaskFunction
        self._functions[name] = kind(self, signature, options, is_workflow=is_workflow)
        return self._functions[name]

    @property
    def current_job(self) -> TaskJob:
        """The message of the task that calls this, with `task_id`, `delivery_count`, `progress`,
        and in a workflow calls such as `step` and `sleep`. Raises `Misuse` outside of a task."""
        return _running_task().job

    @property
    def current_blocking_job(self) -> BlockingTaskJob:
        """`current_job` with the types that its calls have in a plain function."""
        return _running_task().blocking_job

    @property
    def current_step(self) -> Step:
        """The step whose function calls this, with its `idempotency_key`, `publish` and `enqueue`.
        Raises `Misuse` outside of a step."""
        from aegis_cluster.client.workflows.outputs import CURRENT_STEP

        if (step := CURRENT_STEP.get()) is None:
            raise Misuse("current_step is known only within a function that job.step() runs.")
        return step

    def _sending_engine(self) -> Any:
        """Return the engine that enqueues now."""
        if self._engine is not None:
            return self._engine
        running = CURRENT_TASK.get()
        for engine in [*([running.engine] if running else []), *reversed(self._running_on)]:
            home = engine.session.home
            if engine.session.is_open and home is not None and not home.is_inherited:
                return engine
        return default_engine()

    async def _provide(self, session: Session) -> None:
        """Create the topic and its queue at their first use."""
        await ensure_topic(session, self.topic)
        tasks = await task_calls(session, self.topic, session.deadline(None))
        if not (tasks.is_used or tasks.is_provided):
            options = {name: value for name, value in self._of_queue.items() if name != "type"}
            config = PersistentConfig(**options)
            queue: PersistentSubscription[Any]
            queue = PersistentSubscription(session, self.topic, self.name, config, named=options)
            queue._name_handler(self.handler)  # noqa: SLF001
            queue.functions = dict.fromkeys(self._functions, "")
            await ensure_first_task_queue(queue, session.deadline(None))
            tasks.is_provided = True

    def _planners(self) -> list[Planner]:
        """Return the object by which `aegis plan` checks the options and the waiting calls."""
        from aegis_cluster.background.task_queue.planning import TaskQueuePlanner

        signatures = {name: function.signature for name, function in self._functions.items()}
        declared = replace(self._declared(), functions=self._signatures())
        return [TaskQueuePlanner(declared, signatures, self._why_declined, self._why_held)]

    @classmethod
    def _check_together(cls, parts: Sequence[Self]) -> None:
        """Raise `Misuse` for two functions with one name in one queue."""
        known: dict[tuple[str, str, str], DeclaredName] = {}
        for part in parts:
            for name, declared in part.names.items():
                first = known.setdefault((part.topic, part.name, name), declared)
                if first.function != declared.function:
                    raise Misuse(
                        f"Two TaskQueues of {part.topic} have a task {name}, and either would run"
                        " its calls. Give each TaskQueue a topic of its own, or one task another"
                        " name=."
                    )

    def _signatures(self) -> dict[str, str]:
        return {name: function.signature.describe() for name, function in self._functions.items()}

    def _queue(self, engine: StreamingEngine) -> PersistentSubscription[Any]:
        queue = super()._queue(engine)
        queue.functions = self._signatures()
        queue.function_options = self._function_options
        queue.screen = self._why_declined
        return queue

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

    def _why_declined(self, job: Any, is_thorough: bool = True) -> str:
        """Return why only a worker with other code can run a message; "" otherwise.

        is_thorough: also convert the arguments, which runs the application's validators.
        """
        name = function_in(job.headers)
        if name is None:
            return ""
        if (function := self._functions.get(name)) is None:
            return f"the function {name!r:.100} is unknown"
        try:
            if isinstance(payload := _arguments_in(job), dict):
                function.signature.check_names(payload)
                if is_thorough:
                    function.signature.decode_arguments(payload, job.headers)
        except CorruptRecord as error:
            return str(error)
        return ""

    def _run(self, engine: StreamingEngine, job: Any) -> object:
        """Call the function of a message. The worker awaits what an async one returns."""
        if (name := function_in(job.headers)) is None:
            raise Misuse(
                f"This message of {self.topic} names no function. Enqueue it by a decorated"
                " function, or give its name as function= of a Schedule or as --function."
            )
        function = self._functions[name]
        if not isinstance(payload := _arguments_in(job), dict):
            raise CorruptRecord(f"The payload for {name} is not a JSON object with its arguments.")
        try:
            bound = function.signature.decode_arguments(payload, job.headers)
        except CorruptRecord as error:
            raise Declined(str(error)) from None
        if function.is_workflow:
            from aegis_cluster.background.task_queue.workflow_runs import WorkflowRun

            return WorkflowRun(engine, function, job, bound, self._step_retries).start()
        running = RunningTask(engine, job, function)
        CURRENT_TASK.set(running)
        try:
            result = function(*bound.args, **bound.kwargs)
        except Exception:
            if running.refusal is None:
                raise
            result = None
        return _finish(running, result) if inspect.isawaitable(result) else running.end(result)

    @cached_property
    def _step_retries(self) -> Retries:
        from aegis_cluster.background.task_queue.steps import TRIES_DEFAULT, Retries

        tries = self._of_queue.get("max_deliveries", TRIES_DEFAULT)
        return Retries(tries or 0, RunConfig(**self._of_run).retries)

    async def _why_held(self, engine: StreamingEngine, message: Any, history: History) -> str:
        """Return why this code does not fit a run that has begun; "" if it does."""
        from aegis_cluster.background.task_queue.workflow_runs import why_held

        function = self._functions.get(function_in(message.headers) or "")
        payload = _arguments_in(message)
        if function is None or not isinstance(payload, dict) or self._why_declined(message):
            return ""  # the plan says so of all tasks
        if not function.is_workflow:
            return not_a_workflow(function.name)
        bound = function.signature.decode_arguments(payload, message.headers)
        return await why_held(engine, function, message, bound, history)


async def _finish(running: RunningTask, work: Awaitable[object]) -> object:
    CURRENT_TASK.set(running)
    try:
        result = await work
    except Exception:
        if running.refusal is None:
            raise
        result = None
    ended = running.end(result)
    return await ended if inspect.isawaitable(ended) else ended


def _running_task() -> RunningTask:
    if (running := CURRENT_TASK.get()) is None:
        raise Misuse("current_job is known only within a task that a worker runs.")
    return running


def _arguments_in(job: Any) -> object:
    return {} if job.payload is None else job.payload
