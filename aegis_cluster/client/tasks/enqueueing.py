"""Sends tasks to their topics.

Most are plain messages with a header, and their position is their ID. One whose ID has to exist
before it has a position goes through the coordinator, which stores its name, and sends it on as a
delayed message.
"""

from __future__ import annotations

import math
import uuid
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from msgspec.structs import replace

from aegis_cluster import versions
from aegis_cluster.basics import arguments
from aegis_cluster.basics.options import invalid_option, parse_options, text
from aegis_cluster.client.fixed_messages import list_in_lockstep
from aegis_cluster.client.message import now_ms, to_ms, to_row
from aegis_cluster.client.outputs import record_output_topic
from aegis_cluster.client.publish.columns import check_message, row_bytes
from aegis_cluster.client.publish.delayed import TIMESTAMP_AT_DELIVERY, DeliveryTime
from aegis_cluster.client.publish.many import all_or_partly
from aegis_cluster.client.publish.partitioners import with_partitioner
from aegis_cluster.client.subscriptions.job import CURRENT_JOB
from aegis_cluster.client.tasks.calls import task_calls, task_client_for_writing
from aegis_cluster.client.tasks.ids import id_at, id_named, is_position
from aegis_cluster.client.tasks.options import TaskConfig
from aegis_cluster.client.tasks.task import Task
from aegis_cluster.errors import AegisError, KeyRequired, MessageTooLarge, Misuse, TopicNotFound
from aegis_cluster.limits import (
    TASK_KEPT_MS_MAX,
    TASK_NAME_KEPT_MS,
    TASK_RESULT_MS_DEFAULT,
    TASK_VALUE_BYTES_MAX,
)
from aegis_cluster.wire.batch import check_row
from aegis_cluster.wire.kafka_configs import stamps_append_time
from aegis_cluster.wire.messages.delayed import SCHEDULE, Schedule
from aegis_cluster.wire.messages.tasks import NamedTask, key_named
from aegis_cluster.wire.payload import TASK_HEADER
from aegis_cluster.wire.task_header import NAME_CHARS_MAX, TaskHeader

if TYPE_CHECKING:
    from datetime import datetime

    from aegis_cluster.basics.quantities import Seconds
    from aegis_cluster.client.message import Receipt
    from aegis_cluster.client.publish.pending import Pending
    from aegis_cluster.client.session import Session
    from aegis_cluster.wire.batch import Row
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.types import Key

BATCH_SIZE: Final = "16KB"
"""Workers read single tasks from all over a backlog, and each with its whole batch."""
NAME: Final = text(NAME_CHARS_MAX)
USUAL: Final = TaskHeader()


class RowSender(Protocol):
    """A `Producer`, which belongs to a higher layer."""

    async def _send_row(self, topic: str, row: Row, deadline: float) -> Pending: ...


class TaskNaming(NamedTuple):
    """Why a task has a name: an ID that does not depend on its position in the topic.

    `unique` is a deduplication key. With `is_sole`, a running task also counts as a duplicate.
    With `keeps_alias`, the name of a duplicate refers to the earlier task.
    """

    when: DeliveryTime
    name: str | None = None
    unique: str | None = None
    is_sole: bool = False
    keeps_alias: bool = False

    @classmethod
    def of(
        cls, name: str | None, unique: str | None, delay: Seconds | None, at: datetime | None
    ) -> TaskNaming | None:
        """Return None for a task that needs no name. Raises `ConfigError`, `Misuse`."""
        is_delayed = delay is not None or at is not None
        if name is None and unique is None and not is_delayed:
            return None
        for option, value in (("id", name), ("unique", unique)):
            try:
                if value is not None:
                    NAME.parse(value)
            except ValueError as error:
                raise invalid_option(option, value, NAME.allowed) from error
        if name is not None and is_position(name):
            raise invalid_option("id", name, "text that does not look like the position of a task")
        return cls(DeliveryTime.of(delay, at) if is_delayed else DeliveryTime(0), name, unique)


def paired(messages: Iterable[Any], keys: Iterable[Key] | None) -> list[tuple[Any, Key]]:
    """Return each message with its key. Raises `Misuse`."""
    messages = arguments.iterable(messages, "messages", "give a list; enqueue() takes one")
    if keys is None:
        return [(message, None) for message in messages]
    messages, keys = list_in_lockstep(messages, arguments.iterable(keys, "keys", "give a list"))
    if len(keys) != len(messages):
        raise Misuse(f"There are {len(messages)} messages and {len(keys)} keys; give one for each.")
    return list(zip(messages, keys, strict=True))


async def enqueue(
    session: Session,
    producer: RowSender,
    topic: str,
    tasks: Sequence[tuple[Any, Key]],
    headers: Mapping[str, str | bytes] | None,
    naming: TaskNaming | None,
    options: Mapping[str, Any],
    deadline: float,
) -> list[Task]:
    """See `engine.enqueue`.

    tasks: their messages and keys; only one with a `naming`.
    """
    time_ms = now_ms()
    header = (
        parse_options(TaskConfig, None, options).header(session.virtual_time_ms(time_ms))
        if options
        else USUAL
    )
    if naming is not None:
        row = to_row(tasks[0][0], TIMESTAMP_AT_DELIVERY, tasks[0][1], headers)
        return [await send_named(session, topic, row, header, naming, deadline)]
    rows = [to_row(message, time_ms, key, headers) for message, key in tasks]
    if (known := session.task_calls.get(topic)) is None or not known.is_used:
        await task_client_for_writing(session, topic, deadline)
    is_sealed = versions.supports_feature(
        versions.SEALED_TASK_IDS, session.cluster.metadata.release
    )
    added = (TASK_HEADER, _encoded(header, is_sealed))
    rows = [_with(row, added) for row in rows]
    if len(rows) == 1:
        receipts = [await (await producer._send_row(topic, rows[0], deadline)).receipt()]  # noqa: SLF001
    else:
        receipts = await _publish(producer, topic, rows, deadline)
    info = session.cluster.metadata.topic(topic)
    expires_ms = header.terms.expires_ms
    (await task_calls(session, topic, deadline)).note_new_tasks()  # the topic may be a new one
    return [
        Task(session, _id_of(info, row[0], receipt, is_sealed), is_new=True, expires_ms=expires_ms)
        for row, receipt in zip(rows, receipts, strict=True)
    ]


