"""Finds points between a connector's batches at which the change feed has all that was committed.

A request notes where the database's log ends. Once the source has passed that end, is between two
transactions and makes no snapshot, an empty batch follows the others through the connector. When it
is sent, so is everything before it.

Such a batch may have rows that were read beside the stream. Those whose keys the stream has changed
since their `Watch` began are left out at the last moment. So a row never replaces a newer one.

The source's `room_after` reserves positions for those rows once it has passed the log's end.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from aegis_cluster.cdc.consistency import ConsistentPoint
from aegis_cluster.cdc.envelope import EncodedChange
from aegis_cluster.cdc.source import BatchBoundary, SourceBatch
from aegis_cluster.errors import SourceUnavailable

if TYPE_CHECKING:
    from aegis_cluster.cdc.column_filter import ColumnFilter
    from aegis_cluster.cdc.envelope import Change
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.schemas.catalog import Catalog

WARNINGS_MAX: Final = 100
_INTERRUPTED: Final = "The connector starts again."


class VerifyCheckpoint(NamedTuple):
    """A point in a feed.

    offsets: the end of each partition.
    given, passes: the transactions that the source has returned, and when it last began to rescan
    each table whose rows change without the log.
    copies: the full names of the tables that the connector leaves out as copies of masked ones.
    warnings: those of the source, such as about tables that it cannot capture.
    """

    offsets: list[int]
    given: str = ""
    passes: Mapping[str, float] = {}
    copies: Sequence[str] = ()
    warnings: Sequence[str] = ()


@dataclass(eq=False)
class Watch:
    """Notes which keys of one table stay unchanged in the stream.

    table: schema and name.
    """

    table: tuple[str, str]
    unchanged: set[bytes | None]


@dataclass(eq=False)
class _Request:
    answer: asyncio.Future[VerifyCheckpoint]
    rows: Sequence[Change]
    watch: Watch | None
    end: Any = None
    """Where the log ended after the request was made; None: that is not known yet."""
    boundary: BatchBoundary | None = None
    catalog: Catalog | None = None
    """The one that the source had read before `end`."""


@dataclass
class Checkpoints:
    """Stands between a connector and its source."""

    _engine: StreamingEngine
    _source: Any
    _feed: str
    tracker: ColumnFilter
    _requests: list[_Request] = field(default_factory=list)
    _watches: list[Watch] = field(default_factory=list)
    _more: bool = True
    is_sending: bool = False
    catalog: Catalog | None = None
    """The newest one that the source has reported."""
    _own: _Request | None = None
    """The request that the connector itself has made with `want`."""
    pause_s: float = 0.0
    """How long a source that has caught up is left unread, unless there is a request."""
    _requested: asyncio.Event = field(default_factory=asyncio.Event)

    async def reach(
        self, rows: Sequence[Change] = (), watch: Watch | None = None
    ) -> VerifyCheckpoint:
        """Wait until the feed has all that is committed now.

        rows: are sent then, if `watch` has seen no change of their keys.

        Raises `SourceUnavailable` if the connector starts again.
        """
        if not self.is_sending:
            raise SourceUnavailable(_INTERRUPTED)
        request = _Request(asyncio.get_running_loop().create_future(), rows, watch)
        self._requests.append(request)
        self._requested.set()
        try:
            return await request.answer
        finally:
            self._requests.remove(request)

    @contextlib.contextmanager
    def watching(self, table: tuple[str, str], keys: set[bytes | None]) -> Iterator[Watch]:
        """Watch some keys of a table while the block runs."""
        watch = Watch(table, keys)
        self._watches.append(watch)
        try:
            yield watch
        finally:
            self._watches.remove(watch)

    # ---- for the connector

    def want(self) -> None:
        """Have a checkpoint follow, for which nobody waits."""
        if self._own is None and hasattr(self._source, "log_end"):
            self._own = _Request(asyncio.get_running_loop().create_future(), (), None)
            self._requested.set()

    def is_wanted(self) -> bool:
        """Whether a request waits for its place between two batches."""
        return bool(self._unplaced())

    def _unplaced(self) -> list[_Request]:
        return [each for each in (self._own, *self._requests) if each and each.boundary is None]

    async def read(self) -> SourceBatch:
        """Return the source's next batch, or the batch of a request whose time has come."""
        await self._pause()
        batch = await self._read()
        if hasattr(self._source, "consistency"):
            point = await self._source.consistency()
        else:  # a source of the application's own
            point = None if self._source.progress() else ConsistentPoint(frozenset(), batch.more)
        return replace(batch, consistency=point and point.within(batch.changes))

    async def _pause(self) -> None:
        if self.pause_s and getattr(self._source, "may_pause", False):
            self._requested.clear()
            if self._own is None and not self._requests:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(self.pause_s):
                        await self._requested.wait()

    async def _read(self) -> SourceBatch:
        self.is_sending = True
        for request in self._unplaced():
            request.boundary = await self._boundary_for(request)
            if request.boundary is not None:
                return SourceBatch(more=self._more, checkpoint=request)
        batch: SourceBatch = await self._source.read()
        self._more = batch.more
        return batch

    async def _boundary_for(self, request: _Request) -> BatchBoundary | None:
        if not hasattr(self._source, "log_end"):  # a source of the application's own
            has_read = request.end
            request.end = True
            is_idle = has_read and not self._more and not self._source.progress()
            return BatchBoundary((0, 0)) if is_idle else None
        if request.end is None or request.catalog is not self.catalog:
            request.catalog = self.catalog
            request.end = await self._source.log_end()
        boundary: BatchBoundary | None = await self._source.room_after(
            request.end, len(request.rows)
        )
        return boundary

    def passing(self, batch: SourceBatch) -> SourceBatch:
        """Note a batch that is about to be sent, with its masks applied. Returns the batch to
        send."""
        for watch in self._watches:
            for change in batch.changes:
                if (change.source.schema, change.source.table) != watch.table:
                    continue
                if change.is_broadcast:
                    watch.unchanged.clear()
                else:
                    watch.unchanged.discard(change.record_key)
        request = batch.checkpoint
        if request is None or request.watch is None:
            return batch
        first, second = request.boundary.position
        rows = [row for row in request.rows if row.record_key in request.watch.unchanged]
        changes = [self._at(row, (first, second + number)) for number, row in enumerate(rows)]
        if changes:
            changes[-1].as_last()
        return replace(batch, changes=changes)

    def _at(self, row: Change, position: tuple[int, int]) -> EncodedChange:
        envelope = msgspec.json.decode(row.record_value(self._feed, row.ts_ms))
        envelope["source"].update(lsn=position[0], sequence=position[1])
        envelope.pop("last", None)
        value = msgspec.json.encode(envelope)
        return EncodedChange(row.source, row.op, position, row.ts_ms, row.record_key, value)

    async def sent(self, batch: SourceBatch) -> None:
        """Note that a batch is in the feed, before the next one is sent."""
        request = batch.checkpoint
        if request is self._own:
            self._own = None
        elif request is not None:
            offsets = await feed_ends(self._engine, self._feed)
            boundary: BatchBoundary = request.boundary
            copies = [source.full_name for source in self.tracker.settings.copies.originals]
            warnings = [*getattr(self._source, "warnings", {}).copy().values()][:WARNINGS_MAX]
            if not request.answer.done():
                request.answer.set_result(
                    VerifyCheckpoint(offsets, boundary.given, boundary.passes, copies, warnings)
                )

    def interrupt(self) -> None:
        """Note that the connector has stopped sending. Another one may send changes meanwhile."""
        self.is_sending = False
        self._own = None
        for watch in self._watches:
            watch.unchanged.clear()
        for request in self._requests:
            if not request.answer.done():
                request.answer.set_exception(SourceUnavailable(_INTERRUPTED))


async def feed_ends(engine: StreamingEngine, feed: str) -> list[int]:
    """Return the end of each partition."""
    offsets = await engine.offsets(feed)
    return [offsets[partition].high_watermark for partition in sorted(offsets)]
