"""`aegis task enqueue | list | functions | show | result | signal | cancel | retry | dismiss`."""

from __future__ import annotations

from dataclasses import asdict
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import click

from aegis_cluster.cli.app import CommandFailed
from aegis_cluster.cli.confirmation import confirm, yes_option
from aegis_cluster.cli.connection import Output, as_seconds, cluster_command, json_option
from aegis_cluster.cli.consumers.task_json import status_to_json, steps_to_json
from aegis_cluster.cli.output.tables import show
from aegis_cluster.cli.output.terminal import note, say, write_exact_json
from aegis_cluster.client.message_json import jsonable, readable
from aegis_cluster.client.tasks.functions import COUNTED_STATES, summarize
from aegis_cluster.client.tasks.listing import STATES
from aegis_cluster.wire import exact_json
from aegis_cluster.wire.task_header import FUNCTION_HEADER, PRIORITIES

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine, Task, TaskStatus, TaskStep
    from aegis_cluster.basics.quantities import Seconds

ERROR_CHARS: Final = 60

_duration: Final = partial(click.option, callback=as_seconds, metavar="DURATION")


@click.group()
def task() -> None:
    """Enqueue, list, inspect, signal, cancel and retry tasks."""


@task.command()
@click.argument("topic")
@click.argument("payload", default="null")
@click.option("--function", metavar="NAME", help="The task of a TaskQueue to call.")
@click.option("--key", help="The key for per-key limits and fair scheduling.")
@click.option("--priority", type=click.Choice(PRIORITIES), help="Default: normal.")
@click.option(
    "--unique", metavar="NAME", help="Do not enqueue if a task with this unique name is waiting."
)
@click.option(
    "--id", "id_", metavar="ID", help="Do not enqueue if the task TOPIC:ID already exists."
)
@_duration("--delay", help="Delay the task by this time, such as 10m.")
@_duration("--expires", help="Start no attempt after this time.")
@cluster_command()
async def enqueue(
    engine: StreamingEngine,
    topic: str,
    payload: str,
    id_: str | None,
    function: str | None,
    **options: Any,
) -> Output:
    """Enqueue a task with the JSON value PAYLOAD, and print its ID.

    With --function, PAYLOAD is an object with the function's arguments.

    \b
    Examples:
      aegis task enqueue reports '{"month": 5}' --function build
      aegis task enqueue reports '{"month": 5}' --priority high --unique may
    """
    value = _json_in(payload, "PAYLOAD")
    if function is not None:
        value = {} if value is None else value
        if not (function and isinstance(value, dict)):
            raise click.UsageError("Give a function's name, and its arguments as a JSON object.")
        options["headers"] = {FUNCTION_HEADER: function}
    handle = await engine.enqueue(topic, value, id=id_, **options)
    return {"id": handle.id, "is_new": handle.is_new}, handle.id


def _json_in(text: str, what: str) -> Any:
    try:
        return exact_json.read(text.encode())
    except ValueError as error:
        raise click.UsageError(f"{what} is not JSON: {error}. Write text as '\"text\"'.") from None


@task.command("list")
@click.argument("topic")
@click.option("--state", type=click.Choice(STATES), help="Only tasks in this state.")
@click.option("--function", metavar="NAME", help="Only the calls of this function.")
@click.option("--count", type=click.IntRange(min=1), default=20, help="At most this many tasks.")
@click.option("--before", metavar="ID", help="Continue after this task of the previous page.")
@cluster_command(with_json=False)
@json_option
async def list_command(
    engine: StreamingEngine,
    topic: str,
    *,
    state: Any,
    function: str | None,
    count: int,
    before: str | None,
    as_json: bool,
) -> None:
    """List the tasks of TOPIC: the delayed ones, and then the newest.

    \b
    Examples:
      aegis task list reports
      aegis task list reports --state failed --json
    """
    listed = await engine.list_tasks(topic, state, count, function=function, before=before)
    if as_json:
        write_exact_json(list(map(status_to_json, listed)))
        return
    rows = [
        (
            task_status.id,
            task_status.function or "",
            task_status.state,
            task_status.priority,
            task_status.attempts,
            _time(task_status.enqueued_at),
            (task_status.error or "")[:ERROR_CHARS] or task_status.waiting_reason or "",
        )
        for task_status in listed
    ]
    empty = f"{topic} has no such tasks."
    columns = ("id", "function", "state", "priority", "attempts", "enqueued", "error")
    if not any(task_status.function for task_status in listed):
        show(columns[:1] + columns[2:], [row[:1] + row[2:] for row in rows], empty=empty)
    else:
        show(columns, rows)


