"""Reads the partitions of a change feed in the order of their database.

A connector sends a batch to all partitions at once, and the next one when all have it. So once a
change's batch is whole, all earlier changes lie before the partitions' present ends. A header on
each partition's first change of a batch says where that batch ends in the others. Append times
would not do, since they say nothing about the order within a batch.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from aegis_cluster.basics.text.repeated_warnings import RepeatedWarning
from aegis_cluster.cdc.feed_follower import POLL_TIMEOUT_S
from aegis_cluster.cdc.feed_log import FeedLog
from aegis_cluster.client.topics import TOPIC_KIND
from aegis_cluster.errors import NotReady

if TYPE_CHECKING:
    from aegis_cluster.cdc.envelope import EncodedChange
    from aegis_cluster.client.message import ReceivedMessage
    from aegis_cluster.client.read.subscriber import Subscriber
    from aegis_cluster.engine import StreamingEngine

log = logging.getLogger(__name__)
Position = tuple[int, int]

BATCH_ENDS: Final = "batch-ends"
STALL_S: Final = 10.0
"""How long to wait for the rest of a batch that the connector has gone past. It never comes if the
source has lost it, or its table is no longer captured."""


def batch_ends(shares: Sequence[Sequence[EncodedChange]]) -> bytes:
    """Return the header for a batch with these changes by partition; empty if it needs none."""
    ends = {number: share[-1].position for number, share in enumerate(shares) if share}
    return msgspec.json.encode(ends) if len(ends) > 1 else b""


class SourceOrder:
    """Merges the partitions of a subscriber that reads a whole feed."""

    def __init__(
        self,
        engine: StreamingEngine,
        feed: str,
        subscriber: Subscriber,
        on_fetch: Callable[[Sequence[ReceivedMessage]], None] = lambda _: None,
    ) -> None:
        self._engine = engine
        self._subscriber = subscriber
        self._on_fetch = on_fetch
        self._info = engine.cluster.metadata.topic(feed)
        self._queues = [deque[tuple[Position, "ReceivedMessage"]]() for _ in self._info.partitions]
        self._open: dict[Position, dict[int, Position]] = {}
        """The ends of the batches that may not be whole, by a change of theirs."""
        self._since: dict[tuple[Position, bool], float] = {}
        """Since when each of them has been waited for, before and after the connector went on."""
        self._whole_to: Position = (-1, -1)
        self._ends: dict[int, int] = {}
        """Offsets before which the partitions have all changes up to `_whole_to`."""
        self._paused: set[int] = set()
        self._warning = RepeatedWarning(log)

    @property
    def positions(self) -> dict[int, int]:
        """The next offset to return from each partition."""
        waiting = {n: queue[0][1].offset for n, queue in enumerate(self._queues) if queue}
        return self._subscriber.positions | waiting

    @property
    def is_waiting(self) -> bool:
        """Whether it knows of records that it has not returned."""
        return any(self._queues) or bool(self._behind())

    async def poll(self, limit: int) -> list[ReceivedMessage]:
        """Return the next records; none if none has come for a moment."""
        taken: list[ReceivedMessage] = []
        while len(taken := taken + self._take(limit - len(taken), limit)) < limit:
            heads = [queue[0][0] for queue in self._queues if queue]
            # Under steady writes there are always newer ends, so what is taken is returned first.
            if not taken and heads and min(heads) > self._whole_to and await self._find_ends():
                continue
            if taken and not self._behind():
                break
            fetched = await self._subscriber.poll(limit, timeout=POLL_TIMEOUT_S)
            self._on_fetch(fetched)
            if any(message.partition >= len(self._queues) for message in fetched):
                raise NotReady(f"Feed {self._info.name} has gained partitions.")
            if len(self._queues) == 1 or not fetched:
                return taken + fetched
            for message in fetched:
                self._add(message)
        return taken

    def _add(self, message: ReceivedMessage) -> None:
        queue = self._queues[message.partition]
        position = queue[-1][0] if queue else (0, 0)  # a tombstone follows its delete
        with suppress(KeyError, TypeError, ValueError, msgspec.DecodeError):
            source = message.payload["source"]
            position = int(source["lsn"]), int(source["sequence"])
            if (ends := message.headers.get(BATCH_ENDS)) and self._info.settings.kind != TOPIC_KIND:
                self._open[position] = msgspec.json.decode(ends, type=dict[int, Position])
        queue.append((position, message))

    def _behind(self) -> list[int]:
        read = self._subscriber.positions
        return [number for number, end in self._ends.items() if read.get(number, -1) < end]

    def _take(self, count: int, limit: int) -> list[ReceivedMessage]:
        """Take up to `count` records, and pause the partitions that still have `limit`."""
        read = self._subscriber.positions
        queues = self._queues
        behind = [queues[number] for number in self._behind()]
        taken: list[ReceivedMessage] = []
        while len(taken) < count and all(behind) and any(queues):
            first = min(filter(None, queues), key=lambda queue: queue[0][0])
            if first[0][0] > self._whole_to:
                break
            taken.append(first.popleft()[1])
        if len(queues) > 1:
            full = {n for n, queue in enumerate(queues) if n in read and len(queue) >= limit}
            self._subscriber.resume(read.keys() & self._paused - full)
            self._subscriber.pause(full - self._paused)
            self._paused = full
        return taken

    async def _find_ends(self) -> bool:
        """Find the ends for the fetched changes of whole batches. Returns whether there are any."""
        if self._open:
            await self._close_batches()
        first_open = min(self._open, default=None)
        fetched = (position for queue in self._queues for position, _ in queue)
        if whole := [position for position in fetched if not first_open or position < first_open]:
            offsets = await self._engine.offsets(self._info.name)
            self._ends = {
                n: at.high_watermark for n, at in offsets.items() if n < len(self._queues)
            }
            self._whole_to = max(whole)
        return bool(whole)

    async def _close_batches(self) -> None:
        points = await FeedLog(self._engine.cluster, self._info).read(self._engine.deadline(None))
        reached = [point.position for point in points]
        now = self._engine.cluster.now()
        before = self._since
        self._since = {}
        for start, ends in list(self._open.items()):
            if not (lacking := [n for n, at in enumerate(reached) if at < ends.get(n, at)]):
                del self._open[start]
                continue
            is_passed = max(reached) > max(ends.values())
            since = self._since[start, is_passed] = before.get((start, is_passed), now)
            if now - since >= STALL_S:
                does = "continues, as the connector has" if is_passed else "waits for the connector"
                what = f"Partition {lacking[0]} of feed {self._info.name} lacks a part of a batch."
                self._warning.warn(does, f"{what} Its reader {does}.")
                if is_passed:
                    del self._open[start]
