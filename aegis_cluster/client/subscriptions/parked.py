"""Reads and replays parked messages: those that failed and were set aside for an operator."""

from __future__ import annotations

import logging
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from typing import TYPE_CHECKING

from aegis_cluster.client.message import ReceivedMessage, from_ms, from_record
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.client.subscriptions.calls import PARKED_ROWS, SubscriptionCalls
from aegis_cluster.client.subscriptions.descriptions import (
    ParkedMessage,
)
from aegis_cluster.client.subscriptions.record_reader import RecordReader
from aegis_cluster.errors import Forbidden, TopicNotFound
from aegis_cluster.wire.payload import without_wrong_headers

if TYPE_CHECKING:
    from aegis_cluster.wire.messages.subscription_admin import Parked

logger = logging.getLogger(__name__)


async def each_parked(
    calls: SubscriptionCalls, count: int | None, deadline_of: Callable[[], float]
) -> AsyncIterator[ParkedMessage]:
    """Iterate over parked messages, with several requests.

    deadline_of: returns the deadline of each request.
    """
    reader = RecordReader(calls.cluster, calls.topic)
    after = (0, -1)
    left = sys.maxsize if count is None else count
    while left > 0:
        wanted = min(left, PARKED_ROWS)
        rows = await calls.parked(after, wanted, deadline_of())
        for row in rows:
            yield _parked(row, await parked_content(reader, calls.topic, row, deadline_of()))
            after = row.log, row.offset
        left = left - len(rows) if len(rows) == wanted else 0


async def replay_parked(
    calls: SubscriptionCalls, messages: Sequence[ParkedMessage] | None, deadline: float
) -> int:
    """Replay these parked messages, or all, and return their number.

    Messages that retention has removed stay parked, because their delivery would stop the queue's
    consumers with `OffsetOutOfRange`.
    """
    starts = await _log_starts(calls, deadline) if messages is None or messages else {}
    if messages is None and not await _has_removed(calls, starts, deadline):
        return await calls.replay(None, deadline)
    chosen: Sequence[ParkedMessage | Parked] = (
        await calls.all_parked(deadline, unwritten=False) if messages is None else messages
    )
    stored = [(row.log, row.offset) for row in chosen if row.offset >= starts.get(row.partition, 0)]
    if removed := len(chosen) - len(stored):
        logger.warning(
            "Retention has removed %d of the parked messages of the queue %s of %s, so they were"
            " not replayed. `aegis queue dismiss` takes them off the list.",
            removed,
            calls.name,
            calls.topic,
        )
    return await calls.replay(stored, deadline)


async def _has_removed(calls: SubscriptionCalls, starts: dict[int, int], deadline: float) -> bool:
    """Whether the oldest parked message of any partition is before that partition's start."""
    after = (0, -1)
    while any(starts.values()) and (rows := await calls.parked(after, 1, deadline)):
        if rows[0].offset < starts.get(rows[0].partition, 0):
            return True
        after = (rows[0].log + 1, -1)
    return False


async def _log_starts(calls: SubscriptionCalls, deadline: float) -> dict[int, int]:
    """Return the first offset of each partition, if the user may see the topic."""
    try:
        offsets = await list_offsets(calls.cluster, calls.topic, deadline)
    except Forbidden, TopicNotFound:
        return {}  # a replay needs only a permission on the queue
    return {partition: bounds.log_start for partition, bounds in offsets.items()}


async def parked_at(
    calls: SubscriptionCalls, partition: int, offset: int, deadline: float
) -> ParkedMessage | None:
    """A parked message, without its content; None if it is not parked."""
    info = await calls.cluster.topic(calls.topic, deadline)
    if partition >= len(info.partitions):
        return None
    log = info.partitions[partition].log_id
    rows = await calls.parked((log, offset - 1), 1, deadline)
    matching = (row for row in rows if (row.log, row.offset) == (log, offset))
    return next((_parked(row, None) for row in matching), None)


async def parked_content(
    reader: RecordReader, topic: str, row: Parked, deadline: float
) -> ReceivedMessage | None:
    """Read a parked message. It has no type, and may be parked because it cannot be decoded."""
    if row.partition >= 0:
        for record in await reader.read(row.log, row.offset, row.offset + 1, deadline):
            headers = without_wrong_headers(record.value, list(record.headers))
            return from_record(topic, row.partition, record._replace(headers=headers))
    return None


def _parked(row: Parked, message: ReceivedMessage | None) -> ParkedMessage:
    why = row.count, row.reason, from_ms(row.time_ms)
    return ParkedMessage(row.partition, row.offset, *why, message, row.log)
