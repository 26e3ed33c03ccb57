"""Delayed messages: publishing, cancelling, counting and listing them.

The idea: such a message is a record in the cluster's topic `__later+`, so it is batched, repeated
and made part of a transaction like any other. The cluster moves it to its topic when it is due.

The value of that record is a `Schedule`: the message with its target and its due time.
"""

from __future__ import annotations

import math
import re
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, Final, Self

from aegis_cluster.basics import arguments
from aegis_cluster.basics.quantities import parse_duration
from aegis_cluster.client.connection import coordinators
from aegis_cluster.client.message import EPOCH, Message, Receipt, from_ms, from_record, now_ms
from aegis_cluster.client.publish.columns import check_message, row_bytes
from aegis_cluster.client.publish.partitioners import with_partitioner
from aegis_cluster.client.publish.pending import Pending
from aegis_cluster.errors import AegisError, CorruptRecord, KeyRequired, MessageTooLarge, Misuse
from aegis_cluster.ids import DELAYED_TOPIC
from aegis_cluster.limits import DELAYED_LIST_MAX, MESSAGE_DELAY_MS_MAX
from aegis_cluster.wire.batch import check_row
from aegis_cluster.wire.messages.delayed import (
    SCHEDULE,
    CancelDelayed,
    CountDelayed,
    ListDelayed,
    Schedule,
)
from aegis_cluster.wire.partitioner import partition_for
from aegis_cluster.wire.records import Record

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Seconds, Timeout
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.publish.accumulator import Accumulator
    from aegis_cluster.client.publish.outcome import BatchOutcome
    from aegis_cluster.client.session import Session
    from aegis_cluster.wire.batch import Row
    from aegis_cluster.wire.descriptions import TopicInfo

_ID: Final = re.compile(r"([A-Za-z0-9._-]{1,249}):([0-9]{1,18}):([0-9]{1,18})")
TIMESTAMP_AT_DELIVERY: Final = -(2**63)
"""Stands for the present in `to_row`. A message without a timestamp gets one when it arrives."""
COUNT_TIMEOUT_S: Final = 1.0
_MILLISECOND: Final = timedelta(milliseconds=1)


