"""Lists the tasks of a topic, by reading its delayed messages, and then the topic backwards."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from typing import TYPE_CHECKING, Final, get_args

from aegis_cluster.basics.options import one_of, refusal
from aegis_cluster.client.connection.coordinators import ask_coordinator, exists
from aegis_cluster.client.message import now_ms
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.client.subscriptions.record_reader import RecordReader
from aegis_cluster.client.tasks.calls import calls_for_reading
from aegis_cluster.client.tasks.ids import id_at, id_named, parse_id
from aegis_cluster.client.tasks.status import (
    DELAYED,
    TaskState,
    TaskStatus,
    sight,
    status_of,
    with_expiry,
)
from aegis_cluster.errors import RequestTimeout
from aegis_cluster.ids import LATER_TOPIC
from aegis_cluster.limits import KIB
from aegis_cluster.wire.messages.delayed import SCHEDULE, ListLater
from aegis_cluster.wire.messages.tasks import RETRYING, RUNNING, SUCCEEDED, WAITING, AskTasks
from aegis_cluster.wire.task_header import header_in

if TYPE_CHECKING:
    from aegis_cluster.client.session import Session
    from aegis_cluster.client.tasks.calls import TaskCalls
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.records import Record

    Page = Sequence[tuple[str, Record | None]]
    """IDs, with the messages that have arrived."""

STATES: Final[tuple[str, ...]] = get_args(TaskState)[:-1]
PAGE: Final = 200
FETCH_BYTES: Final = 64 * KIB


async def list_tasks(
    session: Session, topic: str, state: str | None, limit: int, before: str | None, deadline: float
) -> list[TaskStatus]:
    """See `engine.list_tasks`."""
    if state is not None and state not in STATES:
        raise refusal("state", state, one_of(*STATES).allowed)
    await session.cluster.look_again(topic, deadline)
    await session.cluster.topic(topic, deadline)
    calls = await calls_for_reading(session, topic, deadline)
    if calls is None or not await exists(session.cluster, deadline, LATER_TOPIC):
        return []
    found: dict[str, TaskStatus] = {}
    async with aclosing(_pages(calls, state, deadline)) as pages:
        async for page in pages:
            ids = [task_id for task_id, _ in page]
            if before is not None:
                page = page[ids.index(before) + 1 :] if before in ids else ()
                before = None if before in ids else before
            wanted = page if state else page[: limit - len(found)]
            calls_of_page = (_status(session, calls, *task, deadline) for task in wanted)
            for status in await asyncio.gather(*calls_of_page):
                if state in (None, status.state) and status.state != "unknown":
                    found[status.id] = status
            if len(found) >= limit:
                break
            if session.cluster.now() >= deadline:
                raise RequestTimeout(f"The tasks of {topic} were not all searched in time.")
    return list(found.values())[:limit]


async def _status(
    session: Session, calls: TaskCalls, task_id: str, record: Record | None, deadline: float
) -> TaskStatus:
    task = parse_id(task_id)
    if task is None:
        return TaskStatus(task_id, "unknown")
    sighting = await with_expiry(
        session, calls, await sight(calls, task, deadline, record), deadline
    )
    return status_of(task_id, sighting, session.time_at(now_ms()))


async def _pages(calls: TaskCalls, state: str | None, deadline: float) -> AsyncGenerator[Page]:
    if state in (None, DELAYED, WAITING):
        await calls.until_sent(deadline)
        after = None
        while True:
            request = ListLater(calls.topic, PAGE, after)
            later = await ask_coordinator(calls.cluster, request, deadline)
            rows = later.messages
            headers = [header_in(SCHEDULE.decode(row.schedule).headers) for row in rows]
            yield [(id_named(calls.topic, it.terms.name), None) for it in headers if it]
            # Those that are due come first, and only they can count as waiting.
            if not rows or (state == WAITING and rows[-1].due_ms > later.now_ms):
                break
            after = (rows[-1].due_ms, rows[-1].offset)
    if state != DELAYED:
        async with aclosing(
            _newest_first(calls, await _spans(calls, state, deadline), deadline)
        ) as pages:
            async for page in pages:
                yield page


async def _spans(
    calls: TaskCalls, state: str | None, deadline: float
) -> dict[LogId, Sequence[int]]:
    """Return the offsets of each log at which tasks in this state can be."""
    ends = await list_offsets(calls.cluster, calls.topic, deadline)
    partitions = calls.cluster.metadata.topic(calls.topic).partitions
    reach = {it.log: it for it in (await calls.ask(AskTasks, (), deadline=deadline)).reach}
    spans: dict[LogId, Sequence[int]] = {}
    for number, offsets in ends.items():
        log = partitions[number].log_id
        first = offsets.log_start
        end = offsets.last_stable_offset
        queue = reach.get(log)
        if state in (RUNNING, RETRYING):
            spans[log] = [at for at in (queue.open if queue else ()) if first <= at < end]
        elif state == WAITING:
            spans[log] = range(max(first, queue.first if queue else 0), end)
        else:
            has_run = state in (SUCCEEDED, "failed")
            spans[log] = range(first, min(end, queue.end if queue else 0) if has_run else end)
    return spans


async def _newest_first(
    calls: TaskCalls, spans: dict[LogId, Sequence[int]], deadline: float
) -> AsyncGenerator[Page]:
    """Merge the partitions by the timestamps of their tasks."""
    reader = RecordReader(calls.cluster, calls.topic)
    reader.fetch_bytes = FETCH_BYTES
    read: dict[LogId, list[Record]] = {log: [] for log in spans}
    while any(spans.values()) or any(read.values()):
        for log, span in spans.items():
            if span and len(read[log]) < PAGE:
                last = span[-PAGE:]
                spans[log] = span[:-PAGE]
                runs = [last] if isinstance(last, range) else [(offset,) for offset in last]
                records = [
                    r for run in runs for r in await reader.read(log, run[0], run[-1] + 1, deadline)
                ]
                read[log][:0] = [record for record in records if header_in(record.headers)]
        page: list[tuple[str, Record]] = []
        while len(page) < PAGE and all(read[log] or not spans[log] for log in spans):
            heads = [(records[-1].timestamp_ms, log) for log, records in read.items() if records]
            if not heads:
                break
            log = max(heads)[1]
            page.append((id_of(calls.topic, log, record := read[log].pop()), record))
        yield page


def id_of(topic: str, log: LogId, record: Record) -> str:
    header = header_in(record.headers)
    if header is not None and header.terms.name:
        return id_named(topic, header.terms.name)
    return id_at(topic, log, record.offset, record.timestamp_ms)
