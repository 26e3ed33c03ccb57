"""The reader of a subscription gets the batches of partitions, and merges them if it is asked to.

It catches up on a prefix of stream names through the leaders' indexes, and then follows the logs.
The global order is that of the frames' stamps. It agrees with the order of each log, so one offset
for each partition is a position in it.

A quiet partition is sealed, so that the merge can go on.
"""

from __future__ import annotations

import asyncio
import heapq
from collections import Counter
from collections.abc import AsyncGenerator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, count
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.client.connection.retries import retry_transient
from aegis_cluster.client.read.checkpoint import BatchSpan, Checkpoint, Point
from aegis_cluster.client.read.continuity import check
from aegis_cluster.client.read.fetcher import Fetcher
from aegis_cluster.client.read.stored_order import SourceEnds, TimestampMerge
from aegis_cluster.ids import TopicPartition
from aegis_cluster.limits import MIB
from aegis_cluster.wire.event_frames import Annotation, read_annotation
from aegis_cluster.wire.protocol import NUMBER_MAX

if TYPE_CHECKING:
    from aegis_cluster.event.log import EventLog
    from aegis_cluster.event.model import Event
    from aegis_cluster.event.names import Filter
    from aegis_cluster.event.present import PartitionEnd
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.records import RecordColumns

CHUNK_EVENTS: Final = 256
"""The number of events to decode without a pause, which takes about two milliseconds."""
HELD_BATCHES: Final = 16
"""A partition is not read further while so many of its batches wait for other partitions."""
MERGE_BYTES: Final = 4 * MIB


@dataclass(slots=True)
class EventChunk:
    """The next events, and by partition the batches that were read for them. No append to one
    partition is in two chunks; in the global order, no append at all."""

    events: list[Event] = field(default_factory=list)
    spans: dict[int, list[BatchSpan]] = field(default_factory=dict)


class Bounds(NamedTuple):
    """The bounds of a read.

    ends: the offsets at which to stop; None: never.
    stamp: in the global order, the highest one at the start.
    from_now: skip everything up to that.
    present: in the order of partitions, what to skip.
    """

    ends: Mapping[int, int] | None = None
    stamp: int = 0
    from_now: bool = False
    present: Mapping[int, PartitionEnd] = {}


class _Frame(NamedTuple):
    """A frame of events.

    batch: None if it has none of the wanted streams.
    """

    partition: int
    span: BatchSpan
    batch: RecordColumns | None = None
    annotation: Annotation = Annotation([], 0, [])


class _MergeBuffer:
    """The frames that wait in a merge."""

    def __init__(self) -> None:
        self.counts: Counter[int] = Counter()
        self._heap: list[tuple[int, int, int, _Frame]] = []
        self._numbers = count()

    @property
    def next_due(self) -> int:
        return self._heap[0][0] if self._heap else NUMBER_MAX

    def put(self, stamp: int, frame: _Frame) -> None:
        self.counts[frame.partition] += 1
        heapq.heappush(self._heap, (stamp, frame.partition, next(self._numbers), frame))

    def take_until(self, stamp: int) -> list[_Frame]:
        frames = []
        while self.next_due <= stamp:
            frames.append(heapq.heappop(self._heap)[-1])
            self.counts[frames[-1].partition] -= 1
        return frames


