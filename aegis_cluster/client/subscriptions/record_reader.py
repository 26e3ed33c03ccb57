"""Reads single messages by their offsets, from a cache or from the leader of their partition.

The idea: a consumer that reads ahead for its subscription already has most of its messages in
memory (`remember`), and fetches the rest. The cache is limited by size and by age.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict, deque
from collections.abc import Iterable, Sequence
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.connection.leaders import ask_leader
from aegis_cluster.client.read.single_fetch import fetch_once
from aegis_cluster.errors import NotReady, OffsetOutOfRange, RequestTimeout
from aegis_cluster.ids import RecordOffset
from aegis_cluster.limits import MIB
from aegis_cluster.wire.batch import decode_columns
from aegis_cluster.wire.frame import FrameKind, frame_payload, iter_frames
from aegis_cluster.wire.layout import batch_header
from aegis_cluster.wire.messages.records import FetchItem

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.connection.metadata import ShardAddress
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.records import Record, RecordColumns

REMEMBERED_BYTES_MAX: Final = 16 * MIB
REMEMBERED_S: Final = 600.0
FETCH_BYTES: Final = 1 * MIB
TRY_S: Final = 2.0
RECORD_BYTES: Final = 100
"""Estimated overhead of a record in memory."""


class CachedBatch:
    """A batch in the cache. It is decoded on first use, because most batches that arrive together
    with a requested message are never needed.

    payload: the stored form of the batch, if it is not decoded yet.
    appended_ms: the time of its frame, if the batch does not have it.
    """

    __slots__ = ("_batch", "_payload", "appended_ms", "last", "offsets", "size")

    def __init__(
        self, batch: RecordColumns | None, payload: bytes = b"", appended_ms: int | None = None
    ) -> None:
        self.appended_ms = appended_ms or (None if batch is None else batch.appended_ms)
        self._batch = batch
        self._payload = payload
        self.offsets: Sequence[int]
        if batch is not None:
            self.offsets = batch.offsets
            self.size = sum(map(len, filter(None, batch.values)))
        else:
            header = batch_header(payload)
            self.offsets = range(header.base_offset, header.base_offset + header.count)
            self.size = len(payload)
        self.last = self.offsets[-1]
        self.size += RECORD_BYTES * len(self.offsets)

    def between(self, first: int, end: int) -> list[Record]:
        """The records with offsets in [first, end)."""
        if self._batch is None:
            self._batch = decode_columns(self._payload)
            self._payload = b""
        low = bisect_left(self.offsets, first)
        return self._batch.part(low, bisect_left(self.offsets, end)).records()


class RecordReader:
    """Reads messages of one topic; belongs to one event loop."""

    def __init__(self, cluster: ClusterClient, topic: str) -> None:
        self._cluster = cluster
        self._topic = topic
        self.fetch_bytes = FETCH_BYTES
        self._kept: defaultdict[LogId, dict[int, CachedBatch]] = defaultdict(dict)
        """Cached batches by log and offset, for a fast search: there may be a hundred thousand with
        one message each."""
        self._order: deque[tuple[LogId, CachedBatch, float]] = deque()
        self._size = 0
        self._starts: dict[LogId, int] = {}

    def start_of(self, log: LogId) -> int:
        """The first offset of a log, as far as `read` has found out. Retention has removed the
        missing records below it; compaction has replaced those above."""
        return self._starts.get(log, 0)

    async def appended_ms(self, log: LogId, offset: int, deadline: float) -> int | None:
        """The time at which a message was stored; None if it is gone. Raises the errors of
        `read`."""
        kept = self._kept[log].get(offset)
        if kept is None:
            fetched, _ = await self._fetch(log, offset, deadline)
            kept = next((batch for batch in fetched if offset in batch.offsets), None)
        return None if kept is None else kept.appended_ms

    async def next_appended(
        self, log: LogId, offset: int, end: int, deadline: float
    ) -> tuple[int, int] | None:
        """The first offset in [offset, end) that a batch covers, and the time at which that was
        stored; None if there is none. Raises the errors of `read`."""
        while offset < end:
            fetched, next_offset = await self._fetch(log, offset, deadline)
            for kept in fetched:
                if offset <= kept.last and kept.offsets[0] < end:
                    return max(offset, kept.offsets[0]), kept.appended_ms or 0
            offset = next_offset
        return None

    def remember(self, log: LogId, batches: Iterable[RecordColumns]) -> None:
        """Add batches to the cache. The oldest ones are removed if it is full."""
        self._keep(log, map(CachedBatch, batches))

    def _keep(self, log: LogId, batches: Iterable[CachedBatch]) -> None:
        now = self._cluster.now()
        for kept in batches:
            self._kept[log].update(dict.fromkeys(kept.offsets, kept))
            self._order.append((log, kept, now))
            self._size += kept.size
        while len(self._order) > 1:
            old_log, old, added_at = self._order[0]
            if self._size <= REMEMBERED_BYTES_MAX and now - added_at < REMEMBERED_S:
                break
            self._order.popleft()
            self._size -= old.size
            here = self._kept[old_log]
            for offset in old.offsets:
                if here.get(offset) is old:  # else the offset was read again since
                    del here[offset]

    async def read(self, log: LogId, first: int, end: int, deadline: float) -> list[Record]:
        """The existing records with offsets in [first, end), in order.

        Raises `RequestTimeout`, `TopicNotFound`, `Corruption`.
        """
        records: list[Record] = []
        offset = first
        while offset < end:
            kept = self._kept[log].get(offset)
            if kept is not None:
                records += kept.between(offset, end)
                offset = kept.last + 1
                continue
            fetched, next_offset = await self._fetch(log, offset, deadline)
            self._keep(log, fetched)
            for kept in fetched:
                if offset <= kept.last and kept.offsets[0] < end:
                    records += kept.between(offset, end)
            offset = next_offset
        return records

    async def _fetch(
        self, log: LogId, offset: int, deadline: float
    ) -> tuple[list[CachedBatch], int]:
        """Fetch batches from an offset on. Returns them with the offset after the fetched range.

        A missing record counts as removed only if the leader has later records, or if its log
        starts later. Otherwise the leader may have been replaced without knowing it, and may not
        have the record yet.
        """
        cluster = self._cluster
        topic = self._topic
        info = await cluster.topic(topic, deadline)
        partition = number_of(info, log)
        if partition is None:
            await cluster.refresh([topic], deadline)
            info = cluster.metadata.topic(topic)
            partition = number_of(info, log)
        if partition is None:  # the logs of a later topic have higher numbers
            if log < info.identity:
                raise cluster.topic_gone_error(topic)
            raise RequestTimeout(f"A new partition of {topic} is not known here yet.")

        async def ask(
            leader: ShardAddress, now: LogId, until: float
        ) -> tuple[list[CachedBatch], int]:
            item = FetchItem(log, RecordOffset(offset), self.fetch_bytes)
            if now != log:
                raise cluster.topic_gone_error(topic)
            try:
                _, frames = await fetch_once(cluster, leader, item, until)
            except OffsetOutOfRange as error:
                log_start = error.details.get("log_start")
                if isinstance(log_start, int) and offset < log_start:
                    self._starts[log] = log_start
                    return [], log_start
                raise NotReady(f"The leader does not know offset {offset} yet.") from error
            batches, next_offset = _decoded(frames)
            if next_offset <= offset:
                raise NotReady(f"The leader does not know offset {offset} yet.")
            return batches, next_offset

        return await ask_leader(
            cluster,
            lambda: cluster.topic(topic, deadline),
            partition,
            ask,
            deadline,
            try_s=TRY_S,
            is_read=True,
        )


def number_of(info: TopicInfo, log: LogId) -> int | None:
    """The partition with this log, or None. Later partitions have logs with higher numbers."""
    number = bisect_left(info.partitions, log, key=attrgetter("log_id"))
    return (
        number if number < len(info.partitions) and info.partitions[number].log_id == log else None
    )


def _decoded(frames: bytes) -> tuple[list[CachedBatch], int]:
    """The batches with records in these frames, and the offset after the frames."""
    batches: list[CachedBatch] = []
    next_offset = 0
    for position, header in iter_frames(frames):
        if header.kind is not FrameKind.DATA:
            continue
        payload = frame_payload(frames, header, position)
        stored = batch_header(payload)
        next_offset = stored.base_offset + stored.last_offset_delta + 1
        if stored.count == stored.last_offset_delta + 1:
            batches.append(CachedBatch(None, bytes(payload), header.time_ms))
        elif batch := decode_columns(payload):  # compaction has left gaps
            batches.append(CachedBatch(batch, appended_ms=header.time_ms))
    return batches, next_offset
