"""Plans one round (iteration) of the scheduler of delayed messages, in the helper thread.

The timetable is the index of these messages by due time, on the monotonic clock `lived_ms`. A
target is a destination topic, and an outbox batch has the due messages for one of its partitions.
The timetable also holds staged tasks, which a transaction has enqueued, and `FILED` task results,
which are never delivered.

The rules it protects: no message is sent before its time, and none is both sent and cancelled. Each
log has one outbox batch at a time, so a partition that takes nothing holds up no other. Only a
batch from before its topic grew does, since later messages of its keys go to other partitions.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.broker.delayed.commands import Cancel, CopyForward, Send, Sent
from aegis_cluster.broker.delayed.departures import DepartingTask, departing_tasks
from aegis_cluster.broker.delayed.timetable import (
    CANCELLED,
    FILED,
    SENDING,
    STAGED,
    WAITING,
    within,
)
from aegis_cluster.limits import KIB, MIB, TASKS_AT_ONCE_MAX
from aegis_cluster.wire.batch import encode_batch
from aegis_cluster.wire.messages.delayed import SCHEDULE

if TYPE_CHECKING:
    from aegis_cluster.broker.delayed.commands import ClockReading, Decision, TimetableEntry
    from aegis_cluster.broker.delayed.timetable import TargetTopic, Timetable
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.batch import Row
    from aegis_cluster.wire.messages.delayed import CancelDelayed

BATCH_MESSAGES = 1_000
BATCH_BYTES: Final = 256 * KIB
ROUND_MESSAGES: Final = 4_000
ROUND_BYTES: Final = 2 * MIB
"""The most bytes that one round sends, drops or reads, so that a round takes some tens of
milliseconds."""
KEEP_BYTES = 128 * KIB
"""The most bytes that one round copies to the end of the log."""
NEVER: Final = 2**63 - 1


class Route(NamedTuple):
    """Where the messages for a target go.

    logs: by partition; empty if the topic was deleted.
    """

    logs: tuple[LogId, ...] = ()
    compression: str = "none"
    has_grown: bool = False


class RoundInputs(NamedTuple):
    """The scheduler's state at the start of a round.

    routes: lacks targets that are new.
    arrived: the logs whose outbox batches are committed there.
    held: those whose outbox batch is on its way, or waits for another attempt.
    horizon: the log before this offset should become unnecessary.
    """

    now: ClockReading
    routes: Mapping[LogId, Route]
    cancels: Sequence[CancelDelayed]
    arrived: Collection[LogId]
    held: Collection[LogId]
    horizon: int
    only_own: Mapping[int, str] = {}
    """By their positions in `cancels`, the cancels of users who may delete only their own
    messages."""
    is_enforced: bool = False
    forwarded: Collection[int] = ()
    """The staged tasks that their coordinators have stored."""
    forwarding: Collection[LogId] = ()
    """The targets whose staged tasks are on their way, or wait for another attempt."""
    refused: Collection[LogId] = ()
    """The logs that will never take their outbox batches, because their topic has grown."""


class DueBatch(NamedTuple):
    """A batch of due messages.

    first: its first message, which names its log and the frame that has decided it.
    tasks: those of its messages that are tasks with a caller-chosen id (named tasks).
    partitions: the topic's number of partitions.
    is_placed: whether that number puts all its messages into its log.
    """

    first: TimetableEntry
    batch: bytes
    tasks: Sequence[DepartingTask] = ()
    partitions: int = 1
    is_placed: bool = True


@dataclass(slots=True)
class RoundPlan:
    """The decisions of one round.

    commands: for one frame.
    in_time: the answer to each cancel, once they are committed.
    due_batches: those of earlier rounds that should be sent now.
    next_ms: when to plan again.
    needed_from: the first offset that the log needs.
    """

    targets: dict[LogId, TargetTopic]
    needed_from: int
    commands: list[Decision] = field(default_factory=list)
    in_time: list[bool] = field(default_factory=list)
    due_batches: list[DueBatch] = field(default_factory=list)
    dropped: int = 0
    next_ms: int = NEVER
    foreign: set[int] = field(default_factory=set)
    """The cancellations of `RoundInputs.only_own` that name another user's message."""
    cancelled_tasks: dict[LogId, list[DepartingTask]] = field(default_factory=dict)
    """By target, the named tasks whose messages the commands cancel."""
    staged: list[list[TimetableEntry]] = field(default_factory=list)
    """The tasks to forward now, by topic."""


def plan_round(timetable: Timetable, inputs: RoundInputs) -> RoundPlan:
    """The timetable must have all earlier decisions. Raises its errors."""
    plan = RoundPlan(timetable.targets(), timetable.needed_from())
    for target, known in plan.targets.items():
        route = inputs.routes.get(target)
        if route is not None and route.logs and len(route.logs) != known.partitions:
            timetable.sort_by(target, len(route.logs))
    # Copies come first, so that the other commands of the frame change them.
    # `within` takes the first entries that fit into a number of bytes.
    plan.commands += map(CopyForward, within(timetable.before(inputs.horizon), KEEP_BYTES))
    for target, route in inputs.routes.items():
        if not route.logs and (filed := timetable.with_task_rows(target)):
            plan.commands.append(Cancel(filed))
    _forward_staged(timetable, inputs, plan)
    cancelled = _cancel(timetable, inputs, plan)
    _send_due(timetable, inputs, plan, _ship(timetable, inputs, plan), cancelled)
    return plan


