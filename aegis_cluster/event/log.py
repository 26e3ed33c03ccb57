"""The log of an event store: a topic whose records are events, read by stream or by partition.

The murmur2 hash of a stream's name chooses its partition. The topic is created on first use.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics import arguments
from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.client.connection.acl_advice import with_acl_hint
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.client.topics import TopicConfig, create_named_topic
from aegis_cluster.client.user_functions import is_async
from aegis_cluster.errors import ConfigError, Forbidden, InvalidTopic, Misuse
from aegis_cluster.event.append_queue import AppendQueue
from aegis_cluster.event.codec import from_record
from aegis_cluster.event.link import EventStoreClient
from aegis_cluster.event.model import Event, StreamInfo
from aegis_cluster.event.names import check_stream, is_prefix
from aegis_cluster.event.reading import Reading, Upcaster, upcast
from aegis_cluster.limits import KIB, MIB
from aegis_cluster.security.acl.model import Kind, Operation, Permission
from aegis_cluster.wire.descriptions import EVENT_STORE
from aegis_cluster.wire.event_frames import SETTINGS_PREFIX
from aegis_cluster.wire.messages.events import NAMES_MAX
from aegis_cluster.wire.partitioner import partition_for

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Timeout
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.event.pages import StreamPage
    from aegis_cluster.event.subjects import SubjectKeys
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.messages.events import StreamRead
    from aegis_cluster.wire.records import Record, RecordColumns

TOPIC: Final = "events"
PARTITIONS: Final = 8
SCAN_EVENT_BYTES: Final = 1_024
SCAN_BYTES_MIN: Final = 64 * KIB
SCAN_BYTES_MAX: Final = 1 * MIB


class EventLog:
    """Reads the events of one topic; belongs to the event loop of its engine (client)."""

    def __init__(
        self,
        engine: StreamingEngine,
        topic: str = TOPIC,
        *,
        partitions: int = PARTITIONS,
        upcasters: Mapping[str, Upcaster] | None = None,
        subject_keys: SubjectKeys | None = None,
    ) -> None:
        self.upcasters = dict(upcasters or {})
        for kind, upcaster in self.upcasters.items():
            if is_async(upcaster):
                raise Misuse(f"The upcaster of {kind!r} is async; write a plain function.")
        self.subject_keys = subject_keys
        self._engine = arguments.engine(engine, "EventStore")
        self._topic = topic
        self._partitions = partitions
        if self.upcasters or subject_keys is not None:
            readings = self._engine.session.event_readings
            earlier = readings.get(topic, Reading())
            readings[topic] = Reading(
                self.upcasters or earlier.upcasters, subject_keys or earlier.keys
            )

    @property
    def reading(self) -> Reading:
        """The upcasters and keys. It is for this package."""
        return Reading(self.upcasters, self.subject_keys)

    @property
    def topic(self) -> str:
        """The topic that holds the events."""
        return self._topic

    @property
    def engine(self) -> StreamingEngine:
        """The engine that the store uses."""
        return self._engine

    # ---- one stream

    async def load(
        self,
        stream: str,
        *,
        from_version: int | None = None,
        backwards: bool = False,
        limit: int | None = None,
        timeout: Timeout = None,
    ) -> list[Event]:
        """The present events of a stream, in the order of their versions; an empty list if the
        stream does not exist.

        from_version: the version of the first event to return (default: the oldest; backwards: the
            newest).
        limit: the largest number of events to return.

        Raises `Misuse`, `RequestTimeout`, `Corruption`.
        """
        until = self._engine.deadline(timeout)
        events = self._read(stream, from_version, backwards, limit, lambda: until)
        return [event async for event in events]

    def read(
        self,
        stream: str,
        *,
        from_version: int | None = None,
        backwards: bool = False,
        limit: int | None = None,
        timeout: Timeout = None,
    ) -> AsyncIterator[Event]:
        """Iterate over the events of a long stream, with the arguments of `load`. Events are loaded
        page by page.

        timeout: the limit for each page.
        """
        deadline = partial(self._engine.deadline, timeout)
        return self._read(stream, from_version, backwards, limit, deadline)

    async def _read(
        self,
        stream: str,
        from_version: int | None,
        backwards: bool,
        limit: int | None,
        deadline: Callable[[], float],
    ) -> AsyncIterator[Event]:
        start = optional_non_negative("from_version", from_version)
        left = optional_non_negative("limit", limit)
        partition = await self._partition_by(stream, deadline())
        asked = left
        while left is None or left > 0:
            page = await self.link.read(
                partition, stream, start, asked, deadline(), backwards=backwards
            )
            for version, record in page.records[:left]:
                yield self.decode(stream, version, partition, record)
            if page.following is None or page.following < 0:
                return
            start = page.following
            left = None if left is None else left - len(page.records)
            asked = left if page.records else None  # an unknown number of events is too old

    async def describe(self, stream: str, *, timeout: Timeout = None) -> StreamInfo:
        """The versions of a stream, and whether it was deleted. Raises `Misuse`,
        `RequestTimeout`."""
        head = await self._head(stream, self._engine.deadline(timeout))
        # Versions below `before` are hidden. `deleted` is 1 until the next append, or 2 for ever.
        return StreamInfo(stream, head.last, head.before, head.deleted == 1, head.deleted == 2)

    async def page(self, stream: str, start: int) -> StreamPage:
        """The next events of a stream from a version on, for subscriptions. It is for this
        package."""
        return await self._page(stream, start, self._engine.deadline(None))

    async def _page(
        self, stream: str, start: int | None, deadline: float, limit: int | None = None
    ) -> StreamPage:
        partition = await self._partition_by(stream, deadline)
        return await self.link.read(partition, stream, start, limit, deadline)

    async def _head(self, stream: str, deadline: float) -> StreamRead:
        return (await self._page(stream, None, deadline, 0)).head

    async def partition_of(self, stream: str, *, timeout: Timeout = None) -> int:
        """The partition that holds a stream. Raises `Misuse`, `RequestTimeout`."""
        return await self._partition_by(stream, self._engine.deadline(timeout))

    async def _partition_by(self, stream: str, deadline: float) -> int:
        """`partition_of` with a deadline."""
        check_stream(stream)
        return partition_for(stream.encode(), len((await self._info(deadline)).partitions))

    async def _settings_events(
        self, stream: str, limit: int | None, deadline: float
    ) -> AsyncGenerator[Event]:
        """Yield the settings and snapshots of a stream, newest first."""
        partition = partition_for(stream.encode(), len((await self._info(deadline)).partitions))
        name = SETTINGS_PREFIX + stream
        start = None
        while True:
            page = await self.link.read(partition, name, start, limit, deadline, backwards=True)
            for version, record in page.records:
                yield from_record(name, version, partition, record, self.subject_keys)
            if limit or (start := page.following) is None or start < 0:
                return

    # ---- many streams

    async def streams(
        self,
        prefix: str = "",
        *,
        after: str = "",
        limit: int | None = None,
        timeout: Timeout = None,
    ) -> list[StreamInfo]:
        """The streams whose names begin with a prefix (`"cart-"` or `"cart-*"`), sorted by name.
        Deleted streams are left out, and those whose events retention has removed.

        after: continue behind this name.

        Raises `Misuse`, `RequestTimeout`.
        """
        if not is_prefix(prefix) or not is_prefix(after):
            raise Misuse(f"{prefix!r:.80} and {after!r:.80} must be beginnings of streams' names.")
        deadline = self._engine.deadline(timeout)
        prefix = prefix.removesuffix("*")
        limit = optional_non_negative("limit", limit)
        partitions = len((await self._info(deadline)).partitions)
        size = NAMES_MAX if limit is None else min(NAMES_MAX, 2 * limit // partitions + 16)
        found: list[StreamInfo] = []
        unread = dict.fromkeys(range(partitions), after)

        async def read_on(partition: int) -> None:
            start = unread.pop(partition)
            page = await self.link.list_streams(partition, prefix, start, size, deadline)
            found.extend(StreamInfo(*row, False, False) for row in page.streams)
            if page.following is not None:
                unread[partition] = page.following

        while unread and limit != 0:
            await map_concurrently(read_on, sorted(unread))
            found.sort(key=lambda info: info.stream)
            if limit is not None and len(found) >= limit:
                del found[limit:]
                unread = {p: name for p, name in unread.items() if name < found[-1].stream}
        return found

    # ---- one partition

    async def scan(
        self, partition: int, offset: int, count: int, *, wait_ms: int = 0
    ) -> list[Event]:
        """About `count` events of all streams in a partition, from an offset on. At the end of the
        partition, wait for new events for up to `wait_ms`; the list may be empty. It is for this
        package."""
        batches = await self._scan(partition, offset, count, wait_ms)
        return [event for batch in batches for event in self._decode_all(partition, batch)]

    async def _scan(
        self, partition: int, offset: int, count: int, wait_ms: int = 0
    ) -> list[RecordColumns]:
        await self.info()
        bytes_max = min(SCAN_BYTES_MAX, max(SCAN_BYTES_MIN, count * SCAN_EVENT_BYTES))
        deadline = self._engine.deadline(None)
        return await self.link.scan(partition, offset, bytes_max, deadline, wait_ms=wait_ms)

    async def ends(self) -> dict[int, int]:
        """The offset after the newest event of each partition, including open transactions. It is
        for this package."""
        info = await self.info()
        bounds = await list_offsets(self._engine.cluster, info.name, self._engine.deadline(None))
        return {partition: offsets.high_watermark for partition, offsets in bounds.items()}

    async def end_of(self, partition: int) -> int:
        """The offset after the newest event of a partition. It is for this package."""
        return (await self.ends())[partition]

    # ---- decoding

    def decode(self, stream: str, version: int, partition: int, record: Record) -> Event:
        """Decode an event from a record, and run its upcasters. Raises `CorruptRecord`, `Misuse`.
        It is for this package."""
        event = from_record(stream, version, partition, record, self.subject_keys)
        return upcast(event, self.upcasters) if self.upcasters else event

    def _decode_all(
        self, partition: int, batch: RecordColumns, wanted: Callable[[str], bool] | None = None
    ) -> list[Event]:
        """Decode the events of one batch, and run their upcasters.

        wanted: whether to return the events of a stream.

        Raises the errors of `decode`.
        """
        return self.reading.events(partition, batch, wanted)

    # ---- the topic

    @property
    def _queue(self) -> AppendQueue:
        session = self._engine.session
        queue: AppendQueue | None = session.append_queues.get(self._topic)
        if queue is None:
            queue = AppendQueue(session, EventStoreClient(session.cluster, self._topic))
            session.append_queues[self._topic] = queue
        return queue

    @property
    def link(self) -> EventStoreClient:
        """Sends the requests. It is for this package, and may change with any release."""
        return self._queue.link

    async def info(self) -> TopicInfo:
        """The topic, created if it does not exist. Raises `InvalidTopic`, `RequestTimeout`. It is
        for this package."""
        return await self._info(self._engine.deadline(None))

    async def exists(self, *, timeout: Timeout = None) -> bool:
        """Whether the store's topic exists. Other calls create it. Raises `RequestTimeout`."""
        cluster = self._engine.cluster
        deadline = self._engine.deadline(timeout)
        if self._topic not in cluster.metadata.topics:
            await cluster.refresh([self._topic], deadline)
        return self._topic in cluster.metadata.topics

    async def _create(self, deadline: float, *, writes: bool) -> None:
        cluster = self._engine.cluster
        topic = self._topic
        config = TopicConfig(partitions=self._partitions, kind=EVENT_STORE)
        async with with_acl_hint(cluster, "producer" if writes else "consumer", topic=[topic]):
            try:
                await create_named_topic(self._engine.session, topic, config, deadline)
            except Forbidden:
                if not writes:  # the store may only be hidden
                    await cluster.check_acls(
                        [Permission(Operation.READ, Kind.TOPIC, topic)], deadline
                    )
                raise

    async def _info(self, deadline: float, *, writes: bool = False) -> TopicInfo:
        cluster = self._engine.cluster
        if self._topic not in cluster.metadata.topics:
            await self._create(deadline, writes=writes)
        info = await cluster.topic(self._topic, deadline)
        if not info.settings.holds_events:
            raise InvalidTopic(
                f"Topic {self._topic!r} is of kind {info.settings.kind!r}, not {EVENT_STORE!r}, so"
                " it cannot hold streams of events. Use another topic."
            )
        if self._partitions not in (PARTITIONS, len(info.partitions)):
            raise ConfigError(
                f"The event store {self._topic} has {len(info.partitions)} partitions, and cannot"
                f" get {self._partitions}. Leave partitions= out, or use another topic.",
                key="partitions",
            )
        return info


def optional_non_negative(name: str, value: Any) -> int | None:
    """A whole number from 0 on, or None. Raises `Misuse`."""
    return None if value is None else arguments.integer(value, name, least=0)
