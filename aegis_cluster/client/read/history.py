"""Reading messages up to the present end of a topic.

The rule it protects: the result has every message that was acknowledged or committed before the
call, within the given count or time. Only an open transaction holds messages back: the end is the
last stable offset of each partition at the time of the call.

`TypedDecoder` decodes payloads as the type that the reader has asked for.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Generator
from contextlib import aclosing
from itertools import chain
from typing import TYPE_CHECKING, Any, Generic

from aegis_cluster.basics.payload_types import ModelT
from aegis_cluster.client.message import ReceivedMessage, from_record
from aegis_cluster.client.read.fetcher import Fetcher
from aegis_cluster.client.read.message_batch import undecodable
from aegis_cluster.client.read.offsets import await_stable_offsets
from aegis_cluster.client.read.scan import scan
from aegis_cluster.errors import Corruption
from aegis_cluster.ids import TopicPartition
from aegis_cluster.security.acl.model import Operation

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.read.typed import TypedDecoder
    from aegis_cluster.client.session import Session
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.records import Record


class Messages[M: ReceivedMessage]:
    """Stored messages. `await` it for a list, or use `async for`, which keeps only a few in memory
    at a time. Each use reads the messages again."""

    def __init__(self, session: Session, read: Callable[[], AsyncIterator[M]]) -> None:
        self._session = session
        self._read = read

    def __aiter__(self) -> AsyncIterator[M]:
        return self._read() if self._session.open_on_use is None else self._open_and_read()

    async def _open_and_read(self) -> AsyncIterator[M]:
        await self._session.ready()
        async for message in self._read():
            yield message

    def __await__(self) -> Generator[Any, None, list[M]]:
        return self._all().__await__()

    async def _all(self) -> list[M]:
        return [message async for message in self]


class History(Messages["ReceivedMessage[ModelT]"], Generic[ModelT]):
    """The messages of `history` and `history_after`, by the type of their payloads."""


async def last_messages(
    cluster: ClusterClient,
    topic: str,
    count: int,
    deadline: float,
    typed: TypedDecoder | None = None,
) -> AsyncIterator[ReceivedMessage]:
    """The newest `count` messages by timestamp among the last `count` messages of each partition,
    oldest first.

    This reads little more than these messages. To find an earlier message with a later timestamp,
    it would have to read the whole topic. If some offsets have no message (markers, aborted
    messages), it starts again at an earlier offset.
    """
    await cluster.refresh_partitions(topic, deadline)
    await cluster.topic(topic, deadline, Operation.READ)
    offsets = await await_stable_offsets(cluster, topic, deadline)
    info = await cluster.topic(topic, deadline)  # the offsets may be of a new topic
    stored: list[tuple[int, Record]] = []
    back = dict.fromkeys(offsets, count)
    while back:
        ranges = {}
        for partition, width in back.items():
            bounds = offsets[partition]
            ranges[partition] = (
                max(bounds.log_start, bounds.last_stable_offset - width),
                bounds.last_stable_offset,
            )
        got: defaultdict[int, list[Record]] = defaultdict(list)
        async for partition, record in _read(cluster, info, ranges, deadline):
            got[partition].append(record)
        back = {
            partition: 2 * back[partition]
            for partition, (first, _) in ranges.items()
            if len(got[partition]) < count and first > offsets[partition].log_start
        }
        for partition in ranges.keys() - back.keys():
            stored += [(partition, record) for record in got[partition][-count:]]

    def order(row: tuple[int, Record]) -> tuple[int, ...]:
        partition, record = row
        generation = info.growth.generation_of(partition, record.offset)
        return record.timestamp_ms, generation, partition, record.offset

    stored.sort(key=order)
    for partition, record in stored[-count:]:
        yield await _message(topic, partition, record, typed, deadline)


async def messages_after(
    cluster: ClusterClient,
    topic: str,
    time_ms: int,
    deadline: float,
    typed: TypedDecoder | None = None,
) -> AsyncIterator[ReceivedMessage]:
    """All messages with this timestamp or a later one, in the order in which partitions answer."""
    await cluster.refresh_partitions(topic, deadline)
    await cluster.topic(topic, deadline, Operation.READ)
    offsets = await await_stable_offsets(cluster, topic, deadline, time_ms=time_ms)
    info = await cluster.topic(topic, deadline)  # the offsets may be of a new topic
    ranges = {
        partition: (bounds.at_time, bounds.last_stable_offset)
        for partition, bounds in offsets.items()
        if bounds.at_time is not None
    }
    async with aclosing(_read(cluster, info, ranges, deadline, not_before_ms=time_ms)) as records:
        async for partition, record in records:
            yield await _message(topic, partition, record, typed, deadline)


async def _message(
    topic: str, partition: int, record: Record, typed: TypedDecoder | None, deadline: float
) -> ReceivedMessage:
    if typed is not None:
        await typed.prepare(topic, [record], deadline)
    try:
        return (from_record if typed is None else typed.message)(topic, partition, record)
    except Corruption as error:
        raise undecodable(TopicPartition(topic, partition), record.offset, error) from error


async def _read(
    cluster: ClusterClient,
    info: TopicInfo,
    ranges: dict[int, tuple[int, int]],
    deadline: float,
    *,
    not_before_ms: float = -math.inf,
) -> AsyncGenerator[tuple[int, Record]]:
    """The records of a range of offsets [first, end) in each partition, with their partitions.

    Raises `RequestTimeout` if the deadline passes before the ends are reached.
    """
    wanted = {partition: range(*ends) for partition, ends in ranges.items()}
    chunks = scan(cluster, info, wanted, lambda: deadline, Fetcher.next_batches, allows_gaps=True)
    async with aclosing(chunks):
        async for partition, offsets, batches in chunks:
            for record in chain.from_iterable(batch.records() for batch in batches):
                if record.offset in offsets and record.timestamp_ms >= not_before_ms:
                    yield partition, record
