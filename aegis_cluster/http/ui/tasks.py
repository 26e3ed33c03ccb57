"""The dashboard's routes that list, signal, cancel, retry and dismiss the tasks of a queue.

They act with the user's engine, and not through the shared status cache
(`ClusterMonitor`).
"""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.client.message_json import jsonable, readable
from aegis_cluster.client.tasks.functions import PER_STATE, summarize
from aegis_cluster.client.tasks.listing import STATES
from aegis_cluster.errors import AegisError, Misuse, TaskNotFound
from aegis_cluster.http.data.calls import answer, problem_of
from aegis_cluster.http.responses import Refusal
from aegis_cluster.http.ui import queue_shapes
from aegis_cluster.http.ui.administration import affected
from aegis_cluster.http.ui.parameters import count
from aegis_cluster.wire import exact_json

if TYPE_CHECKING:
    from starlette.responses import Response

    from aegis_cluster.client.tasks.status import TaskStatus
    from aegis_cluster.client.tasks.timeline import TaskStep
    from aegis_cluster.http.data.calls import HttpCall
    from aegis_cluster.http.ui.watch import ClusterMonitor

TEXT_CHARS_MAX: Final = 20_000


async def listed(watch: ClusterMonitor, call: HttpCall) -> queue_shapes.TaskList:
    topic = call.topic_name
    asked = call.request.query_params
    if task_id := asked.get("id"):
        _check_id(call, task_id)
        return queue_shapes.TaskList([_row(await call.engine.task(task_id).status())])
    state: Any = call.choice("state", *STATES) if asked.get("state") else None
    found = await call.engine.list_tasks(
        topic,
        state,
        count(call),
        function=asked.get("function") or None,
        before=asked.get("before") or None,
    )
    return queue_shapes.TaskList(list(map(_row, found)))


async def functions(watch: ClusterMonitor, call: HttpCall) -> queue_shapes.TaskFunctions:
    found, incomplete = await summarize(call.engine.session, call.topic_name)
    rows = [queue_shapes.TaskFunction(**asdict(summary)) for summary in found]
    return queue_shapes.TaskFunctions(rows, incomplete, PER_STATE)


async def steps(watch: ClusterMonitor, call: HttpCall) -> queue_shapes.TaskSteps:
    task_id = call.request.query_params.get("id", "")
    _check_id(call, task_id)
    return queue_shapes.TaskSteps(list(map(_step, await call.engine.task(task_id).steps())))


async def signal(watch: ClusterMonitor, call: HttpCall) -> queue_shapes.Signalled | Response:
    (asked,) = await call.parse_body(queue_shapes.Signal)
    _check_id(call, asked.id)
    try:
        if await call.engine.task(asked.id).signal(asked.name, asked.value, id=asked.signal_id):
            return queue_shapes.Signalled(True)
        problem = problem_of(Refusal(409, f"The task {asked.id} has ended, so it takes no signal."))
    except TaskNotFound as error:
        problem = problem_of(Refusal(404, str(error)))
    except AegisError as error:
        problem = problem_of(error, is_write=True)
    return answer(problem, problem.error_code)


async def cancel(watch: ClusterMonitor, call: HttpCall) -> queue_shapes.Cancelled | Response:
    (asked,) = await call.parse_body(queue_shapes.Cancel)
    _check_id(call, asked.id)
    try:
        return queue_shapes.Cancelled(await call.engine.task(asked.id).cancel())
    except AegisError as error:
        problem = problem_of(error, is_write=True)
        return answer(problem, problem.error_code)


async def cancel_key(watch: ClusterMonitor, call: HttpCall) -> Response:
    (asked,) = await call.parse_body(queue_shapes.CancelKey)
    return await affected(call.engine.cancel_tasks(call.topic_name, key=asked.key))


async def retry(watch: ClusterMonitor, call: HttpCall) -> Response:
    (asked,) = await call.parse_body(queue_shapes.Cancel)
    _check_id(call, asked.id)
    return await affected(call.engine.task(asked.id).retry())


async def dismiss(watch: ClusterMonitor, call: HttpCall) -> Response:
    (asked,) = await call.parse_body(queue_shapes.Cancel)
    _check_id(call, asked.id)
    return await affected(call.engine.task(asked.id).dismiss())


def _check_id(call: HttpCall, task_id: str) -> None:
    """The user's permissions were checked for the topic in the path."""
    if not task_id.startswith(f"{call.topic_name}:"):
        raise Misuse(f"{task_id[:300]!r} is not the ID of a task of {call.topic_name}.")


def _row(status: TaskStatus) -> queue_shapes.TaskRow:
    attempts = [
        queue_shapes.TaskAttempt(
            attempt.number,
            attempt.worker,
            attempt.started_at,
            attempt.ended_at,
            attempt.error,
            attempt.seconds,
        )
        for attempt in status.history
    ]
    texts: dict[str, Any] = {
        name: _text(getattr(status, name)) for name in ("key", "payload", "progress", "result")
    }
    copied = set(queue_shapes.TaskRow.__struct_fields__) - {"history", *texts}
    same = {name: getattr(status, name) for name in copied}
    return queue_shapes.TaskRow(**same, **texts, history=attempts)


def _step(step: TaskStep) -> queue_shapes.TaskStep:
    copied = set(queue_shapes.TaskStep.__struct_fields__) - {"value"}
    same = {name: getattr(step, name) for name in copied}
    return queue_shapes.TaskStep(**same, value=_text(step.value))


def _text(value: object) -> str | None:
    if value is None:
        return None
    text = exact_json.text_of(jsonable(readable(value)), indent=2)
    return text if len(text) <= TEXT_CHARS_MAX else f"{text[:TEXT_CHARS_MAX]}…"
