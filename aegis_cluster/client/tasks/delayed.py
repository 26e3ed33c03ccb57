"""Finds and cancels the delayed messages of named tasks.

A named task is identified by a name, since it has no offset until it is due. Its `Submission`
records the enqueueing, and holds the delayed message as a `Schedule`.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.client.connection.coordinators import ask_coordinator
from aegis_cluster.limits import DELAYED_LIST_MAX
from aegis_cluster.wire.messages.delayed import SCHEDULE, CancelDelayed, ListDelayed
from aegis_cluster.wire.messages.tasks import name_in
from aegis_cluster.wire.task_header import header_in

if TYPE_CHECKING:
    from aegis_cluster.client.tasks.calls import TaskClient
    from aegis_cluster.wire.messages.delayed import Schedule, WaitingMessage
    from aegis_cluster.wire.task_header import TaskHeader
    from aegis_cluster.wire.task_records import Submission

DueOrder = tuple[int, int]
"""The due time and the offset by which delayed messages are sorted."""

NEAR_MS: Final = 2_000
"""A message is first looked for from so long before its due time."""
FIRST_PAGE: Final = 16


class DelayedTask(NamedTuple):
    """The delayed message of a task."""

    message: WaitingMessage
    header: TaskHeader
    key: bytes | None
    is_due: bool

    @property
    def name(self) -> str:
        return self.header.terms.name

    @property
    def order(self) -> DueOrder:
        return self.message.due_ms, self.message.offset


class DelayedTaskPage(NamedTuple):
    """The tasks among some delayed messages.

    last: the order of the last message; None if there was none.
    now_ms: the time on the clock of their log.
    """

    tasks: Sequence[DelayedTask]
    last: DueOrder | None
    now_ms: int


def task_in(message: WaitingMessage, now_ms: int = 0) -> DelayedTask | None:
    """Return None for a message that is no task."""
    schedule: Schedule = SCHEDULE.decode(message.schedule)
    if (header := header_in(schedule.headers)) is None or not header.terms.name:
        return None
    is_due = message.due_ms <= now_ms or not (schedule.delay_ms or schedule.at_ms)
    return DelayedTask(message, header, schedule.key, is_due)


async def page(
    calls: TaskClient, after: DueOrder | None, count: int, deadline: float
) -> DelayedTaskPage:
    reply = await ask_coordinator(calls.cluster, ListDelayed(calls.topic, count, after), deadline)
    tasks = [task for message in reply.messages if (task := task_in(message, reply.now_ms))]
    last = (reply.messages[-1].due_ms, reply.messages[-1].offset) if reply.messages else None
    return DelayedTaskPage(tasks, last, reply.now_ms)


async def pages(
    calls: TaskClient, after: DueOrder | None, deadline: float
) -> AsyncGenerator[DelayedTaskPage]:
    """Yield all tasks behind an order, in pages that grow."""
    count = FIRST_PAGE
    while (found := await page(calls, after, count, deadline)).last is not None:
        yield found
        after = found.last
        count = min(8 * count, DELAYED_LIST_MAX)


async def now_ms(calls: TaskClient, deadline: float) -> int:
    """Return the time on the clock by which messages are due."""
    return (await page(calls, None, 1, deadline)).now_ms


def due_ms_of(submission: Submission) -> int | None:
    """Return the time of day for which a task was enqueued; None if it has no delay."""
    schedule: Schedule = SCHEDULE.decode(submission.schedule or b"")
    return schedule.at_ms or (schedule.delay_ms and submission.time_ms + schedule.delay_ms) or None


async def find(calls: TaskClient, submission: Submission, deadline: float) -> DelayedTask | None:
    """Return the delayed message of a task; None if it has arrived or was cancelled."""
    # Wait until the coordinator has passed on all tasks that were enqueued before.
    await calls.until_sent(deadline)
    clock = await ask_coordinator(calls.cluster, ListDelayed(calls.topic, 1), deadline)
    due_ms = (due_ms_of(submission) or submission.time_ms) - clock.wall_ms + clock.now_ms
    near = (max(0, due_ms - NEAR_MS), 0)
    for after in (near, None):  # the clocks may differ by more
        async with aclosing(pages(calls, after, deadline)) as found_pages:
            async for found in found_pages:
                for task in found.tasks:
                    if task.name == name_in(submission.key):
                        return task
                if after is None and found.last is not None and found.last >= near:
                    return None
    return None


async def withdraw(calls: TaskClient, message: WaitingMessage, deadline: float) -> bool:
    """Cancel a delayed message. Returns False if it is too late for that."""
    request = CancelDelayed(calls.topic, message.offset, message.stored_ms)
    return (await ask_coordinator(calls.cluster, request, deadline)).in_time
