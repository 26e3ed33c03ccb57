"""Subscriptions: first the stored events, then new ones, each once and in the order of its stream.

Events are records of a log, so a subscription reads partitions and skips the events that its filter
excludes. Its *position* is one offset for each partition; a subscription that starts there misses
no event and repeats none. A subscription to one stream from the beginning first loads its visible
events."""

from __future__ import annotations

import asyncio
import logging
import sys
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Iterator, Mapping, Sequence
from contextlib import aclosing
from functools import partial
from itertools import islice
from operator import length_hint
from typing import TYPE_CHECKING, Any, NamedTuple, Self

from aegis_cluster.basics import arguments
from aegis_cluster.basics.concurrency.tasks import Tasks
from aegis_cluster.client.connection.retries import retry_transient
from aegis_cluster.client.delivery import AsyncLoopIterator, DeliveryTracker
from aegis_cluster.client.read.checkpoint import BatchSpan, Checkpoint, Point, point_in
from aegis_cluster.client.read.continuity import check
from aegis_cluster.client.read.fetcher import BUFFER_BYTES_MAX, RETRY
from aegis_cluster.client.read.latest import EarlyLookup
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.client.session import IS_HANDLING_EXCEPTION, BackgroundActivity
from aegis_cluster.errors import Misuse, OffsetOutOfRange
from aegis_cluster.event.names import Filter as Filter  # noqa: TC001 - found here too
from aegis_cluster.event.present import PartitionEnd, partition_ends
from aegis_cluster.event.reader import Bounds, EventChunk, EventReader, MergingReader
from aegis_cluster.host import python_internals

if TYPE_CHECKING:
    from types import FrameType

    from aegis_cluster.basics.quantities import Timeout
    from aegis_cluster.event.log import EventLog
    from aegis_cluster.event.model import Event
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.wire.descriptions import TopicInfo

logger = logging.getLogger(__name__)


class Position(NamedTuple):
    """The next offset to read in each partition. `Position.parse` reads what `str` returns.

    Partitions without an offset are read from their beginning.
    """

    offsets: tuple[tuple[int, int], ...] = ()

    @classmethod
    def of(cls, offsets: Mapping[int, int]) -> Position:
        return cls(tuple(sorted(offsets.items())))

    @classmethod
    def parse(cls, text: str) -> Position:
        """The position from a string that `str` has returned. Raises `Misuse`."""
        try:
            return cls.of(Checkpoint.of(text).offsets)
        except Misuse:
            raise Misuse(f"{text!r} is not a position; one looks like '0:17,1:4'.") from None

    def _as_dict(self) -> dict[int, int]:
        return dict(self.offsets)

    def __str__(self) -> str:
        return ",".join(f"{partition}:{offset}" for partition, offset in self.offsets)