class EventReader:
    """Reads partitions from a checkpoint that was checked, each in its own order."""

    def __init__(
        self, store: EventLog, info: TopicInfo, chosen: Filter, bounds: Bounds, buffer_bytes: int
    ) -> None:
        self._store = store
        self._info = info
        self._filter = chosen
        self._bounds = bounds
        self._fetcher = Fetcher(store.engine.cluster, required=[info.name])
        self._fetcher.buffer_bytes_max = buffer_bytes
        self._positions: dict[int, int] = {}
        self._indexed: dict[int, _IndexCursor] = {}
        """The partitions that are still read through the index."""
        self._due: list[Iterable[_Frame]] = []

    async def chunks(self, begin: Checkpoint) -> AsyncGenerator[EventChunk]:
        try:
            self._positions = begin.offsets
            if self._filter.is_narrow:
                self._indexed = {n: _IndexCursor(point) for n, point in begin.points.items()}
            else:
                self._fetcher.add_at(self._info, begin)
            while not self._is_done():
                await self._read_more()
                for chunk in self._decoded(self._take()):
                    yield chunk
        finally:
            await self._fetcher.close()

    def _is_done(self) -> bool:
        return self._bounds.ends is not None and all(map(self._is_at_end, self._positions))

    def _is_at_end(self, partition: int) -> bool:
        ends = self._bounds.ends
        return ends is not None and self._positions[partition] >= ends[partition]

    def _wanted_partitions(self) -> set[int]:
        return {partition for partition in self._positions if not self._is_at_end(partition)}

    def _add(self, frame: _Frame) -> None:
        if not self._is_at_end(frame.partition):
            self._due.append([frame])

    def _take(self) -> Iterable[Iterable[_Frame]]:
        due = self._due
        self._due = []
        return due

    # ---- reading

    async def _read_more(self) -> None:
        wanted = self._wanted_partitions()
        if indexed := sorted(wanted & self._indexed.keys()):
            await map_concurrently(self._read_indexed, indexed)
            return
        others = self._positions.keys() - wanted
        self._fetcher.defer({TopicPartition(self._info.name, number) for number in others})
        await self._fetch()

    async def _fetch(self) -> None:
        if (fetched := await self._fetcher.next_batches(None)) is not None:
            source, batches = fetched
            self._arrived(source.partition, batches)
            self._positions[source.partition] = self._fetcher.position(source)

    def _arrived(self, partition: int, batches: Sequence[RecordColumns]) -> None:
        wants = self._filter.wants_stream
        for batch in batches:
            noted = read_annotation(batch.annotation, batch.appended_ms or 0)
            span = BatchSpan.of(batch)
            is_wanted = any(wants(events.stream) for events in noted.streams)
            if self._bounds.from_now and noted.stamp <= self._bounds.stamp:
                is_wanted = False
            if (now := self._bounds.present.get(partition)) and now.is_after(batch.base_offset):
                is_wanted = False
            self._positions[partition] = span.first
            self._add(_Frame(partition, span, batch if is_wanted else None, noted))
            self._positions[partition] = span.end

    async def _read_indexed(self, partition: int) -> None:
        cursor = self._indexed[partition]
        link = self._store.link
        size = self._fetcher.buffer_bytes_max // len(self._positions)
        read, batches = await retry_transient(
            partial(link.read_prefix, partition, self._filter, cursor.point, cursor.frames, size)
        )
        if read is None:
            self._follow_log(partition)
            return
        if not cursor.frames:
            cursor.end = read.end
            cursor.is_last = read.is_last
        cursor.frames = read.frames
        self._arrived(partition, batches)
        if batches:
            cursor.point = Point(*BatchSpan.of(batches[-1])[1:])
        if not cursor.frames and cursor.end > cursor.point.offset:
            cursor.point = await retry_transient(partial(self._point_at, partition, cursor.end))
            self._add(_Frame(partition, BatchSpan.before(cursor.point)))
            self._positions[partition] = cursor.point.offset
        if not cursor.frames and cursor.is_last:
            self._follow_log(partition)

    def _follow_log(self, partition: int) -> None:
        at = Checkpoint({partition: self._indexed.pop(partition).point})
        self._fetcher.add_at(self._info, at)

    async def _point_at(self, partition: int, offset: int) -> Point:
        engine = self._store.engine
        at = Checkpoint.of({partition: offset})
        status = await check(engine.cluster, self._info, at, engine.deadline(None))
        return status.require().points[partition]

    # ---- decoding

    def _decoded(self, groups: Iterable[Iterable[_Frame]]) -> Iterator[EventChunk]:
        """Yield the events of groups of frames. Those before an error are yielded first."""
        chunk = EventChunk()
        try:
            for group in groups:
                self._decode(list(group), chunk)
                if len(chunk.events) >= CHUNK_EVENTS:
                    yield chunk
                    chunk = EventChunk()
        except Exception:
            yield chunk
            raise
        if chunk.spans:
            yield chunk

    def _decode(self, frames: list[_Frame], chunk: EventChunk) -> None:
        if len(frames) > 1 and any(frame.annotation.ranks for frame in frames):
            chunk.events += self._by_rank(frames)
            frames = [frame._replace(batch=None) for frame in frames]
        for frame in frames:
            try:
                chunk.events += self._events_of(frame)
            except Exception:
                if frame.batch is None or len(frame.batch) == 1 or frame.annotation.ranks:
                    raise
                # Several appends share a batch, so find the event that fails.
                rows = [frame.batch.part(row, row + 1) for row in range(len(frame.batch))]
                self._decode(
                    [frame._replace(span=BatchSpan.of(row), batch=row) for row in rows], chunk
                )
            else:
                chunk.spans.setdefault(frame.partition, []).append(frame.span)

    def _by_rank(self, frames: list[_Frame]) -> Iterator[Event]:
        """The events of an append to several partitions, in the order of its call."""
        ranks: dict[str | None, int] = {}
        by_partition: dict[int, list[Event]] = {}
        for frame in frames:
            names = [events.stream for events in frame.annotation.streams if events.ids]
            ranks.update(zip(names, frame.annotation.ranks, strict=False))
            by_partition.setdefault(frame.partition, []).extend(self._events_of(frame))
        return heapq.merge(*by_partition.values(), key=lambda e: ranks.get(e.aggregate_id, 0))

    def _events_of(self, frame: _Frame) -> list[Event]:
        if frame.batch is None:
            return []
        events = self._store._decode_all(frame.partition, frame.batch, self._filter.wants_stream)  # noqa: SLF001
        return self._filter.of_types(events)


