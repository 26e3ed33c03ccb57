"""Copies a source's changes into its feed, without loss or duplicates.

The connector fences the feed against older connectors, reads the last position of each partition,
and starts the source before all of them. Changes that a partition already has are skipped. Each
frame carries the position of its last change, so records and position are stored together or not at
all. A batch is confirmed to the source once all partitions have it.

Changes in memory are bounded: one batch is being sent while the next ones are read. A connector
that lost its lease stops. If it has not noticed the loss, the feed refuses its changes.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
import uuid
from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from aegis_cluster.cdc.column_filter import Tracker
from aegis_cluster.cdc.envelope import rows_of
from aegis_cluster.cdc.feed_log import FeedLog
from aegis_cluster.cdc.source import PartitionPoint, SourceBatch
from aegis_cluster.client.leases import Leases
from aegis_cluster.errors import (
    AegisError,
    FeedFenced,
    LeaseHeld,
    LeaseLost,
    MessageTooLarge,
    OutcomeUnknown,
)
from aegis_cluster.ids import origin_of
from aegis_cluster.wire.batch import BatchBuilder
from aegis_cluster.wire.partitioner import partition_for

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from aegis_cluster.cdc.envelope import Change
    from aegis_cluster.cdc.events import ChangeSource
    from aegis_cluster.cdc.source import Source
    from aegis_cluster.client.leases import Lease
    from aegis_cluster.client.publish.batches import Row
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.wire.descriptions import TopicInfo

FRAME_BYTES: Final = 6 << 20
"""The size at which a partition's part of a batch is split into frames. A snapshot's chunk fits
into one frame with its mark. Otherwise some of its rows would be repeated after a crash."""
ROW_BYTES: Final = 64
"""The approximate size of a record without key and value."""
BATCHES_MAX: Final = 64
"""The most batches that are read ahead, however small they are."""
LEASE_TTL_S: Final = 6.0
LEASE_WAIT_S: Final = 3.0
"""The timeout of one attempt to acquire the lease."""
TEND_S: Final = 10.0
"""The interval between checks of the log that the database keeps for the connector."""
PAUSE_S: Final = 0.2
PAUSE_S_MAX: Final = 5.0

log = logging.getLogger(__name__)


@dataclass(slots=True)
class ConnectorState:
    """The status of a connector.

    role: `"starting"`, `"running"`, `"waiting"` (another process holds the lease) or `"stopped"`.
    is_current: whether it has read all changes so far. changes: the number of changes sent since it
    started. last_ms: the source's time of the newest one. error: the last failure, after which it
    retries. warning: a problem with the log that the database keeps for it.
    """

    role: str = "starting"
    is_current: bool = False
    changes: int = 0
    last_ms: int = 0
    error: str | None = None
    warning: str | None = None


class Connector:
    """Runs until it is cancelled, or fails with an error that a retry would not solve."""

    def __init__(
        self,
        engine: StreamingEngine,
        source: Source,
        info: TopicInfo,
        *,
        buffer_size: int,
        tracker: Tracker | None = None,
    ) -> None:
        self.state = ConnectorState()
        self.on_change: Callable[[], None] = lambda: None
        """Called when `state.role` or `state.error` has changed."""
        self._engine = engine
        self._source = source
        self._info = info
        self._tracker = tracker or Tracker(info.name, {})
        source.on_tables = self._tracker.settings.look
        # Up to four batches are in memory: being read, waiting, merged, and being sent.
        self._rows_max = max(1, buffer_size // 4)

    @property
    def tables(self) -> Mapping[ChangeSource, Sequence[str]]:
        """The database's tables with their columns; empty until the source has reported them."""
        return self._tracker.settings.tables

    async def run(self) -> None:
        """Copy changes until cancelled. Raises errors that a retry would not solve, such as
        `SourceError` and `TopicNotFound`."""
        tending = asyncio.create_task(self._tend())
        try:
            await self._run()
        finally:
            tending.cancel()

    async def _run(self) -> None:
        pause_s = PAUSE_S
        while True:
            sent = self.state.changes
            try:
                await self._run_once()
            except LeaseHeld as error:
                holder = error.details.get("holder", "another process")
                self._set_role("waiting", f"{holder} has the lease; taking over when it ends.")
                pause_s = PAUSE_S  # to take over soon
            except AegisError as error:
                if not error.retriable and not isinstance(error, _TRY_AGAIN):
                    raise
                self._set_role("starting", str(error))
            pause_s = PAUSE_S if self.state.changes > sent else min(2 * pause_s, PAUSE_S_MAX)
            await asyncio.sleep(pause_s)

    async def _tend(self) -> None:
        """Limit the log that the database keeps, even while the feed is unavailable."""
        tend = getattr(self._source, "tend", None)
        while tend is not None:
            await asyncio.sleep(TEND_S)
            if self.state.role == "waiting":
                continue  # the holder of the lease does it
            with contextlib.suppress(AegisError):  # the next check retries
                before, self.state.warning = self.state.warning, await tend()
                if self.state.warning is not None and before is None:
                    log.warning("Feed %s: %s", self._info.name, self.state.warning)

    def _set_role(self, role: str, error: str | None = None) -> None:
        if (role, error) != (self.state.role, self.state.error):
            self.state.role, self.state.error = role, error
            if error is not None:
                log.info("The connector of feed %s: %s", self._info.name, error)
            self.on_change()

    async def _run_once(self) -> None:
        if self._engine.is_embedded:  # no other process can open it
            await self._hold(None)
            return
        leases = Leases(self._engine.cluster)
        name = f"cdc/{self._info.name}"
        lease = await leases.acquire(
            name, ttl=LEASE_TTL_S, holder=f"feed {self._info.name}", timeout=LEASE_WAIT_S
        )
        async with lease:
            working = asyncio.ensure_future(self._hold(lease))
            losing = asyncio.ensure_future(lease.lost())
            try:
                await asyncio.wait({working, losing}, return_when=asyncio.FIRST_COMPLETED)
                if not working.done():
                    raise LeaseLost(f"The lease of {name!r} has ended.")
                await working
            finally:
                for task in (working, losing):
                    task.cancel()
                await asyncio.gather(working, losing, return_exceptions=True)

    async def _hold(self, lease: Lease | None) -> None:
        """Copy changes until an error occurs."""
        feed = FeedLog(self._engine.cluster, self._info)
        # A lease's token may depend on the clock, which can be set back.
        before = await feed.read(self._engine.deadline(None))
        epoch = max(point.epoch for point in before) + 1
        if lease is not None:
            epoch = max(epoch, lease.token)
        found = await feed.fence(epoch, uuid.uuid4().hex, self._engine.deadline(None))
        points = [PartitionPoint(point.position, point.mark) for point in found]
        identity = f"{origin_of(self._engine.cluster.metadata.cluster_id)}/{self._info.name}"
        try:
            await self._source.open(identity, points, self._rows_max)
            self._set_role("running")
            await self._copy(feed, points, lease)
        finally:
            with contextlib.suppress(AegisError):
                await self._source.close()

    async def _copy(self, feed: FeedLog, points: list[PartitionPoint], lease: Lease | None) -> None:
        """Send each batch while the next ones are read."""
        sender = _Sender(self._engine, feed, points)
        ahead = _Ahead(self._source, self._rows_max)
        try:
            while True:
                batch = self._tracker.tracked(await ahead.take())
                if lease is not None:
                    lease.check()
                await sender.send(batch)
                if batch.token is not None:
                    await self._source.confirm(batch.token)
                self._note(batch)
        finally:
            await ahead.close()

    def _note(self, batch: SourceBatch) -> None:
        if batch.changes:
            self.state.changes += len(batch.changes)
            self.state.last_ms = batch.changes[-1].ts_ms
        if self.state.is_current == batch.more:
            self.state.is_current = not batch.more
            self.on_change()


