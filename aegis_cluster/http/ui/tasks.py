"""The dashboard's routes that list, signal, cancel, retry and dismiss the tasks of a queue.

They act with the user's engine, and not through the shared status cache
(`ClusterMonitor`).
"""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.client.message_json import jsonable, readable
from aegis_cluster.client.tasks.functions import COUNTED_STATES, Place, summarize
from aegis_cluster.client.tasks.listing import STATES, list_tasks
from aegis_cluster.errors import AegisError, Misuse, TaskNotFound
from aegis_cluster.http.data.calls import answer, problem_of
from aegis_cluster.http.responses import Refusal
from aegis_cluster.http.ui import queue_shapes
from aegis_cluster.http.ui.administration import affected
from aegis_cluster.http.ui.parameters import count, filter_text, may
from aegis_cluster.security.acl.model import Kind, Operation
from aegis_cluster.wire import exact_json

if TYPE_CHECKING:
    from datetime import datetime

    from starlette.responses import Response

    from aegis_cluster.client.tasks.status import TaskStatus
    from aegis_cluster.client.tasks.timeline import TaskStep
    from aegis_cluster.http.data.calls import HttpCall
    from aegis_cluster.http.ui.watch import ClusterMonitor

TEXT_CHARS_MAX: Final = 20_000
COUNTING_S: Final = 5.0
"""After this time, a count is answered as far as it has come, and the page asks for the rest."""


async def listed(watch: ClusterMonitor, call: HttpCall) -> queue_shapes.TaskList:
    topic = call.topic_name
    asked = call.request.query_params
    if task_id := asked.get("id"):
        _check_id(call, task_id)
        found = [await call.engine.task(task_id).status()]
    else:
        found = await list_tasks(
            call.engine.session,
            topic,
            call.choice("state", *STATES) if asked.get("state") else None,
            count(call),
            asked.get("before") or None,
            call.engine.deadline(None),
            asked.get("function") or None,
            filter_text(call),
        )
    may_change = await may(call, Operation.WRITE, Kind.TOPIC, topic)
    return queue_shapes.TaskList(list(map(_row, found)), may_change)


async def functions(watch: ClusterMonitor, call: HttpCall) -> queue_shapes.TaskFunctions:
    before = call.request.query_params.get("before") or None
    start = Place(call.choice("state", *COUNTED_STATES), before)
    found, incomplete, rest = await summarize(
        call.engine.session, call.topic_name, start=start, seconds=COUNTING_S
    )
    rows = [queue_shapes.TaskFunction(**asdict(summary)) for summary in found]
    return queue_shapes.TaskFunctions(rows, incomplete, rest._asdict() if rest else None)


async def steps(watch: ClusterMonitor, call: HttpCall) -> queue_shapes.TaskSteps:
    task_id = call.request.query_params.get("id", "")
    _check_id(call, task_id)
    task = call.engine.task(task_id)
    run = await task.status()
    rows = list(map(_step, await task.steps()))
    has_running_step = any(row.kind == "step" and row.state == "running" for row in rows)
    if (
        rows
        and not has_running_step
        and run.history
        and run.state in ("running", "retrying", "failed")
    ):
        rows.append(_last_attempt(run, rows[-1].started_at))
    return queue_shapes.TaskSteps(rows)


def _last_attempt(run: TaskStatus, last_step_at: datetime) -> queue_shapes.TaskStep:
    """A step is not stored while it runs, nor if its error ends the attempt."""
    attempt = run.history[-1]
    return queue_shapes.TaskStep(
        "attempt",
        f"Attempt {attempt.number}",
        "running" if run.state == "running" else "failed",
        attempt.started_at or last_step_at,
        attempt.ended_at,
        until=None,
        value=None,
        error=attempt.error or None,
        child=None,
    )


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
        name: _cut(_text(getattr(status, name)))
        for name in ("key", "payload", "progress", "result")
    }
    copied = set(queue_shapes.TaskRow.__struct_fields__) - {"history", *texts}
    same = {name: getattr(status, name) for name in copied}
    return queue_shapes.TaskRow(**same, **texts, history=attempts)


def _step(step: TaskStep) -> queue_shapes.TaskStep:
    copied = set(queue_shapes.TaskStep.__struct_fields__) - {"value"}
    same = {name: getattr(step, name) for name in copied}
    return queue_shapes.TaskStep(**same, value=_text(step.value))


def _text(value: object) -> str | None:
    return None if value is None else exact_json.text_of(jsonable(readable(value)), indent=2)


def _cut(text: str | None) -> str | None:
    return f"{text[:TEXT_CHARS_MAX]}…" if text and len(text) > TEXT_CHARS_MAX else text