class EventSubscription(BackgroundActivity):
    """Reads events, stored and new ones; made by `EventStore.subscribe`. Iterate over it; `async
    with` closes it at the end.

    Store `checkpoint` in the same transaction as the results of the events. A new subscription that
    starts there misses no event and repeats none, or raises `OffsetOutOfRange`.
    """

    def __init__(
        self,
        store: EventLog,
        chosen: Filter,
        *,
        start: Checkpoint | Position | None,
        from_now: bool,
        live: bool,
        is_global: bool = False,
    ) -> None:
        self._store = store
        self._filter = chosen
        self._start = Checkpoint.of(start._as_dict()) if isinstance(start, Position) else start  # noqa: SLF001
        self._points = dict(self._start.points if self._start else {})
        """The checkpoint before the events in `_ready`."""
        self._spans: Mapping[int, Sequence[BatchSpan]] = {}
        """The batches of the events in `_ready`."""
        self._from_now = from_now
        self._live = live
        self._offsets = self._start.offsets if self._start else {}
        self._is_global = is_global and chosen.name is None
        self._bounds: Bounds | None = None
        self._chunks: AsyncGenerator[EventChunk] | None = None
        self._coming: asyncio.Future[EventChunk | None] | None = None
        """The next chunk, which is being read. It stays here if the caller stops waiting."""
        self._tasks = Tasks()
        self._ready: Iterator[Event] = iter(())
        self._ahead: deque[EventChunk] = deque()
        """Chunks that were read already and come after `_ready`."""
        self.delivery: DeliveryTracker[Event] = DeliveryTracker()
        """The events of the last read. It is for this package."""
        self._again: deque[Event] = deque()
        """Events that the program has not finished, and gets before those in `_ready`."""
        self._earlier: dict[int, list[BatchSpan]] = {}
        """The batches before `_spans` that may have unfinished events."""
        self._closed = False
        self._is_at_end = self._is_waiting = False
        self.buffer_bytes_max = BUFFER_BYTES_MAX
        """How much it fetches ahead; it counts if it is set before the first event is read."""
        self.early = EarlyLookup(store.engine.session)
        """Finds the end of the log at the call of `subscribe`. It is for this package."""
        if from_now:
            self.early.begin(self._find_bounds, store.topic.__eq__)

    @property
    def position(self) -> Position:
        """The position after the event that was returned last: the offsets of `checkpoint`."""
        return Position.of(self._offsets | self._unfinished())

    @property
    def checkpoint(self) -> Checkpoint:
        """The position with fingerprints, by which a restore or a recovery of the store is noticed.
        It stays before events that a loop has not reached, or whose work was interrupted."""
        points = dict(self._read_so_far().points)
        for partition, offset in self._unfinished().items():
            points[partition] = point_in(self._batches_of(partition), offset)._replace(
                offset=offset
            )
        return Checkpoint(points)

    def _unfinished(self) -> dict[int, int]:
        """By partition, the offset of the first event that the program has not finished."""
        events = [*self.delivery.unfinished(), *self._again]
        return {event.partition or 0: event.offset or 0 for event in reversed(events)}

    def _batches_of(self, partition: int) -> list[BatchSpan]:
        before = [BatchSpan.before(self._points[partition])] if partition in self._points else []
        return [*self._earlier.get(partition, before), *self._spans.get(partition, ())]

    def _read_so_far(self) -> Checkpoint:
        """The checkpoint after all events that were returned."""
        points = dict(self._points)
        for partition, spans in self._spans.items():
            if (offset := self._offsets.get(partition, 0)) > spans[0].first:
                points[partition] = point_in(spans, offset)
        return Checkpoint(points)

    @property
    def has_ended(self) -> bool:
        """Whether it is closed or, with `live=False`, has returned all events."""
        has_more = self._ahead or self._again or length_hint(self._ready)
        is_unfinished = self.delivery.is_interrupted or self.delivery.unreached()
        return self._closed or (self._is_at_end and not has_more and not is_unfinished)

    def __aiter__(self) -> AsyncIterator[Event]:
        return _Steps(self, python_internals.calling_frame())

    async def __anext__(self) -> Event:
        """Wait for the next event. The iteration ends when the subscription or the engine is
        closed; with `live=False`, also at the end that the log had at the start."""
        event = await self.next()
        if event is None:
            raise StopAsyncIteration
        return event

    async def next(self, timeout: Timeout = None) -> Event | None:
        """Wait for the next event; None after `timeout` seconds without one, or at the end."""
        until = _until(timeout)
        await self._take_back()
        if self._closed:
            return None
        event = self._again.popleft() if self._again else self._next_ready()
        while event is None and await self._more(until):
            event = self._next_ready()
        if event is not None:
            self.delivery.hand_over((event,))
        return event

    def _next_ready(self) -> Event | None:
        for event in self._ready:
            self._offsets[event.partition] = event.offset + 1  # type: ignore[index, operator]
            return event
        return None

    def _next_without_waiting(self) -> Event | None:
        """Return the next event of a running loop if it is ready and nothing comes before it."""
        if self._again or not self.delivery.is_single_uninterrupted:
            return None
        event = self._next_ready()
        if event is not None:
            self.delivery.items = (event,)
        return event

    async def _take_back(self) -> None:
        """Return again what the program has not finished of its last read."""
        if self.delivery.is_interrupted or self.delivery.has_failed:
            await asyncio.sleep(0)  # raises a cancellation that is still pending
            await self._reload_delivered()
        if not self._closed:
            self._again.extendleft(reversed(self.delivery.take_back(repeats_failed=True)))
            if not self._again:
                self._earlier.clear()

    async def _reload_delivered(self) -> None:
        """Undo the changes that the interrupted program has made to the events of its last read."""
        events = list(self.delivery.items)
        versions: dict[str, list[int]] = {}
        for event in events:
            versions.setdefault(event.aggregate_id or "", []).append(event.version or 0)
        stored: dict[tuple[str, int | None], Event] = {}
        for stream, wanted in versions.items():
            if self._closed:
                return
            count = wanted[-1] - wanted[0] + 1
            for event in await self._store.load(stream, from_version=wanted[0], limit=count):
                stored[stream, event.version] = event
        # The events of a deleted stream cannot be loaded any more.
        self.delivery.items = [
            stored.get((event.aggregate_id or "", event.version), event) for event in events
        ]

    async def poll(self, max_events: int = 500, timeout: Timeout = None) -> list[Event]:
        """Wait for the next event, and return it with those that are available, at most
        `max_events`; an empty list after `timeout` seconds without one, or at the end. If a loop
        over the list is left midway, the next call returns the events that it has not reached."""
        until = _until(timeout)
        await self._take_back()
        if self._closed:
            return []
        events = [self._again.popleft() for _ in range(min(max_events, len(self._again)))]
        return self.delivery.hand_over_list(events or await self._poll(max_events, until))

    async def _poll(self, max_events: int, until: float | None) -> list[Event]:
        while not length_hint(self._ready):
            if not await self._more(until):
                return []
        # Events are taken only after the last step that may be cancelled or fail.
        count = length_hint(self._ready) + sum(len(chunk.events) for chunk in self._ahead)
        while count < max_events and await self._read_on(0.0):
            count += len(self._ahead[-1].events)
        return self._take(max_events)

    async def _poll_whole(self, about: int, timeout: float) -> list[Event]:
        """Return events as `poll` does, but never only a part of an append."""
        events = await self._poll(about, _until(timeout))
        events += self._take(length_hint(self._ready))
        self._all_handed_out()
        self._earlier.clear()
        return events

    def _take(self, count: int) -> list[Event]:
        events: list[Event] = []
        while True:
            more = list(islice(self._ready, count - len(events)))
            events += more
            self._offsets |= {event.partition or 0: (event.offset or 0) + 1 for event in more}
            if len(events) >= count or not self._ahead:
                return events
            self._go_on()

    async def _more(self, until: float | None) -> bool:
        """Make the next chunk ready; False at the end, or if none comes before the time `until`."""
        self._all_handed_out()
        self._earlier.clear()
        if not self._ahead and not await self._read_on(until):
            return False
        self._go_on()
        return True

    def _go_on(self) -> None:
        """Make the next chunk of `_ahead` ready."""
        self._all_handed_out()
        chunk = self._ahead.popleft()
        self._ready = iter(chunk.events)
        self._spans = chunk.spans

    async def _read_on(self, until: float | None) -> bool:
        """Add a chunk to `_ahead`; False at the end, or if none comes before the time `until`."""
        if self._closed:
            return False
        if self._chunks is None:
            self._store.engine.session.users.add(self)  # from here on the engine closes it
            self._chunks = self._read()
        if self._coming is None:
            self._coming = self._tasks.start_awaited(self._next_chunk(self._chunks))
        left = None if until is None else max(0.0, until - asyncio.get_running_loop().time())
        self._is_waiting = True
        done, _ = await asyncio.wait({self._coming}, timeout=left)
        self._is_waiting = False
        if not done or self._closed:
            return False
        if length_hint(self._ready) and self._coming.exception() is not None:
            return False  # the error is raised once the events before it are returned
        coming = self._coming
        self._coming = None
        chunk = None
        try:
            chunk = coming.result()
        except Exception:
            self._chunks = None  # or the next call would take the dead generator for the end
            raise
        finally:
            if chunk is None:  # the end, or an error
                self._store.engine.session.users.discard(self)
        if chunk is None:
            self._is_at_end = True
            return False
        self._ahead.append(chunk)
        return True

    @staticmethod
    async def _next_chunk(chunks: AsyncGenerator[EventChunk]) -> EventChunk | None:
        return await anext(chunks, None)

    def _all_handed_out(self) -> None:
        self._earlier |= {partition: self._batches_of(partition) for partition in self._spans}
        self._points |= (ends := _ends_of(self._spans))
        self._offsets |= {partition: point.offset for partition, point in ends.items()}
        self._spans = {}

    async def __aenter__(self) -> Self:
        """Start now: `live=False` refers to this moment."""
        if self._from_now or not self._live:
            await self._find_bounds()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Stop reading, and end calls that wait for an event."""
        await self.early.close()
        self._closed = True
        if sys.exception() is not None or IS_HANDLING_EXCEPTION.get():
            self.delivery.fail()
        self.delivery.close()
        self._earlier |= {partition: self._batches_of(partition) for partition in self._spans}
        self._points = dict(self._read_so_far().points)
        self._ready = iter(())
        self._spans = {}
        self._ahead.clear()
        self._store.engine.session.users.discard(self)
        await self._tasks.close()
        chunks = self._chunks
        self._chunks = None
        if chunks is not None:
            await chunks.aclose()

    @property
    def label(self) -> str:
        """The name in messages."""
        return f"A subscription to {self._store.topic}"

    async def _is_idle(self, ends: Mapping[TopicPartition, int]) -> bool:
        """Whether nothing is left to read below these end offsets, for tests that wait."""
        return self._is_waiting and await is_at_end(self._store, self._filter, self.checkpoint)

    # ---- reading

    async def _read(self) -> AsyncGenerator[EventChunk]:
        if self._from_now and self._bounds is None:
            await self._find_bounds()
        info = await self._store.info()
        partitions = range(len(info.partitions))
        name = self._filter.name
        if name is not None:
            partition = await self._store.partition_of(name)
            partitions = range(partition, partition + 1)
        is_bounded = self._from_now or not self._live
        await (self._find_bounds() if is_bounded else retry_transient(self._find_bounds))
        begin = dict(self._read_so_far().points)
        if name is not None and self._start is None and not self._from_now:
            after = self._offsets.get(partitions[0], 0)  # more than 0 after an error
            async for chunk in self._stream_so_far(name, partitions[0]):
                if (ends := _ends_of(chunk.spans))[partitions[0]].offset > after or not after:
                    events = [event for event in chunk.events if (event.offset or 0) >= after]
                    yield EventChunk(events, chunk.spans)
                    begin |= ends
        at = Checkpoint(begin) if name is None else Checkpoint(begin).only(partitions)
        while True:
            checked = await retry_transient(partial(self._checked, at, partitions))
            for number, point in checked.points.items():
                known = self._points.get(number)
                if number not in at.points or (known and known.offset == point.offset):
                    self._points[number] = point
            points = dict(checked.points)
            try:
                async with aclosing(self._follow(await self._store.info(), checked)) as chunks:
                    async for chunk in chunks:
                        points |= _ends_of(chunk.spans)
                        yield chunk
                return
            except OffsetOutOfRange:  # the check says what was lost, if anything
                at = Checkpoint(points)
                await asyncio.sleep(RETRY.pause_s(0))

    async def _checked(self, checkpoint: Checkpoint, partitions: Iterable[int] = ()) -> Checkpoint:
        info = await self._store.info()
        engine = self._store.engine
        status = await check(
            engine.cluster, info, checkpoint, engine.deadline(None), also=partitions
        )
        advice = "Compute the results again, without a position."
        if status.next is not None:
            advice += " Or keep them, and subscribe at `(await engine.check_checkpoint(…)).next`."
        return status.require(advice)

    async def _find_bounds(self) -> None:
        """Note the end of the log at the start of the subscription, if it is needed."""
        await self.early.wait()
        if self._bounds is not None or (self._live and not (self._from_now or self._is_global)):
            return
        info = await self._store.info()
        engine = self._store.engine
        link = self._store.link
        stamp = 0
        present = dict[int, PartitionEnd]()
        if self._is_global:
            stamped = await link.stamps(len(info.partitions), engine.deadline(None))
            starts = ends = {number: answer.end for number, answer in enumerate(stamped)}
            stamp = max(answer.stamp for answer in stamped)
        elif self._from_now:
            present = await partition_ends(engine.cluster, info, engine.deadline(None))
            starts = ends = {number: point.start for number, point in present.items()}
        else:
            offsets = await list_offsets(engine.cluster, info.name, engine.deadline(None))
            starts = ends = {number: found.high_watermark for number, found in offsets.items()}
        if self._from_now:
            if stamp:  # or a later append could get a lower one, and be skipped
                await link.seal(list(ends), stamp)
            self._points = dict((await self._checked(Checkpoint.of(starts))).points)
            self._offsets = dict(starts)
            ends = starts
        skips = self._from_now and stamp > 0
        self._bounds = Bounds(None if self._live else ends, stamp, skips, present)

    async def _stream_so_far(self, name: str, partition: int) -> AsyncGenerator[EventChunk]:
        """Read the events of a stream through its index, up to the last version at the time of the
        first reply."""
        start = 0
        end = 0
        last = -1
        next_offset = 0
        while not self._closed:
            page = await retry_transient(partial(self._store.page, name, start))
            if not end and last < 0:
                end = page.head.stable
                last = page.head.last
            # Events that were appended since then are read from the log.
            records = [(version, record) for version, record in page.records if version <= last]
            events = []
            failure = None
            try:
                for version, record in records:
                    events.append(self._store.decode(name, version, partition, record))
                    next_offset = record.offset + 1
            except Exception as error:  # noqa: BLE001 - raised after the events before it
                failure = error
            if events:
                spans = [span for span in page.batches if span.first < next_offset]
                spans[-1] = spans[-1]._replace(end=next_offset)
                yield EventChunk(self._filter.of_types(events), {partition: spans})
            if failure is not None:
                raise failure
            if page.following is None or page.following > last:
                break
            start = page.following
        # An open transaction on other streams may have begun before the newest event of this one.
        at = Checkpoint.of({partition: max(end, next_offset)})
        point = (await retry_transient(partial(self._checked, at))).points[partition]
        yield EventChunk([], {partition: [BatchSpan.before(point)]})

    def _follow(self, info: TopicInfo, begin: Checkpoint) -> AsyncGenerator[EventChunk]:
        kind = MergingReader if self._is_global and len(info.partitions) > 1 else EventReader
        bounds = self._bounds or Bounds()
        return kind(self._store, info, self._filter, bounds, self.buffer_bytes_max).chunks(begin)


class _Steps(AsyncLoopIterator):
    """The iterator of `async for`. It can be used again after an error or a timeout."""

    def __init__(self, subscription: EventSubscription, frame: FrameType | None) -> None:
        super().__init__(subscription.delivery, frame)
        self._subscription = subscription
        self._has_begun = False

    async def __anext__(self) -> Event:
        if self._has_begun and (event := self._subscription._next_without_waiting()) is not None:  # noqa: SLF001
            return event
        self._has_begun = True
        return await anext(self._subscription)


def _ends_of(spans: Mapping[int, Sequence[BatchSpan]]) -> dict[int, Point]:
    return {partition: Point(*read[-1][1:]) for partition, read in spans.items()}


async def is_at_end(store: EventLog, chosen: Filter, checkpoint: Checkpoint) -> bool:
    """Whether none of these events follows. Offsets do not show that, since transaction markers
    have offsets too."""
    offsets = await store.engine.offsets(store.topic)
    if any(bounds.last_stable_offset < bounds.high_watermark for bounds in offsets.values()):
        return False
    async with EventSubscription(
        store, chosen, start=checkpoint, from_now=False, live=False
    ) as subscription:
        return await subscription.next() is None


def _until(timeout: Any) -> float | None:
    """The deadline for `timeout`, in the event loop's time. Raises `Misuse`."""
    if timeout is None:
        return None
    return asyncio.get_running_loop().time() + arguments.seconds(timeout)