_TRY_AGAIN: Final = (FeedFenced, LeaseLost, OutcomeUnknown)
"""The connector retries after these errors, as after retriable ones."""


class _Ahead:
    """Reads batches while the connector sends, and merges those that are waiting. So a slower feed
    gets larger and fewer frames."""

    def __init__(self, source: Source, rows_max: int) -> None:
        self._source, self._rows_max = source, rows_max
        self._batches: deque[SourceBatch] = deque()
        self._rows = 0
        self._news = asyncio.Event()
        self._room = asyncio.Event()
        self._reading = asyncio.ensure_future(self._read())

    async def _read(self) -> None:
        try:
            while True:
                batch = await self._source.read()
                self._batches.append(batch)
                self._rows += len(batch.changes)
                self._news.set()
                while self._rows >= self._rows_max or len(self._batches) >= BATCHES_MAX:
                    self._room.clear()
                    await self._room.wait()
        finally:
            self._news.set()

    async def take(self) -> SourceBatch:
        """Return the next batch, merged with those that wait behind it. Raises the errors of
        `Source.read`."""
        while not self._batches:
            if self._reading.done():
                self._reading.result()
            self._news.clear()
            await self._news.wait()
        batch = self._batches.popleft()
        if batch.is_plain:
            batch = self._joined(batch)
        self._rows -= len(batch.changes)
        self._room.set()
        return batch

    def _joined(self, first: SourceBatch) -> SourceBatch:
        more = []
        while self._batches and self._batches[0].is_plain:
            more.append(self._batches.popleft())
        if not more:
            return first
        changes = list(first.changes)
        for batch in more:
            changes += batch.changes
        tokens = [batch.token for batch in (first, *more) if batch.token is not None]
        return SourceBatch(changes, token=tokens[-1] if tokens else None, more=more[-1].more)

    async def close(self) -> None:
        """Stop reading."""
        self._reading.cancel()
        await asyncio.gather(self._reading, return_exceptions=True)


