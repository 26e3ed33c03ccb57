"""Reading messages up to the present end of a topic.

The rule it protects: the result has every message that was acknowledged or committed before the
call, within the given count or time. Only an open transaction holds messages back: the end is the
last stable offset of each partition at the time of the call.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import aclosing
from itertools import chain
from typing import TYPE_CHECKING, Any, Generic

from aegis_cluster.basics.payload_types import ModelT
from aegis_cluster.client.message import ReceivedMessage, from_record
from aegis_cluster.client.read.fetcher import Fetcher
from aegis_cluster.client.read.message_batch import undecodable
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.errors import Corruption, RequestTimeout
from aegis_cluster.ids import TopicPartition

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator, Callable, Generator

    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.read.typed import Typed
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.records import Record


class History(Generic[ModelT]):
    """Stored messages. `await` it for a list, or use `async for`, which keeps only a few in memory
    at a time. Each use reads the messages again."""

    def __init__(self, read: Callable[[], AsyncIterator[ReceivedMessage]]) -> None:
        self._read = read

    def __aiter__(self) -> AsyncIterator[ReceivedMessage[ModelT]]:
        return self._read()

    def __await__(self) -> Generator[Any, None, list[ReceivedMessage[ModelT]]]:
        return self._all().__await__()

    async def _all(self) -> list[ReceivedMessage]:
        return [message async for message in self]


async def last_messages(
    cluster: ClusterClient, topic: str, count: int, deadline: float, typed: Typed | None = None
) -> AsyncIterator[ReceivedMessage]:
    """The newest `count` messages by timestamp among the last `count` messages of each partition,
    oldest first.

    This reads little more than these messages. To find an earlier message with a later timestamp,
    it would have to read the whole topic. If some offsets have no message (markers, aborted
    messages), it starts again at an earlier offset.
    """
    info = await cluster.topic(topic, deadline)
    offsets = await list_offsets(cluster, topic, deadline)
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
    stored.sort(key=lambda row: (row[1].timestamp_ms, row[0], row[1].offset))
    for partition, record in stored[-count:]:
        yield _message(topic, partition, record, typed)


async def messages_after(
    cluster: ClusterClient, topic: str, time_ms: int, deadline: float, typed: Typed | None = None
) -> AsyncIterator[ReceivedMessage]:
    """All messages with this timestamp or a later one, in the order in which partitions answer."""
    info = await cluster.topic(topic, deadline)
    offsets = await list_offsets(cluster, topic, deadline, time_ms=time_ms)
    ranges = {
        partition: (bounds.at_time, bounds.last_stable_offset)
        for partition, bounds in offsets.items()
        if bounds.at_time is not None
    }
    async with aclosing(_read(cluster, info, ranges, deadline, not_before_ms=time_ms)) as records:
        async for partition, record in records:
            yield _message(topic, partition, record, typed)


def _message(topic: str, partition: int, record: Record, typed: Typed | None) -> ReceivedMessage:
    try:
        return (from_record if typed is None else typed.message)(topic, partition, record)
    except Corruption as error:
        raise undecodable(TopicPartition(topic, partition), record.offset, error, "") from error


async def _read(
    cluster: ClusterClient,
    info: TopicInfo,
    ranges: dict[int, tuple[int, int]],
    deadline: float,
    *,
    not_before_ms: int = 0,
) -> AsyncGenerator[tuple[int, Record]]:
    """The records of a range of offsets [first, end) in each partition, with their partitions.

    Raises `RequestTimeout` if the deadline passes before the ends are reached.
    """
    left = {
        TopicPartition(info.name, partition): end
        for partition, (first, end) in ranges.items()
        if first < end
    }
    fetcher = Fetcher(cluster, required=[info.name])
    try:
        fetcher.add(info, {number: ranges[number][0] for _, number in left})
        while left:
            fetched = await fetcher.next_batches(deadline)
            if fetched is None or cluster.now() > deadline:
                raise RequestTimeout(
                    f"Reading {info.name} took longer than its timeout. Use a longer one."
                    + cluster.absent()
                )
            partition, batches = fetched
            end = left.get(partition, 0)
            for record in chain.from_iterable(batch.records() for batch in batches):
                if record.offset < end and record.timestamp_ms >= not_before_ms:
                    yield partition.partition, record
            if partition in left and fetcher.position(partition) >= end:
                del left[partition]
                fetcher.hold(partition, held=True)
    finally:
        await fetcher.close()