@task.command()
@click.argument("topic")
@click.option(
    "--count",
    type=click.IntRange(min=1),
    help="At most this many tasks of each state. Default: all.",
)
@cluster_command()
async def functions(engine: StreamingEngine, topic: str, count: int | None) -> Output:
    """Count the tasks of TOPIC by function and state, and show how long their attempts took.

    \b
    Example:
      aegis task functions reports
    """
    found, incomplete, _ = await summarize(engine.session, topic, count)
    if incomplete:
        note(f"More than {count:,} tasks are {' and '.join(incomplete)}; --count counts more.")
    rows = [
        (
            summary.function or "",
            *summary.counts.values(),
            _seconds(summary.median_seconds),
            _seconds(summary.max_seconds),
        )
        for summary in found
    ]
    columns = ("function", *COUNTED_STATES, "median", "longest")
    value = {"functions": list(map(asdict, found)), "incomplete": incomplete}
    return value, partial(show, columns, rows, empty=f"{topic} has no tasks.")


@task.command("show")
@click.argument("task_id", metavar="ID")
@cluster_command(with_json=False)
@json_option
async def show_command(engine: StreamingEngine, task_id: str, as_json: bool) -> None:
    """Show the state, attempts, progress, result and error of a task. It fails for an unknown ID.

    A workflow also has its timeline, and says what it waits for.

    \b
    Example:
      aegis task show reports:4.17.d6b2a3f0
    """
    status = await engine.task(task_id).status()
    steps = await engine.task(task_id).steps()
    if as_json:
        write_exact_json(status_to_json(status) | {"steps": steps_to_json(steps)})
    if status.state == "unknown":
        raise CommandFailed(f"The task {task_id} is unknown. `aegis task list TOPIC` shows IDs.")
    if not as_json:
        _show(status, steps)


@task.command()
@click.argument("task_id", metavar="ID")
@_duration("--wait", help="The longest time to wait. Default: no limit.")
@cluster_command(with_json=False)
@json_option
async def result(
    engine: StreamingEngine, task_id: str, wait: Seconds | None, as_json: bool
) -> None:
    """Wait for a task, and print its result as JSON. It fails if the task has none.

    \b
    Example:
      aegis task result reports:4.17.d6b2a3f0 --wait 30s
    """
    value = jsonable(await engine.task(task_id).result(wait))
    write_exact_json({"id": task_id, "result": value} if as_json else value)


@task.command()
@click.argument("task_id", metavar="ID")
@click.argument("name")
@click.argument("value", default="null")
@click.option(
    "--id", "id_", metavar="KEY", help="Do not send if a signal NAME already had this key."
)
@cluster_command()
async def signal(
    engine: StreamingEngine, task_id: str, name: str, value: str, id_: str | None
) -> Output:
    """Send the signal NAME with the JSON value VALUE to a workflow. It fails if that has ended.

    The signal is kept until the workflow waits for it.

    \b
    Example:
      aegis task signal orders:4.17.d6b2a3f0 address '"Main Street 1"'
    """
    handle = engine.task(task_id)
    if not await handle.signal(name, _json_in(value, "VALUE"), id=id_):
        state = (await handle.status()).state
        raise CommandFailed(f"The state of {task_id} is {state}; the signal was not stored.")
    return {"id": task_id, "signal": name, "stored": True}, f"sent {name} to {task_id}"


@task.command()
@click.argument("task_id", metavar="ID|TOPIC")
@click.option("--key", help="Cancel all unfinished tasks of TOPIC with this key.")
@click.option("--force", is_flag=True, help="Cancel a workflow at once, without its clean-up.")
@yes_option
@cluster_command()
async def cancel(
    engine: StreamingEngine, task_id: str, key: str | None, force: bool, yes: bool
) -> Output:
    """Cancel a task that is delayed, waiting or running. It fails if the task has finished. A
    workflow that has begun runs its clean-up first.

    \b
    Examples:
      aegis task cancel reports:4.17.d6b2a3f0
      aegis task cancel reports --key customer-7 --yes
    """
    if key is not None:
        if force:
            raise click.UsageError("--force is for a single task. Give its ID, without --key.")
        return await _cancel_by_key(engine, task_id, key, yes=yes)
    handle = engine.task(task_id)
    if not yes:
        confirm(f"Cancel the task {task_id}? It cannot be retried afterwards.")
    is_accepted = await handle.cancel(force=force)
    status = await handle.status()
    if not is_accepted:
        raise CommandFailed(f"{task_id} has {status.state}; it was not cancelled.")
    later = f"{task_id} is cancelled once a worker has run its clean-up; --force skips that"
    return {"id": task_id, "cancelled": True}, f"cancelled {task_id}" if status.is_final else later


