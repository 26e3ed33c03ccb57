"""Reading messages up to the present end of a topic.

The rule it protects: the result has every message that was acknowledged or committed before the
call, within the given count or time. Only an open transaction holds messages back: the end is the
last stable offset of each partition at the time of the call.
"""

from __future__ import annotations

from collections import defaultdict
from itertools import chain
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from aegis_cluster.client.message import ReceivedMessage, from_record
from aegis_cluster.client.read.fetcher import Fetcher
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.errors import RequestTimeout
from aegis_cluster.ids import TopicPartition

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Generator

    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.wire.descriptions import TopicInfo


class History:
    """Stored messages. `await` it for a list, or use `async for`, which keeps only a few in memory
    at a time. Each use reads the messages again."""

    def __init__(self, read: Callable[[], AsyncIterator[ReceivedMessage]]) -> None:
        self._read = read

    def __aiter__(self) -> AsyncIterator[ReceivedMessage]:
        return self._read()

    def __await__(self) -> Generator[Any, None, list[ReceivedMessage]]:
        return self._all().__await__()

    async def _all(self) -> list[ReceivedMessage]:
        return [message async for message in self]


async def last_messages(
    cluster: ClusterClient, topic: str, count: int, deadline: float
) -> AsyncIterator[ReceivedMessage]:
    """The newest `count` messages by timestamp among the last `count` messages of each partition,
    oldest first.

    This reads little more than these messages. To find an earlier message with a later timestamp,
    it would have to read the whole topic. If some offsets have no message (markers, aborted
    messages), it starts again at an earlier offset.
    """
    info = await cluster.topic(topic, deadline)
    offsets = await list_offsets(cluster, topic, deadline)
    messages: list[ReceivedMessage] = []
    back = dict.fromkeys(offsets, count)
    while back:
        ranges = {}
        for partition, width in back.items():
            bounds = offsets[partition]
            ranges[partition] = (
                max(bounds.log_start, bounds.last_stable_offset - width),
                bounds.last_stable_offset,
            )
        got: defaultdict[int, list[ReceivedMessage]] = defaultdict(list)
        async for message in _read(cluster, info, ranges, deadline):
            got[message.partition].append(message)
        back = {
            partition: 2 * back[partition]
            for partition, (first, _) in ranges.items()
            if len(got[partition]) < count and first > offsets[partition].log_start
        }
        for partition in ranges.keys() - back.keys():
            messages += got[partition][-count:]
    messages.sort(key=attrgetter("timestamp", "partition", "offset"))
    for message in messages[-count:]:
        yield message


async def messages_after(
    cluster: ClusterClient, topic: str, time_ms: int, deadline: float
) -> AsyncIterator[ReceivedMessage]:
    """All messages with this timestamp or a later one, in the order in which partitions answer."""
    info = await cluster.topic(topic, deadline)
    offsets = await list_offsets(cluster, topic, deadline, time_ms=time_ms)
    ranges = {
        partition: (bounds.at_time, bounds.last_stable_offset)
        for partition, bounds in offsets.items()
        if bounds.at_time is not None
    }
    async for message in _read(cluster, info, ranges, deadline, not_before_ms=time_ms):
        yield message


async def _read(
    cluster: ClusterClient,
    info: TopicInfo,
    ranges: dict[int, tuple[int, int]],
    deadline: float,
    *,
    not_before_ms: int = 0,
) -> AsyncIterator[ReceivedMessage]:
    """The messages of a range of offsets [first, end) in each partition.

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
                    yield from_record(*partition, record)
            if partition in left and fetcher.position(partition) >= end:
                del left[partition]
                fetcher.hold(partition, held=True)
    finally:
        await fetcher.close()
