"""Fetches records of many partitions from their leaders, with long polls.

The idea: the partitions of one leader share a session (`sessions`) with one long poll, and only
those that were answered are named again. So quiet partitions cost nothing, and records of a busy
one are fetched while the program handles earlier ones. A held (paused) partition drops its fetched
records and fetches them again later, so that it takes no memory from the others.

The rules it protects: each partition delivers its offsets in order, without a gap or a duplicate,
over any number of leader changes, because the next fetch starts after the last whole batch. Markers
of transactions are never delivered. Aborted records are only delivered to readers that have asked
for them; every reply of a leader lists the aborted ranges.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import logging
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.backoff import Backoff
from aegis_cluster.basics.concurrency.failure import caused_by
from aegis_cluster.basics.concurrency.tasks import Tasks
from aegis_cluster.basics.text.repeated_warnings import RepeatedWarning
from aegis_cluster.client.connection.failures import is_transient
from aegis_cluster.client.read.fetched_frames import (
    DECODE_BYTES,
    FetchCursor,
    FetchedBatch,
    FetchedFrames,
    decode_some,
    stored_batches,
)
from aegis_cluster.client.read.sessions import FetchSessions
from aegis_cluster.errors import (
    AegisError,
    Corruption,
    CorruptRecord,
    Forbidden,
    Misuse,
    NotLeader,
    OffsetOutOfRange,
    OutcomeUnknown,
    Throttled,
    TopicNotFound,
    WrongCluster,
)
from aegis_cluster.ids import RecordOffset, TopicPartition
from aegis_cluster.limits import FETCH_BYTES_DEFAULT, FETCH_BYTES_MAX, KIB, MIB
from aegis_cluster.wire import fingerprint
from aegis_cluster.wire.event_frames import read_annotation
from aegis_cluster.wire.frame import FrameKind, frame_annotation, frame_payload, iter_frames
from aegis_cluster.wire.growth import end_of
from aegis_cluster.wire.layout import CONTROL_BIT, batch_header
from aegis_cluster.wire.messages.records import FetchItem, FetchResult
from aegis_cluster.wire.protocol import Isolation

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.read.checkpoint import Checkpoint
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.growth import Boundary
    from aegis_cluster.wire.protocol import WireBuffer
    from aegis_cluster.wire.records import RecordColumns

STORE_FAILURES_UNREPORTED: Final = 3
DENIALS_UNREPORTED: Final = 12
WAIT_MS: Final = 1_000
ANSWER_S: Final = 3.0
"""A long poll has failed if no byte of its reply arrives for this time after its wait."""
BUFFER_BYTES_MAX: Final = 16 * MIB
"""The size of fetched frames that one reader may buffer."""
PARTITION_BYTES_MIN: Final = 64 * KIB
"""The size that each partition may return in one fetch, even if there are many."""
RETRY: Final = Backoff(0.03, 0.5, factor=1.5)
LASTING: Final = (OffsetOutOfRange, TopicNotFound, OutcomeUnknown)
"""Failures of a reader that another fetch cannot mend; the last is that of its own tasks."""
_RANK: Final = attrgetter("rank")

log = logging.getLogger(__name__)


class Fetcher:
    """Reads some partitions of some topics; belongs to one event loop.

    required: topics whose deletion raises `TopicNotFound`; other deleted topics are just removed.
    isolation: whether to deliver uncommitted records.
    keeps_order: whether to stop at the boundaries of grown topics, until `pass_boundary`.
    """

    def __init__(
        self,
        cluster: ClusterClient,
        *,
        required: Iterable[str],
        isolation: Isolation = Isolation.COMMITTED,
        keeps_order: bool = False,
    ) -> None:
        self.keeps_order = keeps_order
        self._passed: dict[str, int] = {}
        """By topic, the length of the last boundary that was passed."""
        self._blocked: dict[TopicPartition, FetchCursor] = {}
        """The partitions that were fetched up to a boundary."""
        self.fences: dict[LogId, int] = {}
        """The fences that fetched frames have come with."""
        self.on_growth: Callable[[], None] = lambda: None
        self._cluster = cluster
        self._required = frozenset(required)
        self._committed = fingerprint.COMMITTED if isolation is Isolation.COMMITTED else 0
        self._cursors: dict[TopicPartition, FetchCursor] = {}
        self._topics: dict[str, dict[int, FetchCursor]] = {}
        """The cursors by topic and partition number."""
        self._idle: dict[TopicPartition, FetchCursor] = {}
        """The partitions to ask for: they are neither held, nor backing off, nor in a session."""
        self._paused: list[tuple[float, int, FetchCursor]] = []
        """A heap of those that wait after a failure, by the time of their next attempt."""
        self._deferred: set[TopicPartition] = set()
        self._pauses = itertools.count()
        self._ranks = itertools.count(1)
        self._log_starts: dict[TopicPartition, int] = {}
        self._chunks: deque[FetchedFrames] = deque()
        self.buffer_bytes_max = BUFFER_BYTES_MAX
        self.wait_s = WAIT_MS / 1000
        """How long a leader may wait for records before it answers a poll without any."""
        self._buffered = 0
        self._failure: AegisError | None = None
        self.failed_partition: TopicPartition | None = None
        """The partition that has caused the failure; None: it concerns several."""
        self._closed = False
        self._warning = RepeatedWarning(log)
        self.on_log_start: Callable[[], None] = lambda: None
        """Called when `take_log_starts` has news."""
        self.on_crash: Callable[[AegisError], None] = lambda _: None
        self._tasks = Tasks(self.broke_down)
        self._sessions = FetchSessions(self, cluster.link, self._tasks, isolation, ANSWER_S)
        self._news = asyncio.Event()
        self._space_freed = asyncio.Event()
        self._tasks.start(self._run())

    # ---- choosing partitions

    def add(
        self, info: TopicInfo, positions: Mapping[int, int], *, skip_before_ms: int | None = None
    ) -> None:
        """Start to read partitions of a topic, each from its position on."""
        self._passed.pop(info.name, None)
        other = next(iter(self._of(info.name)), None)
        if other is not None and len(other.info.partitions) < len(info.partitions):
            self._use(info)
        for number, offset in positions.items():
            partition = TopicPartition(info.name, number)
            self._begin(FetchCursor(partition, info, offset, offset, skip_before_ms))

    def add_at(self, info: TopicInfo, checkpoint: Checkpoint) -> None:
        """Start to read partitions from a checkpoint that was checked; see `guard`."""
        self.add(info, checkpoint.offsets)
        for number, point in checkpoint.points.items():
            self.guard(TopicPartition(info.name, number), point.fingerprint)

    def guard(self, partition: TopicPartition, before: int) -> None:
        """Raise `OffsetOutOfRange` if a partition that was just added or moved gets another
        history.

        before: the fingerprint of the record before its position.
        """
        self._cursor(partition).fingerprint = before

    def remove(self, topic: str) -> None:
        """Stop reading a topic."""
        self.remove_partitions([cursor.partition for cursor in self._of(topic)])

    def remove_partitions(self, partitions: Iterable[TopicPartition]) -> None:
        """Stop reading these partitions."""
        for partition in partitions:
            if partition in self._cursors:
                self._drop(partition)
                del self._cursors[partition], self._topics[partition.topic][partition.partition]
                if not self._topics[partition.topic]:
                    del self._topics[partition.topic]
                    self._passed.pop(partition.topic, None)

    def seek(self, partition: TopicPartition, offset: int) -> None:
        """Continue one partition at another offset. Raises `Misuse` if it is not read here."""
        self._renew(partition, offset, held=self._cursor(partition).held)
        self._passed.pop(partition.topic, None)
        self._failure = None

    def hold(self, partition: TopicPartition, *, held: bool) -> None:
        """Pause fetching a partition, or continue. Raises `Misuse` if it is not read here."""
        cursor = self._cursor(partition)
        if cursor.held != held:
            self._renew(partition, cursor.read_offset, held=held)

    def defer(self, partitions: set[TopicPartition]) -> None:
        """Fetch no more of these partitions until the next call, but keep what is fetched."""
        if partitions != self._deferred:
            self._deferred = partitions
            self._space_freed.set()

    @property
    def has_batches(self) -> bool:
        return bool(self._chunks)

    @property
    def positions(self) -> dict[TopicPartition, int]:
        """The next offset to deliver from each partition."""
        return {partition: cursor.read_offset for partition, cursor in self._cursors.items()}

    def reads(self, partition: TopicPartition) -> bool:
        return partition in self._cursors

    def position(self, partition: TopicPartition) -> int:
        """The next offset to deliver from one partition. Raises `Misuse` if it is not read here."""
        return self._cursor(partition).read_offset

    def take_log_starts(self) -> dict[TopicPartition, int]:
        """The first offsets above 0 that were learned since the last call."""
        starts = self._log_starts
        self._log_starts = {}
        return starts

    def log_id_of(self, topic: str) -> LogId | None:
        """The log of a topic's first partition. A topic that was deleted and created again has
        another one."""
        cursor = self._cursors.get(TopicPartition(topic, 0))
        return cursor.log_id if cursor else None

    def partitions_of(self, topic: str) -> int:
        """The number of partitions of a topic that are read."""
        return len(self._topics.get(topic, ()))

    def _of(self, topic: str) -> Iterable[FetchCursor]:
        return self._topics.get(topic, {}).values()

    def _cursor(self, partition: TopicPartition) -> FetchCursor:
        try:
            return self._cursors[partition]
        except KeyError:
            raise Misuse(f"{partition} is not read here; see `assignment`.") from None

    def _renew(self, partition: TopicPartition, offset: int, *, held: bool) -> None:
        old = self._cursors[partition]
        skip = old.skip_before_ms if offset == old.read_offset else None
        seen = old.fingerprint if offset == old.fetch_offset else old.fingerprint and 0
        self._begin(FetchCursor(partition, old.info, offset, offset, skip, held, fingerprint=seen))

    def _begin(self, cursor: FetchCursor) -> None:
        """Use this cursor for its partition. Replies for an earlier one are ignored."""
        partition = cursor.partition
        if partition in self._cursors:
            self._drop(partition)
        self._cursors[partition] = cursor
        self._topics.setdefault(partition.topic, {})[partition.partition] = cursor
        if not cursor.held:
            self._idle[partition] = cursor
        self._space_freed.set()

    def _drop(self, partition: TopicPartition) -> None:
        """Drop the fetch and the fetched records of a partition, and the failure if this partition
        has caused it."""
        self._sessions.forget(self._cursors[partition].log_id)
        self._idle.pop(partition, None)
        self._blocked.pop(partition, None)
        self._log_starts.pop(partition, None)
        if partition == self.failed_partition:
            self._failure = self.failed_partition = None
        if self._cursors[partition].newest is not None:
            dropped = sum(len(c.frames) for c in self._chunks if c.partition == partition)
            self._chunks = deque(chunk for chunk in self._chunks if chunk.partition != partition)
            self._release(dropped)

    async def close(self) -> None:
        """Stop fetching. A waiting call of `next_batches` returns None."""
        self._closed = True
        self._news.set()
        await self._tasks.close()
        self._chunks.clear()

    def wake(self) -> None:
        """Have a waiting call of `next_batches` return."""
        self._news.set()

    # ---- the boundaries of grown topics

    @property
    def is_blocked(self) -> bool:
        return bool(self._blocked)

    def blocked_topics(self) -> list[TopicInfo]:
        """The topics of which a partition is fetched up to a boundary."""
        return list({cursor.info.name: cursor.info for cursor in self._blocked.values()}.values())

    def next_boundary(self, info: TopicInfo) -> Boundary | None:
        """The first boundary of a topic that was not passed since its last `add` or `seek`."""
        passed = self._passed.get(info.name, 0)
        return next((each for each in info.growth.boundaries if len(each) > passed), None)

    def pass_boundary(self, topic: str, boundary: Boundary) -> None:
        """Fetch the generation after a boundary."""
        self._passed[topic] = len(boundary)
        for partition in [partition for partition in self._blocked if partition.topic == topic]:
            self._idle[partition] = self._blocked.pop(partition)
        self._space_freed.set()

    def _limit_of(self, cursor: FetchCursor) -> int | None:
        if not (self.keeps_order and cursor.info.growth.boundaries):
            return None
        boundary = self.next_boundary(cursor.info)
        return None if boundary is None else end_of(boundary, cursor.partition.partition)

    # ---- delivering records

    async def next_batches(
        self, deadline: float | None
    ) -> tuple[TopicPartition, list[RecordColumns]] | None:
        """Wait for the next batches of any partition. The list may be empty if all records are
        hidden.

        Returns None at the deadline, after `wake`, and after `close`. Raises `OffsetOutOfRange`,
        `TopicNotFound`, `CorruptRecord`; again at every call, until `seek`. After any other refusal
        of a node, such as `CorruptLog`, the next call tries again.
        """
        chunk = await self._next_chunk(deadline)
        return None if chunk is None else (chunk.partition, self._decode(chunk))

    async def next_existing(
        self, deadline: float
    ) -> tuple[TopicPartition, list[RecordColumns]] | None:
        """Return the next batches, which are known to exist. A quota's delay is no timeout."""
        delays = self._cluster.delays
        while True:
            deadline = max(deadline, delays.polls_until)
            fetched = await self.next_batches(deadline)
            if fetched is not None or delays.polls_until <= deadline:
                return fetched

    async def next_stored(
        self, deadline: float | None
    ) -> tuple[TopicPartition, list[FetchedBatch]] | None:
        """Return batches as `next_batches` does, for a reader that decodes by itself. The first
        batch may begin before its position."""
        if (chunk := await self._next_chunk(deadline)) is None:
            return None
        batches = stored_batches(chunk)
        self._finish(chunk)
        return chunk.partition, batches

    async def _next_chunk(self, deadline: float | None) -> FetchedFrames | None:
        if self._closed:
            return None
        if not self._chunks and self._failure is None:
            self._news.clear()
            try:
                async with asyncio.timeout_at(deadline):
                    await self._news.wait()
            except TimeoutError:
                return None
        if self._chunks:
            return self._chunks[0]
        if (failure := self._failure) is None:
            return None
        if not isinstance(failure, LASTING):
            self._failure = None
            self._space_freed.set()
        raise failure

    def _decode(self, chunk: FetchedFrames) -> list[RecordColumns]:
        """Decode the next batches of the first chunk, from the cursor's offset on.

        Batches before a damaged one are returned first. After that, each call raises
        `CorruptRecord` until `seek`.
        """
        cursor = self._cursors[chunk.partition]
        batches: list[RecordColumns] = []
        try:
            decode_some(chunk, cursor, batches, self._committed)
        except Corruption as error:
            if not batches:
                raise CorruptRecord(
                    f"{chunk.partition} is damaged at offset {cursor.read_offset} or shortly after:"
                    f" {error}.",
                    topic=chunk.partition.topic,
                    partition=chunk.partition.partition,
                    offset=cursor.read_offset,
                ) from error
            cursor.read_offset = batches[-1].last_offset + 1
            return batches
        if chunk.decoded < len(chunk.frames):
            if batches:
                cursor.read_offset = batches[-1].last_offset + 1
            return batches
        self._finish(chunk)
        return batches

    def _finish(self, chunk: FetchedFrames) -> None:
        cursor = self._cursors[chunk.partition]
        self._chunks.popleft()
        if cursor.newest is chunk:
            cursor.newest = None
        self._release(len(chunk.frames))
        cursor.read_offset = max(cursor.read_offset, chunk.position)

    def _release(self, size: int) -> None:
        self._buffered -= size
        self._space_freed.set()

    # ---- fetching

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            self._space_freed.clear()
            pause = self._fetch_idle(loop.time())
            try:
                async with asyncio.timeout(pause):
                    await self._space_freed.wait()
            except TimeoutError:
                continue

    def _fetch_idle(self, now: float) -> float | None:
        """Ask for the idle partitions, and renew the long polls. Returns the seconds until the next
        call; None: wait for a change."""
        if self._buffered >= self.buffer_bytes_max or self._failure is not None:
            return None
        while self._paused and self._paused[0][0] <= now:
            cursor = heapq.heappop(self._paused)[2]
            if self._cursors.get(cursor.partition) is cursor:
                self._idle[cursor.partition] = cursor
        idle = self._idle
        self._idle = {
            partition: idle.pop(partition)
            for partition in sorted(self._deferred)
            if partition in idle
        }
        by_shard: dict[str, list[FetchCursor]] = defaultdict(list)
        for cursor in idle.values():
            address = self._cluster.metadata.address_of(cursor.info, cursor.partition.partition)
            if (limit := self._limit_of(cursor)) is not None and cursor.fetch_offset >= limit:
                self._blocked[cursor.partition] = cursor
                self._news.set()
            elif address is None:
                self._pause(cursor)
                self._locate(cursor.partition.topic)
            else:
                by_shard[address.endpoint].append(cursor)
        for endpoint, cursors in by_shard.items():
            size = max(self._share() // len(cursors), PARTITION_BYTES_MIN)
            # A leader stops at the budget, which a few large batches may use up.
            for cursor in sorted(cursors, key=_RANK):
                offset = RecordOffset(cursor.fetch_offset)
                item = FetchItem(cursor.log_id, offset, size, cursor.fingerprint or 0)
                self._sessions.want(endpoint, item, cursor)
        self._poll()
        return self._paused[0][0] - now if self._paused else None

    def _poll(self) -> None:
        for session in self._sessions:
            if session.is_due:
                size = max(self._share(), PARTITION_BYTES_MIN * max(1, len(session.named)))
                session.poll(self.wait_s, min(size, FETCH_BYTES_MAX))

    @property
    def _asked(self) -> int:
        """The most bytes that the fetches in flight may return."""
        return sum(session.asked_bytes for session in self._sessions)

    def _share(self) -> int:
        """The part of the free buffer that the next fetch may fill."""
        free_bytes = (self.buffer_bytes_max - self._buffered - self._asked) // 2
        return min(FETCH_BYTES_DEFAULT, max(free_bytes, 0))

    def answered(
        self, cursor: FetchCursor, outcome: FetchResult | AegisError, frames: WireBuffer | None
    ) -> None:
        """See `SessionReader`, also for the next two."""
        if frames is not None:
            self._idle[cursor.partition] = cursor
        if isinstance(outcome, AegisError):
            self._refused(cursor, outcome)
            return
        cursor.failures = 0
        if outcome.fence:
            self.fences[cursor.log_id] = outcome.fence
        if cursor.log_start != outcome.log_start:
            cursor.log_start = self._log_starts[cursor.partition] = outcome.log_start
            self.on_log_start()
        if frames and self.keeps_order and not cursor.info.growth.knows_outcome(outcome.fence):
            self._pause(cursor)  # these frames may be after a boundary that is not known here
            self._locate(cursor.partition.topic)
        elif frames:
            cursor.rank = next(self._ranks)
            try:
                self._take_frames(cursor, frames, outcome)
            except AegisError as error:
                self._failed(cursor, error)

    def unanswered(self, cursors: Sequence[FetchCursor], error: AegisError) -> None:
        for cursor in cursors:
            self._idle[cursor.partition] = cursor
            self._failed(cursor, error)
        for topic in dict.fromkeys(cursor.partition.topic for cursor in cursors):
            self._locate(topic)

    def polled(self) -> None:
        self._space_freed.set()

    def _take_frames(self, cursor: FetchCursor, frames: WireBuffer, result: FetchResult) -> None:
        known_to = result.aborted_to
        if (limit := self._limit_of(cursor)) is not None:
            known_to = limit if known_to is None else min(known_to, limit)
        annotated = None
        for position, header in iter_frames(frames):
            if header.kind is FrameKind.DATA:
                batch = batch_header(frame_payload(frames, header, position))
                if known_to is not None and batch.base_offset >= known_to:
                    frames = frames[:position]
                    # The batch for a gap of billions of offsets has only its last ones.
                    cursor.fetch_offset = max(cursor.fetch_offset, known_to)
                    break
                cursor.fetch_offset = batch.base_offset + batch.last_offset_delta + 1
                if header.annotation_size and not batch.attributes & CONTROL_BIT:
                    annotated = header, position
                if cursor.fingerprint is not None:  # an empty batch may stand for several frames
                    cursor.fingerprint = fingerprint.of_time(header.time_ms if batch.count else 0)
        if annotated and cursor.info.settings.holds_events:
            events = read_annotation(frame_annotation(frames, *annotated), annotated[0].time_ms)
            # A stamp is the logical timestamp that orders events across partitions.
            self._cluster.note_stamp(cursor.info.name, events.stamp)
        self._keep(cursor, frames, result.aborted)

    def _keep(
        self, cursor: FetchCursor, frames: WireBuffer, aborted: Sequence[Sequence[int]]
    ) -> None:
        """Small replies that wait are joined. Otherwise a reader that commits after each would
        fall behind for ever once a commit takes longer than the time between two writes."""
        chunk = cursor.newest
        if chunk is not None and len(chunk.frames) + len(frames) <= DECODE_BYTES:
            chunk.frames = b"".join((chunk.frames, frames))
            chunk.position = cursor.fetch_offset
            chunk.aborted = [*chunk.aborted, *aborted]
        else:
            cursor.newest = FetchedFrames(cursor.partition, frames, cursor.fetch_offset, aborted)
            self._chunks.append(cursor.newest)
        self._buffered += len(frames)
        self._news.set()

    def _refused(self, cursor: FetchCursor, error: AegisError) -> None:
        if isinstance(error, NotLeader):
            self._cluster.metadata.note_leader(cursor.log_id, error.details.get("leader"))
            if cursor.log_id not in self._cluster.metadata.leaders:  # the leader is not known
                self._pause(cursor, error)
                self._locate(cursor.partition.topic)
        elif _lacks_no_record(cursor.fetch_offset, error):
            cursor.fetch_offset = error.details["log_start"]
            cursor.fingerprint = cursor.fingerprint and 0
            self._take_frames(cursor, b"", FetchResult(0, cursor.fetch_offset, cursor.fetch_offset))
            self._pause(cursor)
        elif _is_denied(error) and cursor.partition.topic not in self._required:
            self._pause(cursor)  # until the pattern's watch, or the coordinator, takes it away
            if cursor.failures > DENIALS_UNREPORTED:
                self._warning.warn("denied", f"{cursor.partition.topic} is not read. {error}")
        elif isinstance(error, OffsetOutOfRange) or not error.retriable:
            error.details |= (
                cursor.partition._asdict()
            )  # name the partition, because others are read
            self._fail(error)
            self.failed_partition = cursor.partition
        else:
            if error.details.get("remote_storage") and cursor.failures >= STORE_FAILURES_UNREPORTED:
                self._warning.warn("remote", f"Reading {cursor.partition} waits. {error}")
            self._pause(cursor, error)

    def _failed(self, cursor: FetchCursor, error: AegisError) -> None:
        """Handle the failure of a whole request. The leader may have died or changed."""
        if not is_transient(error):
            self._fail(error)
            return
        if isinstance(error, Throttled):
            self._warning.warn(
                "limit", f"A limit holds reading {cursor.partition.topic} back: {error}"
            )
        self._cluster.metadata.forget_leader(cursor.log_id)
        self._pause(cursor, error)

    def _pause(self, cursor: FetchCursor, error: AegisError | None = None) -> None:
        retry_at = asyncio.get_running_loop().time() + RETRY.pause_s(cursor.failures, error)
        self._idle.pop(cursor.partition, None)
        heapq.heappush(self._paused, (retry_at, next(self._pauses), cursor))
        cursor.failures += 1

    def _fail(self, error: AegisError) -> None:
        self._failure = error
        self.failed_partition = None
        self._news.set()

    # ---- finding leaders

    def _locate(self, topic: str) -> None:
        """Refresh the metadata of a topic, because its leaders or the topic itself may have
        changed."""
        self._tasks.once(topic, partial(self._refresh, topic))

    async def _refresh(self, topic: str) -> None:
        loop = asyncio.get_running_loop()
        try:
            await self._cluster.refresh([topic], loop.time() + 1.0)
            if topic not in self._cluster.metadata.topics:
                raise self._cluster.topic_gone_error(topic)
            fresh = self._cluster.metadata.topic(topic)
            if self.log_id_of(topic) not in (None, fresh.identity):
                raise TopicNotFound(
                    f"Topic {topic!r} was deleted and created again. To read the new one,"
                    " subscribe again.",
                    topic=topic,
                )
            self._follow(fresh)
        except (TopicNotFound, Forbidden) as error:
            if topic in self._required:
                self._fail(error)
            elif isinstance(error, TopicNotFound):
                self.remove(topic)
        except WrongCluster as error:  # at every address
            self._fail(error)
        except AegisError:
            return

    def _follow(self, fresh: TopicInfo) -> None:
        """Use the newest replicas and boundaries of the topic."""
        if len(fresh.partitions) > self.partitions_of(fresh.name):
            self.on_growth()
        self._use(fresh)

    def _use(self, fresh: TopicInfo) -> None:
        for cursor in self._of(fresh.name):
            number = cursor.partition.partition
            if number < len(fresh.partitions) and fresh.partitions[number].log_id == cursor.log_id:
                # It may wait at a boundary that was dropped since, which nobody would pass.
                if cursor.info.growth != fresh.growth and cursor.partition in self._blocked:
                    self._idle[cursor.partition] = self._blocked.pop(cursor.partition)
                    self._space_freed.set()
                cursor.info = fresh

    def broke_down(self, error: BaseException) -> None:
        """Report the error of a failed task. Otherwise the reader would wait for ever."""
        self._fail(why := caused_by(error, OutcomeUnknown(f"The reader broke down: {error!r}.")))
        self.on_crash(why)


def _is_denied(error: AegisError) -> bool:
    return isinstance(error, Forbidden) and error.details.get("kind") == "topic"


def _lacks_no_record(offset: int, error: AegisError) -> bool:
    """Whether a fetch was refused only because markers or aborted records have expired."""
    end = error.details.get("removed_end")
    start = error.details.get("log_start")
    return isinstance(end, int) and isinstance(start, int) and end <= offset < start
