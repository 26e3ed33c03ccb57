"""Runs the durable calls of a decorated function, with the types that its code declares."""

from __future__ import annotations

import asyncio
import concurrent.futures
import inspect
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from aegis_cluster.background.task_queue.connection import TaskConnection
from aegis_cluster.background.task_queue.signature import decode_as
from aegis_cluster.basics import arguments
from aegis_cluster.client import user_functions
from aegis_cluster.client.message import now_ms
from aegis_cluster.client.publish.delayed import DeliveryTime
from aegis_cluster.client.subscriptions.handlers import Interrupted
from aegis_cluster.client.tasks.planned import ExpectedTask
from aegis_cluster.client.tasks.results import decode_value, encode_value
from aegis_cluster.client.user_functions import is_async, keep_finished_result
from aegis_cluster.client.workflows.attempt import Attempt
from aegis_cluster.client.workflows.execution import Execution, RunningStep, id_of
from aegis_cluster.client.workflows.history import Call
from aegis_cluster.client.workflows.outputs import CURRENT_STEP, Step
from aegis_cluster.errors import CorruptRecord, Misuse, WorkflowChanged
from aegis_cluster.host import python_internals
from aegis_cluster.limits import WORKFLOW_WAIT_MS_MAX
from aegis_cluster.wire.messages.workflows import EntryKind

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Sequence

    from aegis_cluster.background.task_queue.function import TaskFunction
    from aegis_cluster.background.task_queue.signature import EncodedCall, TaskSignature
    from aegis_cluster.basics.quantities import Seconds
    from aegis_cluster.client.subscriptions.job import Job
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.wire.messages.workflows import Address


R = TypeVar("R")