@dataclass(frozen=True, slots=True)
class DeliveryTime:
    """When a message is due: its delay, and the time of day if one was given."""

    delay_ms: int
    at_ms: int | None = None

    @classmethod
    def of(cls, delay: Seconds | None, at: datetime | None) -> DeliveryTime:
        """Fractions of a millisecond are rounded up. Raises `Misuse`."""
        if at is None:
            when = cls(_delay_ms(delay))
        elif delay is not None:
            raise Misuse("A message has a delay or a time; give delay= or at=, not both.")
        else:
            arguments.instance(at, datetime, "at", "give an aware datetime, or use delay=")
            if at.utcoffset() is None:
                raise Misuse("at needs a time zone; use datetime.now(UTC) or .astimezone().")
            at_ms = max(0, -((EPOCH - at) // _MILLISECOND))
            when = cls(max(0, at_ms - now_ms()), at_ms)
        if when.delay_ms > MESSAGE_DELAY_MS_MAX:
            years = MESSAGE_DELAY_MS_MAX // (366 * 86_400_000)
            raise Misuse(f"A message waits for {years} years at most; give an earlier time.")
        return when


def _delay_ms(delay: Any) -> int:
    if isinstance(delay, timedelta):
        delay = delay.total_seconds()
    if arguments.seconds(delay, "delay") < 0:
        raise Misuse(f"delay is {delay}; give 0 or more.")
    if isinstance(delay, str):  # `arguments.seconds` cuts it to a year
        return parse_duration(delay)
    return math.ceil(min(delay * 1_000, MESSAGE_DELAY_MS_MAX + 1))


class LaterReceipt(Receipt):
    """The receipt of a message that waits, and so has no partition and offset yet."""

    _id: str
    _due: datetime
    _session: Session | None = None

    @classmethod
    def of(cls, topic: str, stored_ms: int, message_id: str, due_ms: int, session: Session) -> Self:
        receipt: Self = cls(topic, -1, -1, from_ms(stored_ms))
        receipt._id = message_id
        receipt._due = from_ms(due_ms)
        receipt._session = session
        return receipt

    @property
    def id(self) -> str:
        return self._id

    @property
    def due(self) -> datetime:
        return self._due

    async def cancel(self, *, timeout: Timeout = None) -> bool:
        if self._session is None:
            raise Misuse("This receipt is a copy; call engine.cancel(receipt.id).")
        return await cancel(self._session.cluster, self._id, self._session.deadline(timeout))

    def __getstate__(self) -> dict[str, Any]:
        return {"_id": self._id, "_due": self._due}

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Receipt) and other.id == self._id

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = Receipt.__hash__

    def __repr__(self) -> str:
        return f"Receipt(topic={self.topic!r}, id={self._id!r}, due={self._due!r})"


class _PendingDelayed(Pending):
    __slots__ = ("_session", "_when")

    def __init__(
        self, topic: str, batch: BatchOutcome, index: int, session: Session, when: DeliveryTime
    ) -> None:
        super().__init__(topic, batch, index)
        self._session = session
        self._when = when

    async def _receipt(self) -> Receipt:
        stored = await self._batch.waiter()
        when = self._when
        due_ms = stored.time_ms + when.delay_ms if when.at_ms is None else when.at_ms
        message_id = _id_of(self._topic, stored.offset_at(self._index), stored.time_ms)
        return LaterReceipt.of(self._topic, stored.time_ms, message_id, due_ms, self._session)


def _id_of(topic: str, offset: int, stored_ms: int) -> str:
    return f"{topic}:{offset}:{stored_ms}"


async def send(
    session: Session,
    accumulator: Accumulator,
    topic: str,
    row: Row,
    when: DeliveryTime,
    deadline: float,
) -> Pending:
    """Add a message to a producer's batches.

    row: made at the time `TIMESTAMP_AT_DELIVERY`.

    Raises the errors of `Accumulator.send`.
    """
    cluster = session.cluster
    timestamp_ms, key, value, headers = row
    dated_ms = None if timestamp_ms == TIMESTAMP_AT_DELIVERY else timestamp_ms
    check_row(0, dated_ms or 0, headers)
    info = await checked_topic(accumulator, cluster, topic, row, deadline)
    log_id = info.identity
    schedule = Schedule(
        log_id,
        when.delay_ms,
        when.at_ms,
        dated_ms,
        key,
        value,
        list(headers),
        cluster.metadata.user,
        partitioner=info.settings.placed_by,
    )
    batch, index = await add_schedule(cluster, accumulator, info.name, schedule, deadline)
    return _PendingDelayed(info.name, batch, index, session, when)


async def add_schedule(
    cluster: ClusterClient,
    accumulator: Accumulator,
    topic: str,
    schedule: Schedule,
    deadline: float,
) -> tuple[BatchOutcome, int]:
    """Add a record for `__later+`, and return its batch and its index there."""
    later = cluster.metadata.topics.get(DELAYED_TOPIC) or await coordinators.internal_topic(
        cluster, deadline, DELAYED_TOPIC
    )
    name = topic.encode()
    number = partition_for(name, len(later.partitions))
    record: Row = (0, name, SCHEDULE.encode(schedule), ())
    added = await accumulator.add_by_key(later, number, record, deadline)
    await accumulator.let_full_batches_leave()
    return added


async def checked_topic(
    accumulator: Accumulator, cluster: ClusterClient, topic: str, row: Row, deadline: float
) -> TopicInfo:
    info = await accumulator.sender.find_topic(topic, deadline)
    try:
        check_message(info, row_bytes(row), has_key=row[1] is not None)
    except KeyRequired, MessageTooLarge:
        await cluster.refresh([info.name], deadline)  # it may have been altered
        info = cluster.metadata.topic(info.name)
        check_message(info, row_bytes(row), has_key=row[1] is not None)
    return info if row[1] is None else await with_partitioner(cluster, info, deadline)


async def cancel(cluster: ClusterClient, message_id: str, deadline: float) -> bool:
    """Return whether the message never arrives. Raises `Misuse`, `OutcomeUnknown`."""
    hint = "give the id of a receipt, such as 'orders:17:1767225600000'"
    parts = _ID.fullmatch(arguments.instance(message_id, str, "id", hint))
    if parts is None:
        raise Misuse(f"id is {message_id!r:.300}; {hint}.")
    missing = Misuse(f"This cluster has never had a delayed message, so {message_id} is unknown.")
    request = CancelDelayed(parts[1], int(parts[2]), int(parts[3]))
    return (await coordinators.ask_coordinator(cluster, request, deadline, missing=missing)).in_time


# ---- counting and listing


@dataclass(frozen=True, slots=True)
class DelayedCount:
    """The delayed messages of one topic.

    size: about their bytes.
    next_due: the time of the first one, which is in the past if its partition takes no messages.
    """

    topic: str
    messages: int
    size: int
    next_due: datetime


@dataclass(frozen=True, slots=True)
class DelayedMessage:
    """A message that is not due yet.

    id: for `engine.cancel`.
    due: about when it arrives.
    owner: the user who may cancel it without the permission `delete`; "": every writer.
    """

    id: str
    topic: str
    due: datetime
    message: Message
    owner: str = ""


async def count(cluster: ClusterClient, deadline: float) -> tuple[list[DelayedCount], int]:
    """Return the counts, sorted by topic, and the number of messages that were ever dropped
    because their topic was deleted."""
    replies = await coordinators.ask_all(cluster, CountDelayed, deadline)
    rows = [row for reply in replies for row in reply.topics]
    counts = [
        DelayedCount(row.topic, row.messages, row.size, from_ms(now_ms() + row.next_ms))
        for row in sorted(rows, key=lambda row: row.topic)
    ]
    return counts, sum(reply.dropped for reply in replies)


async def count_of(cluster: ClusterClient, topic: str, deadline: float) -> int:
    """Return the number of messages that wait for a topic; 0 if that is not known at once."""
    with suppress(AegisError):
        counts, _ = await count(cluster, min(deadline, cluster.now() + COUNT_TIMEOUT_S))
        return sum(row.messages for row in counts if row.topic == topic)
    return 0


async def list_delayed(
    cluster: ClusterClient, topic: str, limit: int, deadline: float
) -> list[DelayedMessage]:
    """Return the next messages to arrive in a topic. Raises `TopicNotFound`."""
    await cluster.find([topic, DELAYED_TOPIC], deadline)
    cluster.metadata.topic(topic)
    listed: list[DelayedMessage] = []
    after = None
    while len(listed) < limit and DELAYED_TOPIC in cluster.metadata.topics:
        request = ListDelayed(topic, min(limit - len(listed), DELAYED_LIST_MAX), after)
        page = await coordinators.ask_coordinator(cluster, request, deadline)
        if not page.messages:
            break
        for row in page.messages:
            due = from_ms(page.wall_ms + row.due_ms - page.now_ms)
            message_id = _id_of(topic, row.offset, row.stored_ms)
            schedule: Schedule = SCHEDULE.decode(row.schedule)
            message = _message_of(schedule)
            listed.append(DelayedMessage(message_id, topic, due, message, schedule.owner))
        after = (page.messages[-1].due_ms, page.messages[-1].offset)
    return listed


def _message_of(schedule: Schedule) -> Message:
    record = Record(0, schedule.timestamp_ms or 0, schedule.key, schedule.value, schedule.headers)
    timestamp = None if schedule.timestamp_ms is None else from_ms(schedule.timestamp_ms)
    try:
        decoded = from_record("", 0, record)
    except CorruptRecord:  # it must not hide the others, and may have to be cancelled
        return Message(key=schedule.key, payload=schedule.value, timestamp=timestamp)
    return Message(
        key=decoded.key, payload=decoded.payload, headers=decoded.headers, timestamp=timestamp
    )