@dataclass(slots=True)
class _IndexCursor:
    """A position in the index.

    frames: those that the index has named before the offset `end`, and that are not read yet.
    """

    point: Point
    end: int = 0
    is_last: bool = False
    frames: Sequence[int] = ()


class MergingReader(EventReader):
    """Reads all partitions in the global order. With ends, it stops after the highest stamp that
    lies before them."""

    def __init__(
        self, store: EventLog, info: TopicInfo, chosen: Filter, bounds: Bounds, buffer_bytes: int
    ) -> None:
        super().__init__(store, info, chosen, bounds, min(buffer_bytes, MERGE_BYTES))
        self._held = _MergeBuffer()
        self._merge = TimestampMerge(self._held, dict.fromkeys(range(len(info.partitions)), 0))
        # For each sealed partition, the offset at which it has reached the wanted stamp.
        self._ends = SourceEnds[int]()
        self._wanted = bounds.stamp + 1
        """All frames to deliver that are known have lower stamps."""

    def _is_done(self) -> bool:
        return self._held.next_due >= self._wanted and super()._is_done()

    def _wanted_partitions(self) -> set[int]:
        slowest = self._merge.slowest
        held = self._held.counts
        stamps = self._merge.stamps.items()
        return {p for p, at in stamps if at == slowest < self._wanted or held[p] < HELD_BATCHES}

    def _add(self, frame: _Frame) -> None:
        stamp = self._merge.reach(frame.partition, frame.annotation.stamp)
        if frame.batch is None and not self._held.counts[frame.partition]:
            self._due.append([frame])
            return
        self._held.put(stamp, frame)
        if not self._is_at_end(frame.partition):
            self._wanted = max(self._wanted, stamp + 1)

    def _take(self) -> Iterable[Iterable[_Frame]]:
        for partition, stamp in self._ends.reached(self._positions).items():
            self._merge.reach(partition, stamp)
        return chain(super()._take(), self._merge.take(min(self._merge.slowest, self._wanted)))

    async def _fetch(self) -> None:
        if self._fetcher.has_batches:
            await asyncio.sleep(0)  # other tasks run between two decodings
        elif self._held.next_due < self._wanted and (
            lacking := self._ends.lacking(self._merge.stamps, self._wanted)
        ):
            ends = await self._store.link.seal(lacking, self._wanted - 1)
            self._ends.found(ends, self._wanted)
            return
        await super()._fetch()