_Keyed = tuple["Change", "bytes | None"]
"""A change and its record's key."""


class _Sender:
    """Sends batches to the partitions of a feed, split into frames."""

    def __init__(
        self, engine: StreamingEngine, feed: FeedLog, points: list[PartitionPoint]
    ) -> None:
        self._engine = engine
        self._feed = feed
        self._positions = [point.position for point in points]
        self._compression = feed.info.settings.compression

    async def send(self, batch: SourceBatch) -> None:
        """Send a batch. Returns once all of it is committed."""
        shares = self._shares(batch)
        await asyncio.gather(
            *(self._send(number, share, batch.mark) for number, share in enumerate(shares) if share)
        )
        position = batch.position
        if position is not None:
            numbers = range(len(self._positions))
            await asyncio.gather(*(self._move(number, position, batch.mark) for number in numbers))

    async def _move(self, number: int, position: tuple[int, int], mark: bytes | None) -> None:
        """Store position and mark in one partition, without a record."""
        await self._feed.append(number, position, None, self._engine.deadline(None), mark=mark)
        self._positions[number] = position

    def _shares(self, batch: SourceBatch) -> list[list[_Keyed]]:
        """Return the changes for each partition: those with its keys and those that concern whole
        tables, without the ones that it already has."""
        count = len(self._positions)
        shares: list[list[_Keyed]] = [[] for _ in range(count)]
        if count == 1 and batch.only is None:
            have = self._positions[0]
            shares[0] = [(one, one.record_key) for one in batch.changes if one.position > have]
            return shares
        for change in batch.changes:
            key = change.record_key
            everywhere = change.is_everywhere
            for number in range(count) if everywhere else (partition_for(key or b"", count),):
                lacks = batch.only is None or number in batch.only
                if lacks and change.position > self._positions[number]:
                    shares[number].append((change, key))
        return shares

    async def _send(self, number: int, share: list[_Keyed], mark: bytes | None) -> None:
        for data, position, is_last in self._frames(share):
            deadline = self._engine.deadline(None)
            await self._feed.append(
                number, position, data, deadline, mark=mark if is_last else None
            )
            self._positions[number] = position

    def _frames(self, share: list[_Keyed]) -> Iterator[tuple[bytes, tuple[int, int], bool]]:
        """Yield frames, each with the position of its last change and whether it is the last frame.
        An oversized change has its own frame."""
        now_ms = time.time_ns() // 1_000_000
        feed, allowed = self._feed.info.name, self._feed.info.settings.max_message_bytes
        rows: list[Row] = []
        size, last = 0, (0, 0)
        for change, known in share:
            more = rows_of(change, feed, now_ms, known)
            length = len(more[0][2] or b"")
            if length > allowed:
                raise self._too_large(change, length, allowed)
            taken = len(more) * (ROW_BYTES + len(known or b"")) + length
            if rows and size + taken > FRAME_BYTES:
                yield self._batch(rows), last, False
                rows, size = [], 0
            rows += more
            size += taken
            last = change.position
        yield self._batch(rows), last, True

    def _too_large(self, change: Change, size: int, allowed: int) -> MessageTooLarge:
        return MessageTooLarge(
            f"A row of {change.source.full_name} has {size} bytes; {self._feed.info.name} allows"
            f" {allowed}. Raise its max_message_size (up to 8MB), or leave the table out.",
            have=size,
            at_most=allowed,
        )

    def _batch(self, rows: list[Row]) -> bytes:
        builder = BatchBuilder(compression=self._compression)
        builder.append_rows(rows)
        return builder.build()