async def _cancel_by_key(engine: StreamingEngine, topic: str, key: str, *, yes: bool) -> Output:
    if ":" in topic:
        raise click.UsageError("With --key, give the topic, and not the ID of a task.")
    if not yes:
        confirm(f"Cancel all unfinished tasks of {topic} with the key {key!r}?")
    count = await engine.cancel_tasks(topic, key=key.encode(errors="surrogateescape"))
    return {"topic": topic, "key": key, "cancelled": count}, f"cancelled {count}"


@task.command()
@click.argument("task_id", metavar="ID")
@cluster_command()
async def retry(engine: StreamingEngine, task_id: str) -> Output:
    """Run a failed task again, with all its attempts. It fails for a task in another state.

    \b
    Example:
      aegis task retry reports:4.17.d6b2a3f0
    """
    handle = engine.task(task_id)
    if not await handle.retry():
        raise await _not_failed(handle, "retried")
    return {"id": task_id, "retried": True}, f"retried {task_id}"


@task.command()
@click.argument("task_id", metavar="ID")
@yes_option
@cluster_command()
async def dismiss(engine: StreamingEngine, task_id: str, yes: bool) -> Output:
    """Discard a failed task, which becomes cancelled. It fails for a task in another state.

    \b
    Example:
      aegis task dismiss reports:4.17.d6b2a3f0 --yes
    """
    handle = engine.task(task_id)
    if not yes:
        confirm(f"Discard the task {task_id}? It cannot be retried afterwards.")
    if not await handle.dismiss():
        raise await _not_failed(handle, "dismissed")
    return {"id": task_id, "dismissed": True}, f"dismissed {task_id}"


async def _not_failed(handle: Task, verb: str) -> CommandFailed:
    state = (await handle.status()).state
    return CommandFailed(f"The state of {handle.id} is {state}; only a failed task can be {verb}.")


def _show(status: TaskStatus, steps: list[TaskStep]) -> None:
    values = {name: getattr(status, name) for name in ("key", "payload", "progress", "result")}
    times = {
        "enqueued": status.enqueued_at,
        "due": status.due_at,
        "expires": status.expires_at,
        "started": status.started_at,
        "finished": status.finished_at,
    }
    lines = {"id": status.id} | ({"function": status.function} if status.function else {})
    lines["state"] = status.state
    if status.waiting_reason:
        lines["reason"] = status.waiting_reason
    lines["priority"] = status.priority
    lines["attempts"] = str(status.attempts)
    lines |= {name: _time(time) for name, time in times.items() if time}
    lines |= {name: _text(value) for name, value in values.items() if value is not None}
    if status.error:
        lines |= {"error": status.error}
    say(*(f"{name:<9} {text}" for name, text in lines.items()))
    if steps:
        say("")
        columns = ("started", "kind", "name", "state", "ended", "details")
        show(columns, list(map(_step_row, steps)))
    if status.history:
        say("")
        rows = [
            (
                attempt.number,
                attempt.worker,
                _time(attempt.started_at),
                _seconds(attempt.seconds),
                attempt.error[:ERROR_CHARS],
            )
            for attempt in status.history
        ]
        show(("attempt", "worker", "started", "took", "error"), rows)
    if status.traceback:
        say("", *status.traceback.splitlines())


def _step_row(step: TaskStep) -> tuple[str, ...]:
    until = f"until {_time(step.until)}" if step.until and not step.ended_at else ""
    value = "" if step.value is None else _text(step.value)
    outcome = step.error or value or until
    if len(outcome) > ERROR_CHARS:
        outcome = f"{outcome[:ERROR_CHARS]}…"
    details = " ".join(filter(None, (step.child, outcome)))
    return _time(step.started_at), step.kind, step.name, step.state, _time(step.ended_at), details


def _text(value: object) -> str:
    return exact_json.text_of(jsonable(readable(value)))


def _seconds(seconds: float | None) -> str:
    return "" if seconds is None else f"{seconds:,.3f}s"


def _time(time: datetime | None) -> str:
    return "" if time is None else time.astimezone(UTC).isoformat(timespec="seconds")