def _forward_staged(timetable: Timetable, inputs: RoundInputs, plan: RoundPlan) -> None:
    if inputs.forwarded:
        plan.commands.append(Cancel(sorted(inputs.forwarded)))
    for target, route in inputs.routes.items():
        if target in inputs.forwarding:
            continue
        staged = (entry for entry in timetable.staged(target) if entry.id not in inputs.forwarded)
        entries = within(islice(staged, TASKS_AT_ONCE_MAX), BATCH_BYTES)
        if not route.logs:
            _drop(plan, [entry.id for entry in entries])
        elif entries:
            plan.staged.append(entries)


def _cancel(timetable: Timetable, inputs: RoundInputs, plan: RoundPlan) -> set[int]:
    cancelled = set()
    for place, request in enumerate(inputs.cancels):
        entry = timetable.get(request.offset)
        named = request.topic, request.stored_ms
        if (
            entry is None
            or entry.state in (FILED, STAGED)
            or (entry.topic, entry.stored_ms) != named
        ):
            plan.in_time.append(False)
            continue
        plan.in_time.append(entry.state != SENDING)
        if entry.state in (SENDING, CANCELLED):
            continue
        user = inputs.only_own.get(place)
        schedule = SCHEDULE.decode(entry.schedule)
        if user is not None and schedule.owner not in ("", user):
            plan.foreign.add(place)
        if not (inputs.is_enforced and place in plan.foreign):
            cancelled.add(entry.id)
            if tasks := departing_tasks(timetable, [(entry, schedule.headers)]):
                plan.cancelled_tasks.setdefault(entry.target, []).extend(tasks)
    if cancelled:
        plan.commands.append(Cancel(sorted(cancelled)))
    return cancelled


def _ship(timetable: Timetable, inputs: RoundInputs, plan: RoundPlan) -> set[LogId]:
    """End the outbox batches that have arrived, and read those to send. Returns the logs that
    can get no new one."""
    busy = set()
    size = 0
    for first in timetable.due_batches():
        log = first.log
        route = inputs.routes.get(first.target)
        assert log is not None
        if log in inputs.arrived:
            plan.commands.append(Sent(log))
            continue
        busy.add(log)
        if route is None:
            continue
        is_placed = _is_placed(timetable, log, route)
        if not is_placed:
            busy.update(route.logs)
        if log in inputs.held:
            continue
        if log in inputs.refused:
            busy.update(route.logs)
            plan.commands += map(_taken_back, timetable.due_batch(log))
        elif not route.logs:
            _drop(plan, [entry.id for entry in timetable.due_batch(log)])
        elif size < ROUND_BYTES:
            entries = list(timetable.due_batch(log))
            rows = [_row_of(entry, inputs.now) for entry in entries]
            tasks = departing_tasks(timetable, zip(entries, (row[3] for row in rows), strict=True))
            batch = encode_batch(rows, compression=route.compression)
            plan.due_batches.append(
                DueBatch(first, batch, tuple(tasks), len(route.logs), is_placed)
            )
            size += len(batch) + len(rows) * (ROUND_BYTES // ROUND_MESSAGES)
        else:
            plan.next_ms = 0
    return busy


def _is_placed(timetable: Timetable, log: LogId, route: Route) -> bool:
    if not route.logs:
        return True
    if log not in route.logs:  # an earlier leader had newer metadata
        return False
    return not route.has_grown or timetable.is_placed(log, route.logs.index(log), len(route.logs))


def _taken_back(entry: TimetableEntry) -> CopyForward:
    return CopyForward(entry._replace(state=WAITING, log=None, term=0, frame=0))


def _row_of(entry: TimetableEntry, now: ClockReading) -> Row:
    schedule = SCHEDULE.decode(entry.schedule)
    timestamp_ms = max(0, now.wall_ms) if schedule.timestamp_ms is None else schedule.timestamp_ms
    return timestamp_ms, schedule.key, schedule.value, schedule.headers


def _send_due(
    timetable: Timetable,
    inputs: RoundInputs,
    plan: RoundPlan,
    busy: set[LogId],
    cancelled: set[int],
) -> None:
    left = ROUND_MESSAGES
    now_ms = inputs.now.lived_ms
    has_gone = any(
        not route.logs and target in plan.targets and plan.targets[target].waiting
        for target, route in inputs.routes.items()
    )
    # The first waiting message of each partition, by due time.
    for target, partition, due_ms in timetable.heads():
        route = inputs.routes.get(target)
        if route is None:
            continue
        if not route.logs:
            orphaned = timetable.due(
                target, partition, NEVER, max(0, ROUND_MESSAGES - plan.dropped)
            )
            _drop(plan, [message for message, _ in orphaned if message not in cancelled])
        elif route.logs[partition] in busy:
            continue
        elif due_ms > now_ms or left <= 0:
            plan.next_ms = min(plan.next_ms, due_ms)
            if not has_gone:
                return
        else:
            due = timetable.due(target, partition, now_ms, BATCH_MESSAGES)
            if messages := _fitting([row for row in due if row[0] not in cancelled]):
                plan.commands.append(Send(route.logs[partition], messages))
                left -= len(messages)


def _fitting(due: list[tuple[int, int]]) -> list[int]:
    """Return the ids of the first messages that fit into an outbox batch, and at least one."""
    messages: list[int] = []
    left = BATCH_BYTES
    for message, size in due:
        left -= size
        if left < 0 and messages:
            break
        messages.append(message)
    return messages


def _drop(plan: RoundPlan, messages: list[int]) -> None:
    if messages:
        plan.commands.append(Cancel(messages))
        plan.dropped += len(messages)
