"""Writes record batches ("frames") to a change feed, and retries each one until it is committed.

The idea: the leader refuses a position that it already has, so a frame without a reply can be sent
again. The error `StalePosition` then means that an earlier attempt was stored. Each partition has
one frame in flight at a time.

Besides its position and mark, each partition stores the name of its current writer. The connector
encodes notes in that name: the offset of the last consistent point, and the digest of the catalog.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Sequence
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Final, TypeVar

from aegis_cluster.client.connection.leaders import ask_partition
from aegis_cluster.client.read.fetcher import Fetcher
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.client.read.scan import scan
from aegis_cluster.errors import StalePosition, TopicNotFound
from aegis_cluster.wire.feed_writers import CatalogNote, catalog_note, consistent_at, notes_after
from aegis_cluster.wire.messages.base import Message, Request
from aegis_cluster.wire.messages.feeds import AppendToFeed, FeedPosition, FenceFeed, ReadFeed
from aegis_cluster.wire.protocol import IDENTITY_CHARS_MAX

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.descriptions import TopicInfo

R = TypeVar("R", bound=Message)

TRY_S: Final = 5.0
"""The timeout of one attempt, in seconds."""


async def feed_if_any(engine: StreamingEngine, feed: str) -> TopicInfo | None:
    """Return a topic's description, without creating it."""
    try:
        await engine.describe_topic(feed)
    except TopicNotFound:
        return None
    return await engine.cluster.topic(feed, engine.deadline(None))


class FeedLog:
    """The connector's access to its feed. It belongs to one event loop."""

    def __init__(self, cluster: ClusterClient, info: TopicInfo) -> None:
        self.info = info
        self._cluster = cluster
        self._epochs: dict[LogId, int] = {}
        self._consistent: dict[LogId, int] = {}
        self._writer = ""
        self._notes: dict[LogId, str] = {}
        self._catalogs: dict[LogId, CatalogNote | None] = {}

    @property
    def catalogs(self) -> list[CatalogNote | None]:
        """Each partition's note about its catalog."""
        return [self._catalogs.get(placed.log_id) for placed in self.info.partitions]

    async def read(self, deadline: float) -> list[FeedPosition]:
        """Return the current position of every partition. Raises `RequestTimeout`,
        `TopicNotFound`."""
        points = await self._ask_all(ReadFeed, deadline)
        for placed, point in zip(self.info.partitions, points, strict=True):
            # Keep what the previous writer's name says about a restore or an earlier release.
            self._notes[placed.log_id] = notes_after(point)
            self._consistent[placed.log_id] = consistent_at(point.writer) or 0
            self._catalogs[placed.log_id] = catalog_note(point.writer)
        return points

    async def last_change(self, deadline: float) -> tuple[int, int] | None:
        """Return the position and the database's time of the newest change, if the feed has one."""
        bounds = await list_offsets(self._cluster, self.info.name, deadline)
        # A deletion is followed by its tombstone.
        ranges = {n: range(at.log_start, at.high_watermark)[-2:] for n, at in bounds.items()}
        found = []
        chunks = scan(self._cluster, self.info, ranges, lambda: deadline, Fetcher.next_batches)
        async with aclosing(chunks):
            async for chunk in chunks:
                for batch in chunk.batches:
                    for value in [*filter(None, batch.values)][-1:]:
                        with suppress(ValueError, LookupError, TypeError):  # it is no change
                            source = json.loads(value)["source"]
                            found.append((int(source["lsn"]), int(source["ts_ms"])))
        return max(found, default=None)

    def _writer_in(self, log: LogId) -> str:
        """Our name, with what `read` has seen of a restore and of earlier releases."""
        name = f"{self._writer}={self._consistent.get(log, 0)}"
        notes = self._notes.get(log, "")
        catalog = self._catalogs.get(log)
        if catalog and len(f"{name}{catalog}{notes}") > IDENTITY_CHARS_MAX:
            # Omit the list of tables that need the catalog, such as partitioned ones.
            catalog = catalog._replace(indirect="")
        return f"{name}{catalog or ''}{notes}"

    async def fence(self, epoch: int, writer: str, deadline: float) -> list[FeedPosition]:
        """Take over every partition, so that frames of an older connector are refused. Returns the
        positions. Raises `FeedFenced`, `RequestTimeout`, `OutcomeUnknown`."""
        self._epochs = {placed.log_id: epoch for placed in self.info.partitions}
        self._writer = writer
        return await self._ask_all(
            lambda log: FenceFeed(log, epoch, self._writer_in(log)), deadline
        )

    async def note_consistent(self, partition: int, offset: int, deadline: float) -> None:
        """Note a consistent point in the writer's name, which takes a new epoch. A connector that
        has taken over has at least that epoch, so this raises `FeedFenced` then."""
        log = self.info.partitions[partition].log_id
        if offset != self._consistent.get(log):
            self._consistent[log] = offset
            await self._rename(partition, deadline)

    async def note_catalog(self, partition: int, note: CatalogNote | None, deadline: float) -> None:
        """Note the feed's catalog in the writer's name, as `note_consistent` does."""
        log = self.info.partitions[partition].log_id
        if note != self._catalogs.get(log):
            self._catalogs[log] = note
            await self._rename(partition, deadline)

    async def _rename(self, partition: int, deadline: float) -> None:
        log = self.info.partitions[partition].log_id
        self._epochs[log] += 1
        request = FenceFeed(log, self._epochs[log], self._writer_in(log))
        await self._ask(partition, request, deadline)

    async def append(
        self,
        partition: int,
        position: tuple[int, int],
        batch: bytes | None,
        deadline: float,
        *,
        mark: bytes | None = None,
    ) -> None:
        """Append a batch to one partition and advance its position.

        batch: None only advances the position.

        Raises `FeedFenced` (another connector has taken over), `MessageTooLarge`, `TopicNotFound`,
        `RequestTimeout`, `OutcomeUnknown`.
        """
        log = self.info.partitions[partition].log_id
        request = AppendToFeed(log, self._epochs[log], self._writer_in(log), *position, mark)
        parts = () if batch is None else (batch,)
        with suppress(StalePosition):  # we are the only writer, so an earlier attempt was stored
            await self._ask(partition, request, deadline, parts)

    async def _ask_all(
        self, request: Callable[[LogId], Request[FeedPosition]], deadline: float
    ) -> list[FeedPosition]:
        """Send a request to every partition's leader.

        request: builds the request for a partition's log.
        """
        logs = [placed.log_id for placed in self.info.partitions]
        asked = (self._ask(number, request(log), deadline) for number, log in enumerate(logs))
        return await asyncio.gather(*asked)

    async def _ask(
        self, partition: int, request: Request[R], deadline: float, parts: Sequence[bytes] = ()
    ) -> R:
        return await ask_partition(
            self._cluster, self.info, partition, request, deadline, try_s=TRY_S, parts=parts
        )