@lru_cache(maxsize=64)
def _encoded(header: TaskHeader, is_sealed: bool) -> bytes:
    return header._replace(terms=replace(header.terms, is_sealed=is_sealed)).encode()


def _with(row: Row, header: tuple[str, bytes]) -> Row:
    return row[0], row[1], row[2], [*row[3], header]


async def _publish(
    producer: RowSender, topic: str, rows: list[Row], deadline: float
) -> list[Receipt]:
    """Publish the tasks. Raises `PartlyPublished`."""
    sent: list[Pending | AegisError] = []
    for row in rows:
        try:
            sent.append(await producer._send_row(topic, row, deadline))  # noqa: SLF001
        except AegisError as error:
            sent.append(error)
    outcomes: list[Receipt | BaseException] = []
    for pending in sent:
        try:
            outcomes.append(pending if isinstance(pending, AegisError) else await pending.receipt())
        except AegisError as error:
            outcomes.append(error)
    return all_or_partly(outcomes)


def _id_of(info: TopicInfo, time_ms: int, receipt: Receipt, is_sealed: bool) -> str:
    if stamps_append_time(info.settings):
        time_ms = to_ms(receipt.timestamp)
    log = info.partitions[receipt.partition].log_id
    return id_at(info, log, receipt.offset, time_ms, is_sealed=is_sealed)


async def send_named(
    session: Session, topic: str, row: Row, header: TaskHeader, naming: TaskNaming, deadline: float
) -> Task:
    """Store a task at its coordinator.

    row: the encoded record, whose timestamp is `TIMESTAMP_AT_DELIVERY` unless the program has set
        one.
    """
    record_output_topic(topic)
    name = naming.name or uuid.uuid4().hex
    header = header._replace(terms=replace(header.terms, name=name))
    row = _with(row, (TASK_HEADER, header.encode()))
    try:
        stored, is_new = await _store(session, topic, row, header, naming, deadline)
    except TopicNotFound, KeyRequired, MessageTooLarge:  # it may be new, or have been altered
        await session.cluster.refresh([topic], deadline)
        stored, is_new = await _store(session, topic, row, header, naming, deadline)
    if naming.name is not None and (job := CURRENT_JOB.get()) and job.message.task is not None:
        calls = session.task_calls[topic]
        if job.message.subscription.calls.cluster.metadata.cluster_id == (
            calls.cluster.metadata.cluster_id
        ):
            job.message.task.enqueued[topic, calls.log, key_named(stored)] = None
    if is_new or (stored == name and naming.name is None):  # the first reply may have been lost
        return Task(session, id_named(topic, name), is_new=True, expires_ms=header.terms.expires_ms)
    return Task(session, id_named(topic, stored))


async def _store(
    session: Session, topic: str, row: Row, header: TaskHeader, naming: TaskNaming, deadline: float
) -> tuple[str, bool]:
    calls = await task_client_for_writing(session, topic, deadline)
    return await calls.enqueue(
        *await named_task(session, topic, row, header, naming, deadline), deadline
    )


async def named_task(
    session: Session, topic: str, row: Row, header: TaskHeader, naming: TaskNaming, deadline: float
) -> tuple[NamedTask, bytes]:
    """Return a checked task for its coordinator, with its encoded delayed message."""
    when = naming.when
    info = session.cluster.metadata.topic(topic)
    timestamp_ms, key, value, headers = row
    dated_ms = None if timestamp_ms == TIMESTAMP_AT_DELIVERY else timestamp_ms
    check_row(0, dated_ms or 0, headers)
    check_message(info, row_bytes(row), has_key=key is not None)
    if key is not None:
        info = await with_partitioner(session.cluster, info, deadline)
    times = when.delay_ms, when.at_ms, dated_ms
    partitioner = info.settings.placed_by
    schedule = SCHEDULE.encode(
        Schedule(info.identity, *times, key, value, list(headers), partitioner=partitioner)
    )
    if len(schedule) > TASK_VALUE_BYTES_MAX:
        raise MessageTooLarge(
            f"A task with a delay, an ID or a unique name may have {TASK_VALUE_BYTES_MAX:,} bytes,"
            f" and this one has {len(schedule):,}."
        )
    kept_ms = info.settings.retention_ms if info.settings.deletes else None
    deleted_after_ms = when.delay_ms + (kept_ms or TASK_NAME_KEPT_MS)
    expires_ms = header.terms.expires_ms
    left_ms = math.inf if expires_ms is None else expires_ms - session.virtual_time_ms(now_ms())
    lapses_ms = int(max(0, min(left_ms, TASK_KEPT_MS_MAX)))
    keep_ms = min(deleted_after_ms + TASK_RESULT_MS_DEFAULT, TASK_KEPT_MS_MAX)
    task = NamedTask(header.terms.name, naming.unique or "", naming.is_sole, lapses_ms, keep_ms)
    task.keeps_alias = naming.keeps_alias
    return task, schedule
