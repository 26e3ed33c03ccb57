"""Describes the history of a workflow to its callers and operators."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Literal, cast

from aegis_cluster.client.message import from_ms, now_ms
from aegis_cluster.client.tasks.ids import id_named
from aegis_cluster.client.tasks.results import decode_value
from aegis_cluster.wire.messages.tasks import State, name_in
from aegis_cluster.wire.messages.workflows import (
    CANCEL_SIGNAL,
    ENTRY,
    STORED_ERROR,
    AskHistory,
    EntryKind,
    EntryState,
    Role,
    Stamp,
)
from aegis_cluster.wire.task_records import Failure

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import datetime

    from aegis_cluster.client.tasks.calls import TaskClient
    from aegis_cluster.client.tasks.status import TaskStatus
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.messages.tasks import RunningStep
    from aegis_cluster.wire.messages.workflows import Entry, StoredEntry


@dataclass(frozen=True, slots=True)
class TaskStep:
    """One line in the timeline of a workflow.

    kind: a call of the workflow, or a `"signal"` that was sent to it.
    state: `"done"`, `"waiting"`, `"failed"`, `"cancelled"` with its workflow, or `"abandoned"` if
        the workflow has cancelled the call, or has ended in another way. A signal is `"waiting"`
        until a wait receives it, and `"unused"` if none will. A child may also be `"running"`,
        `"retrying"` or `"expired"`. A step is `"running"` after about a second, and `"waiting"`,
        with its error, if it will be tried again. A wait that no signal has ended is `"timed out"`.
    until: when a sleep or a timeout ends, or a step is tried again.
    value: a result, or the value of a signal.
    child: the ID of a spawned task.
    """

    kind: Literal["step", "sleep", "wait", "spawn", "signal"]
    name: str
    state: str
    started_at: datetime
    ended_at: datetime | None = None
    until: datetime | None = None
    value: Any = None
    error: str | None = None
    child: str | None = None


async def timeline(
    calls: TaskClient, key: str, deadline: float, at: tuple[LogId, int] | None = None
) -> list[TaskStep]:
    """Read a timeline.

    at: the task's position, for the steps that it is running.
    """
    reply = await calls.ask(AskHistory, key, at, deadline=deadline)
    return steps_in(reply.history, reply.running)


def steps_in(history: Sequence[StoredEntry], running: Sequence[RunningStep] = ()) -> list[TaskStep]:
    """Return a line for each call and signal, in the order in which they were first stored."""
    lines: dict[object, TaskStep] = {}
    spawns: dict[object, object] = {}
    for stored in history:
        entry = ENTRY.decode(stored.data)
        at = from_ms(stored.time_ms)
        place: object = (entry.kind, entry.name, entry.occurrence)
        stamp = Stamp.of(entry)
        if stamp is not None and stamp.role is Role.PAUSE:
            place = (EntryKind.STEP, entry.name, entry.occurrence)
            lines[place] = _retrying(entry, stored, lines.get(place))
        elif entry.kind is EntryKind.SIGNAL:
            if entry.state is EntryState.DONE and entry.name != CANCEL_SIGNAL:
                value = decode_value(entry.value)
                lines[entry.name, entry.signal] = TaskStep(
                    "signal", entry.name, "waiting", at, value=value
                )
        elif entry.kind is EntryKind.REPORT:
            place = spawns.get(entry.children[0][::2])
            if place is not None and lines[place].state != EntryState.DONE:
                lines[place] = _reported(lines[place], entry, at)
        elif entry.kind not in (EntryKind.JOIN, EntryKind.TIMER, EntryKind.KEEP):
            line = _line(entry, stored, lines.get(place))
            if entry.children:
                spawns[entry.children[0][::2]] = place
            if (signal := lines.get((entry.name, entry.signal))) is not None:
                lines[entry.name, entry.signal] = replace(signal, state="done", ended_at=at)
                line = replace(line, value=signal.value)
            lines[place] = line
    for step in running:
        place = (EntryKind.STEP, step.name, step.occurrence)
        begun = TaskStep("step", step.name, "waiting", from_ms(now_ms() - step.for_ms))
        if (line := lines.get(place, begun)).state == "waiting":  # or it has just ended
            lines[place] = replace(line, state="running", until=None)
    return list(lines.values())


def as_of_run(step: TaskStep, run: TaskStatus) -> TaskStep:
    """Close a line that was open when its workflow ended. The history has no entry for that."""
    if not run.is_final or step.child:
        return step
    if step.kind == "signal":  # a failed workflow may be retried, and receive it
        is_unused = step.state == "waiting" and run.state != "failed"
        return replace(step, state="unused") if is_unused else step
    # A sleep counts as done once its time has passed, which it also does after a cancellation.
    was_asleep = step.kind == "sleep" and run.state == "cancelled"
    if step.state != "waiting" and not (was_asleep and _is_later(step.ended_at, run.finished_at)):
        return step
    state = "cancelled" if run.state == "cancelled" else "abandoned"
    return replace(step, state=state, ended_at=run.finished_at)


def _is_later(one: datetime | None, other: datetime | None) -> bool:
    return one is not None and other is not None and one > other


def as_of_child(step: TaskStep, child: TaskStatus, run: TaskStatus) -> TaskStep:
    """Update the line of a child. Its parent hears only of its end, and only while it lives."""
    is_report_due = child.is_final and not run.is_final
    if is_report_due or child.state in ("unknown", "delayed", "waiting"):
        return step
    state = "done" if child.state == "succeeded" else child.state
    error = child.error if child.state in ("failed", "retrying") else None
    return replace(step, state=state, ended_at=child.finished_at, value=child.result, error=error)


def _line(entry: Entry, stored: StoredEntry, earlier: TaskStep | None) -> TaskStep:
    kind = cast("Any", entry.kind.value)
    started_at = from_ms(stored.time_ms - entry.took_ms)
    line = earlier or TaskStep(kind, entry.name, "", started_at)
    line = replace(line, state=entry.state.value, ended_at=from_ms(stored.time_ms), error=None)
    if entry.kind is EntryKind.STEP:
        line = replace(line, until=None)
    if entry.state is EntryState.FAILED and entry.kind is EntryKind.WAIT and not entry.signal:
        return replace(line, state="timed out")
    if entry.state is EntryState.FAILED:
        return replace(line, error=STORED_ERROR.decode(entry.value).line)
    if entry.state is EntryState.WAITING:
        until = None if entry.timer_ms is None else from_ms(stored.time_ms + entry.timer_ms)
        if entry.kind is EntryKind.SLEEP and not stored.left_ms:
            return replace(line, state="done", ended_at=until, until=until)
        return replace(line, ended_at=None, until=until)
    if entry.children and entry.state is EntryState.DONE:
        topic, _, key = entry.children[0]
        return replace(line, state="waiting", ended_at=None, child=id_named(topic, name_in(key)))
    return replace(line, value=decode_value(entry.value))


def _retrying(pause: Entry, stored: StoredEntry, earlier: TaskStep | None) -> TaskStep:
    line = earlier or TaskStep("step", pause.name, "waiting", from_ms(stored.time_ms))
    if not pause.value:  # its first try has begun
        return line
    until = from_ms(stored.time_ms + (pause.timer_ms or 0))
    return replace(line, until=until, error=STORED_ERROR.decode(pause.value).line)


def _reported(line: TaskStep, report: Entry, at: datetime) -> TaskStep:
    if report.name == State.WAITING:
        return replace(line, state="waiting", ended_at=None, error=None)
    if report.name == State.SUCCEEDED:
        return replace(
            line, state="done", ended_at=at, value=decode_value(report.value), error=None
        )
    if report.name == State.FAILED or (report.name == State.UNKNOWN and report.value):
        return replace(line, state="failed", ended_at=at, error=Failure.decode(report.value).error)
    state = "cancelled" if report.name == State.CANCELLED else "expired"
    return replace(line, state=state, ended_at=at)
