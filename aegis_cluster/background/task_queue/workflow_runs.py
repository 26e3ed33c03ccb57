"""Runs an attempt at a workflow in a worker, and replays one for a plan."""

from __future__ import annotations

import asyncio
import concurrent.futures
import inspect
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from aegis_cluster.background.task_queue.running import CURRENT_TASK, RunningTask
from aegis_cluster.background.task_queue.signature import EncodedCall
from aegis_cluster.background.task_queue.steps import Retries, StepWork, on_worker_loop
from aegis_cluster.background.task_queue.workflow import Setting, Workflow
from aegis_cluster.basics.concurrency.backoff import Backoff
from aegis_cluster.client.message import now_ms, to_ms
from aegis_cluster.client.subscriptions.handlers import Interrupted
from aegis_cluster.client.subscriptions.job import CURRENT_JOB
from aegis_cluster.client.subscriptions.job_terms import task_options
from aegis_cluster.client.subscriptions.persistent import session_of
from aegis_cluster.client.user_functions import is_async
from aegis_cluster.client.workflows import endings
from aegis_cluster.client.workflows.attempt import Attempt, Released
from aegis_cluster.client.workflows.bodies import AsyncBody, BlockingBody, Ending
from aegis_cluster.client.workflows.endings import Continued, Endings
from aegis_cluster.client.workflows.journal import Journal
from aegis_cluster.client.workflows.replay import Replay
from aegis_cluster.errors import CorruptRecord, Misuse, UnsupportedPayload, WorkflowChanged

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine
    from inspect import BoundArguments

    from aegis_cluster.background.task_queue.function import TaskFunction
    from aegis_cluster.client.subscriptions.persistent import LeasedMessage
    from aegis_cluster.client.workflows.bodies import Body
    from aegis_cluster.client.workflows.history import History
    from aegis_cluster.engine import StreamingEngine


class Code:
    """The function of a workflow, as one attempt or plan calls it."""

    def __init__(
        self, setting: Setting, history: History, first_call: BoundArguments, time_ms: int
    ) -> None:
        self._setting = setting
        self._first_call = first_call
        self._module = setting.function.__module__ or ""
        if history.start is not None and history.start.stamp is not None:
            time_ms = history.start.stamp.time_ms
        elif history.events:  # release 0.7 has not stored when the run began
            timestamp = setting.message.timestamp
            time_ms = int(history.events[0].time_ms) if timestamp is None else to_ms(timestamp)
        self.replay = Replay(history, time_ms)
        self.ending = Ending()
        self.is_halted = False

    async def run(self, next_event: Callable[[], Awaitable[object]]) -> None:
        body = AsyncBody(self.replay, self._module)
        try:
            self.ending = await body.run(self._function(body), next_event)
        except BaseException as error:
            if isinstance(error, GeneratorExit):
                raise
            self._halt(error)
        self._check_end()

    def run_blocking(self, next_event: Callable[[], object]) -> None:
        body = BlockingBody(self.replay, self._module)
        try:
            self.ending = body.run(self._function(body), next_event)
        except BaseException as error:  # noqa: BLE001 - it is the ending
            self._halt(error)
        self._check_end()

    def _function(self, body: Body) -> Callable[[], object]:
        setting = self._setting
        running = RunningTask(setting.engine, setting.message, setting.function)
        running.workflow = Workflow(setting, self.replay, body)
        CURRENT_TASK.set(running)
        bound = self._first_call
        if (start := self.replay.history.start) is not None and start.entry.value:
            try:
                call = msgspec.json.decode(start.entry.value, type=EncodedCall)
                bound = setting.function.signature.decode_arguments(*call)
            except CorruptRecord as error:
                raise WorkflowChanged(f"The run has continued, but {error}.") from error
        return partial(setting.function, *bound.args, **bound.kwargs)

    def _halt(self, error: BaseException) -> None:
        self.ending = Ending(error=error)
        self.is_halted = True

    def _check_end(self) -> None:
        error = self.ending.error
        if self.is_halted and not isinstance(error, (Continued, *endings.FINAL)):
            return
        try:
            endings.check_end(self.replay, error)
        except WorkflowChanged as changed:
            self._halt(changed)


