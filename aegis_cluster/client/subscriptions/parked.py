"""Reads a subscription's parked messages: those that failed and were set aside for an operator."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Callable
from typing import TYPE_CHECKING

from aegis_cluster.client.message import ReceivedMessage, from_ms, from_record
from aegis_cluster.client.subscriptions.calls import PARKED_ROWS, SubscriptionCalls
from aegis_cluster.client.subscriptions.descriptions import (
    ParkedMessage,
)
from aegis_cluster.client.subscriptions.record_reader import RecordReader
from aegis_cluster.wire.payload import without_wrong_headers

if TYPE_CHECKING:
    from aegis_cluster.wire.messages.subscription_admin import Parked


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