class Workflow:
    """Converts the values of one attempt's durable calls, and runs the functions of its steps.

    main: the task of the workflow's function; None if that blocks.
    """

    def __init__(self, engine: StreamingEngine, job: Job, main: asyncio.Task[Any] | None) -> None:
        assert engine.session.home is not None
        self.engine = engine
        self.loop = engine.session.home.loop
        self.main = main
        self._job = job
        self._execution: Execution | None = None
        self._children: dict[str, tuple[Address, TaskSignature]] = {}

    @property
    def attempt(self) -> Attempt | None:
        """None until the first durable call."""
        return None if self._execution is None else self._execution.attempt

    @property
    def execution(self) -> Execution:
        if self._execution is None:
            job = self._job
            if job.has_ended:
                raise Misuse("The task has ended, so it can make no durable call.")
            self._execution = Execution(Attempt(self.engine.session, job.message, job, self.main))
        return self._execution

    @property
    def is_on_loop(self) -> bool:
        return python_internals.running_loop() is self.loop

    def run(self, work: Coroutine[Any, Any, R]) -> Any:
        """Return a coroutine to code on the event loop, and its result to other code."""
        if self.is_on_loop:
            return work
        try:
            return asyncio.run_coroutine_threadsafe(work, self.loop).result()
        except concurrent.futures.CancelledError:  # which `except Exception` would catch
            raise Interrupted from None

    # ---- steps

    async def step(self, call: Call, function: Callable[[], Any], signature: TaskSignature) -> Any:
        begun = await self._begin(call)
        if not isinstance(begun, RunningStep):
            return self._decode(call, signature, begun)
        step = Step(self.engine.session, call.name, begun.idempotency_key, self.run)
        token = CURRENT_STEP.set(step)
        try:
            if is_async(function):
                result = await user_functions.call(keep_finished_result, function)
            else:
                result = await asyncio.to_thread(user_functions.begin, function)
                result = keep_finished_result(await user_functions.resolve(result), function)
        except BaseException as error:
            self._fail(begun, step, error)
            raise
        finally:
            CURRENT_STEP.reset(token)
        return await self._end(begun, step, signature, result)

    def step_in_thread(
        self, call: Call, function: Callable[[], Any], signature: TaskSignature
    ) -> Any:
        """Run a step in the thread of a blocking workflow, which may have a database connection."""
        begun = self.run(self._begin_or_decode(call, signature))
        if not isinstance(begun, RunningStep):
            return begun
        step = Step(self.engine.session, call.name, begun.idempotency_key, self.run)
        token = CURRENT_STEP.set(step)
        try:
            result = keep_finished_result(user_functions.begin(function), function)
            if inspect.isawaitable(result):
                result = self.run(user_functions.resolve(result))
        except BaseException as error:
            self.loop.call_soon_threadsafe(self._fail, begun, step, error)
            raise
        finally:
            CURRENT_STEP.reset(token)
        return self.run(self._end(begun, step, signature, result))

    async def _begin(self, call: Call) -> bytes | RunningStep:
        return await self.execution.begin_step(call)

    async def _begin_or_decode(self, call: Call, signature: TaskSignature) -> Any:
        begun = await self._begin(call)
        return begun if isinstance(begun, RunningStep) else self._decode(call, signature, begun)

    def _fail(self, begun: RunningStep, step: Step, error: BaseException) -> None:
        step.is_over = True
        step.mail.clear()
        self.execution.fail_step(begun, error)

    async def _end(
        self, begun: RunningStep, step: Step, signature: TaskSignature, result: object
    ) -> Any:
        step.is_over = True
        try:
            data = encode_value(
                signature.encode_result(result), f"result of the step {step.name!r}"
            )
            # The workflow gets what it would get in a later attempt.
            result = signature.decode_result(decode_value(data))
        except Exception as error:
            # Its work is done, and must not be repeated.
            self._fail(begun, step, self.execution.attempt.final(error))
            raise
        await self.execution.end_step(begun, data, step.mail)
        return result

    def _decode(self, call: Call, signature: TaskSignature, data: bytes) -> Any:
        try:
            return signature.decode_result(decode_value(data))
        except CorruptRecord as error:
            self.execution.attempt.stop(
                WorkflowChanged(
                    f"The stored result of the {call.kind} {call.name!r} does not fit the type that"
                    f" its function returns now: {error}. Let that type accept it, and retry the"
                    " task."
                )
            )

    # ---- waits

    async def sleep(self, call: Call, for_ms: int) -> None:
        await self.execution.sleep(call, for_ms)

    async def wait_for(self, name: str, timeout_ms: int | None, kind: Any) -> Any:
        def decode(data: bytes) -> Any:
            value = decode_value(data)
            try:
                return value if kind is Any else decode_as(kind, value)
            except CorruptRecord as error:
                raise CorruptRecord(
                    f"The signal {name!r} has a value of another type: {error}. Send one that fits,"
                    " or let the type accept this one, and retry the task."
                ) from error

        return await self.execution.wait_for(name, timeout_ms, decode)

    def milliseconds(self, duration: Seconds | datetime, what: str) -> int:
        """Convert a duration, or the time until a moment. Raises `Misuse`."""
        if isinstance(duration, datetime):
            at_ms = DeliveryTime.of(None, duration).at_ms or 0
            for_ms = max(0, at_ms - self.engine.session.virtual_time_ms(now_ms()))
        else:
            arguments.seconds(duration, what)
            for_ms = DeliveryTime.of(duration, None).delay_ms
        if for_ms > WORKFLOW_WAIT_MS_MAX:
            raise Misuse(f"{what} is {duration}; a workflow waits for five years at most.")
        return for_ms

    # ---- children

    async def spawn(
        self, call: Call, function: TaskFunction[..., Any, Any], given: EncodedCall, kind: type
    ) -> Any:
        session = self.engine.session
        child = await self.execution.spawn(call, partial(function.plan_child, session, given))
        self._children[id_of(child)] = (child, function.signature)
        task = ExpectedTask(session, id_of(child))
        return kind(TaskConnection(self.engine), task, function.signature)

    async def join(self, handles: Sequence[Any]) -> list[Any]:
        try:
            children = [self._children[handle.id] for handle in handles]
        except (AttributeError, KeyError):
            raise Misuse("join() takes a list of what spawn() has returned in this task.") from None
        results = await self.execution.join([child for child, _ in children])
        return [
            self._decode(Call(EntryKind.SPAWN, id_of(child)), signature, result)
            for (child, signature), result in zip(children, results, strict=True)
        ]