def blocks(setting: Setting) -> bool:
    function = setting.function.__wrapped__
    return not (is_async(function) or is_async(inspect.unwrap(function)))


class WorkflowRun:
    """One attempt in a worker.

    first_call: the bound arguments of its message.
    retries: those of steps, unless the task has options of its own.
    """

    _journal: Journal
    _code: Code
    _attempt: Attempt

    def __init__(
        self,
        engine: StreamingEngine,
        function: TaskFunction[..., Any, Any],
        message: LeasedMessage[Any],
        first_call: BoundArguments,
        retries: Retries,
    ) -> None:
        job = CURRENT_JOB.get()
        assert job is not None
        tries, _, delay_ms = task_options(job)
        consumer = session_of(message.subscription)
        is_ordered = consumer is not None and consumer.opened.rules.ordered
        retries = retries.replaced(tries, delay_ms)
        self._setting = Setting(engine, function, message, retries, is_ordered, self._request)
        self._job = job
        self._session = engine.session
        self._first_call = first_call

    def start(self) -> object:
        """Return the encoded result, or a coroutine that the worker has to await for it."""
        if not blocks(self._setting):
            return self._run()
        self._in_worker(self._open())
        self._code.run_blocking(self._next_event_in_thread)
        return self._settle()

    async def _run(self) -> object:
        await self._open()
        await self._code.run(self._attempt.next_event)
        return await self._settle()

    async def _open(self) -> None:
        try:
            self._journal = await Journal.open(self._session, self._job.message, begins=True)
        except Misuse as error:
            await endings.give_up(self._job, error)
        journal = self._journal
        self._code = Code(self._setting, journal.history, self._first_call, journal.now_ms)
        self._attempt = Attempt(self._session, self._job, journal, self._code.replay)

    def _request(self, request: Callable[[], Awaitable[object]]) -> None:
        if self._code.replay.is_live:
            self._attempt.requests.append(request)
            if blocks(self._setting):
                self._in_worker(self._attempt.send_requests())

    def _in_worker(self, work: Coroutine[Any, Any, Any]) -> Any:
        try:
            return on_worker_loop(self._session, work)
        except concurrent.futures.CancelledError:
            raise Interrupted from None

    def _next_event_in_thread(self) -> None:
        begun = self._in_worker(self._next_try())
        while begun is not None:
            if isinstance(begun, Released):
                raise begun
            assert isinstance(begun.call.work, StepWork)
            try:
                outcome: Any = begun.call.work.try_here(begun.key)
            except Exception as trouble:  # noqa: BLE001 - the attempt raises it
                outcome = trouble
            begun = self._in_worker(self._next_try(begun, outcome))

    async def _next_try(self, *ended: Any) -> Any:
        if ended:
            self._attempt.try_ended(*ended)
        try:
            return await self._attempt.next_event()
        except Released as released:
            return released

    async def _settle(self) -> object:
        code = self._code
        ends = Endings(self._session, self._job, self._journal, code.replay, self._attempt)
        if not await ends.settle(code.ending, is_halted=code.is_halted):
            return None
        try:
            return self._setting.function.signature.encode_result(code.ending.result)
        except UnsupportedPayload as error:  # its work is done, and must not be repeated
            await endings.give_up(self._job, error)


async def why_held(
    engine: StreamingEngine,
    function: TaskFunction[..., Any, Any],
    message: LeasedMessage[Any],
    first_call: BoundArguments,
    history: History,
) -> str:
    """Replay a run without any step, and return why it would be held; "" if it would go on."""
    setting = Setting(engine, function, message, Retries(1, Backoff(0, 0)), False, lambda _: None)
    code = Code(setting, history, first_call, now_ms())

    def stop() -> None:
        raise Released

    async def stop_soon() -> None:
        stop()

    if blocks(setting):
        await asyncio.to_thread(code.run_blocking, stop)
    else:
        await code.run(stop_soon)
    error = code.ending.error
    if isinstance(error, asyncio.CancelledError) and code.is_halted:
        raise error
    return str(error) if isinstance(error, WorkflowChanged) else ""
