"""Collects records in batches, and sends these to the leaders of their partitions.

The idea: each partition has one open batch, which collects records. If no request to its leader is
in flight, the batch is sent at once. Otherwise it is sent when it is full or has waited for
`linger`. So an idle producer has the lowest latency, and a busy one the largest batches.
`PartitionQueue` decides about order, sequences and retries; this module does the I/O.

The rule it protects: memory is limited (`buffer_bytes`), and by its deadline every record is
stored, refused or unknown. Deadlines stand still while the program blocks the event loop, in which
nothing can be sent and no answer read.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import defaultdict
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.basics.waiting import held
from aegis_cluster.client.publish.columns import (
    RECORD_OVERHEAD_BYTES,
    Columns,
    check_size,
    headers_bytes,
)
from aegis_cluster.client.publish.outcome import NO_OFFSET, BatchOutcome, Lost, Stored
from aegis_cluster.client.publish.partition_queue import Outcome, PartitionQueue, PendingBatch
from aegis_cluster.client.publish.pending import Pending
from aegis_cluster.client.publish.posting import Posts
from aegis_cluster.errors import (
    AegisError,
    KeyRequired,
    MessageTooLarge,
    Misuse,
    NotLeader,
    OutcomeUnknown,
    OutOfOrderSequence,
    PeerViolation,
    RequestTimeout,
    Unavailable,
)
from aegis_cluster.ids import TopicPartition
from aegis_cluster.limits import (
    BATCH_BYTES_DEFAULT,
    BATCH_RECORDS_MAX,
    CLIENT_BUFFER_BYTES_DEFAULT,
    MIB,
    REQUEST_PARTS_MAX,
)
from aegis_cluster.wire.batch import BatchBuilder, check_row
from aegis_cluster.wire.batch import Row as Row  # other packages import it from here
from aegis_cluster.wire.messages.base import read_result
from aegis_cluster.wire.messages.records import Produced
from aegis_cluster.wire.partitioner import partition_for
from aegis_cluster.wire.protocol import NUMBER_MAX, Acks, Api, Reply

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine

    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.connection.link import Link
    from aegis_cluster.client.connection.metadata import ShardAddress
    from aegis_cluster.ids import LogId, NodeId
    from aegis_cluster.wire.descriptions import TopicInfo

REQUEST_BYTES: Final = 4 * MIB
"""The most bytes of batches in one request to a shard."""
REQUESTS_IN_FLIGHT: Final = 2
"""The limit for each shard: it handles one request while the next one is sent. Batches that are
full meanwhile go together in a later request, so a busy shard has fewer requests, writes and
replies for the same bytes."""
FIRST_RETRY_S: Final = 0.002
"""The other replicas need this time to notice that the leader has ended. Then they keep a batch
until they have elected another one."""
QUICK_RETRIES: Final = 3
"""After a leader has ended, a batch may fail once at each replica before it finds the new one."""
RETRY_S: Final = 0.02
RETRY_S_MAX: Final = 0.25
RAISES_MAX: Final = 20
"""The pause is at its limit long before, and a power of thousands of failures would overflow."""
FOLLOW_S: Final = 0.05
"""Seconds after a change of the node in which a further change has to wait for the next retry."""
EXPIRY_STEP_S: Final = 0.05
STALL_S: Final = 0.15
"""A producer with records has a turn after `EXPIRY_STEP_S`. If it has had none for this time, the
event loop is blocked."""
LOCATE_S: Final = 1.0
"""Seconds to wait for the metadata of a topic before the next request for it."""
RENEW_S: Final = 5.0
"""Seconds to wait for a new producer id before the next request for one."""
DEADLINE_SPREAD_S: Final = 1.0
"""Records can share a batch if their deadlines differ by this time at most. The earliest deadline
then applies to all."""
TIMESTAMP_USUAL: Final = 2**42
"""Milliseconds since 1970, in the year 2109. `check_row` looks at later timestamps."""
PACKED_OVERHEAD_BYTES: Final = 20
"""Estimated overhead of a record in a batch (lengths, deltas, counts), which is rarely too low."""


@dataclass(frozen=True, slots=True)
class ProducerOptions:
    batch_bytes: int = BATCH_BYTES_DEFAULT
    buffer_bytes: int = CLIENT_BUFFER_BYTES_DEFAULT
    linger_s: float = 0.005
    compression: str | None = None
    idempotent: bool = True
    """Whether batches have a producer id. Without one, a leader cannot recognise a retry, and may
    store it twice."""
    acks: Acks = Acks.QUORUM
    """The other values require `idempotent=False`."""
    is_awaited: bool = False
    """Whether each caller waits for its record before it adds another one."""


class InTransaction(NamedTuple):
    """The transaction in which a producer sends.

    join: registers partitions with the coordinator. sticky: by topic, the next partition for
    records without a key, which the next transaction uses, too.
    """

    transactional_id: str
    producer_id: int
    epoch: int
    join: Callable[[list[TopicPartition]], Awaitable[None]]
    sticky: dict[str, int]


@dataclass(slots=True, eq=False)
class _Open:
    """A batch that still accepts records.

    rows: its newest records, which are encoded together when the batch is closed.
    """

    builder: BatchBuilder
    outcome: BatchOutcome
    since: float
    deadline: float
    left: int
    """The approximate number of encoded bytes that still fit."""
    rows: list[Row] = field(default_factory=list)
    count: int = 0
    room: int = 0
    """The size of its records in the producer's buffer."""

    def takes(self, size: int, deadline: float) -> bool:
        """Whether one more record fits, and has about the same deadline as the others."""
        return (
            size <= self.left
            and abs(deadline - self.deadline) <= DEADLINE_SPREAD_S
            and self.count < BATCH_RECORDS_MAX
        )

    def pack(self) -> None:
        self.builder.append_rows(self.rows)
        self.rows = []


@dataclass(slots=True, eq=False)
class _Run:
    """The batch that took the last record without a key, and the millisecond in which it did. The
    topic and the deadline were checked then, so more such records need fewer steps."""

    batch: _Open
    time_ms: int
    size_max: int


@dataclass(slots=True, eq=False)
class _Lane:
    """The state of one partition."""

    info: TopicInfo
    partition: int
    queue: PartitionQueue = field(default_factory=PartitionQueue)
    open: _Open | None = None
    failures: int = 0
    needs_keys: bool = False
    """Whether the topic is compacted, so that every record needs a key."""
    record_bytes_max: int = 0
    asked: NodeId | None = None
    """The node to which the last batches were sent."""
    moved_at: float = 0.0
    """The time at which batches were first sent to that node, or should have gone to another."""
    admitted: bool = True
    """Whether batches may be sent. In a transaction, the partition has to be registered with the
    coordinator first."""

    @property
    def log_id(self) -> LogId:
        return self.info.partitions[self.partition].log_id

    def learn(self, info: TopicInfo) -> None:
        """Use the newest settings and replicas of the topic."""
        self.info = info
        self.needs_keys = info.settings.compacts
        self.record_bytes_max = info.settings.max_message_bytes + RECORD_OVERHEAD_BYTES


class Producer:
    """Buffers and sends the records of one public producer, or of one transaction. Belongs to one
    event loop."""

    def __init__(
        self,
        cluster: ClusterClient,
        options: ProducerOptions,
        *,
        within: InTransaction | None = None,
    ) -> None:
        """within: the transaction to which all records belong."""
        self.is_ready = False
        """Whether `start` would return at once, without an error."""
        self.batch_filled = False
        """Set when a batch is full. Callers that add records without waiting reset it, and then let
        the event loop send the batch."""
        self.under_way: set[BatchOutcome] = set()
        """The batches whose outcome is not known."""
        self.failure: BaseException | None = None
        """The first error of a batch since the caller has reset this."""
        self.loop = asyncio.get_running_loop()
        self.posts = Posts(self)
        self._cluster = cluster
        self._options = options
        self._lanes: dict[tuple[str, int], _Lane] = {}
        self._deletions = cluster.metadata.deletions
        """The deletions of topics whose lanes are dropped."""
        self._busy: dict[int, _Lane] = {}
        """Lanes with batches that are open, waiting or in flight. The keys are logs, because a
        topic that was deleted and created again may have old and new lanes here."""
        self._sticky: dict[str, int] = {} if within is None else within.sticky
        self._runs: dict[str, _Run] = {}
        self._buffered = 0
        self._room: list[asyncio.Future[None]] = []
        self._in_flight: defaultdict[str, dict[int, tuple[float, int]]] = defaultdict(dict)
        """By address and number, the requests in flight with the latest deadline of their batches,
        and their number on the link. After the deadline, a request without a reply is dropped."""
        self._requests = 0
        """The number of requests that were sent."""
        self._within = within
        self._producer_id: int | None = None if within is None else within.producer_id
        self._first_epoch = 0 if within is None else within.epoch
        self._taking_id = asyncio.Lock()
        self._turn_soon: asyncio.Handle | None = None
        """The call of `_turn` that is due in the next turn of the event loop."""
        self._turn_later: asyncio.TimerHandle | None = None
        """The call of `_turn` that is due at a later time."""
        self.stalled_s = 0.0
        """The total time by which deadlines were moved."""
        self._turned_at = self._excused_at = self.loop.time()
        """The last call of `_turn`, and the time up to which deadlines were moved."""
        self._was_single = False
        """Whether the last request had only one record."""
        self._sends_at_once = False
        """Whether `_turn` is called as soon as the present record is added."""
        self.lost: Lost = Lost()
        self._finishing = False
        """Whether new records are refused. Buffered ones are still sent."""
        self._closed = False
        self._crash: Exception | None = None
        self._tasks: dict[object, asyncio.Task[None]] = {}

    # ---- for callers

    async def start(self, deadline: float) -> None:
        """Get a producer id if one is needed. Raises `Unavailable`, and `Misuse` after a crash."""
        if self._crash is not None:
            raise self.ended()
        if self._producer_id is None and self._options.idempotent:
            await self._take_id(deadline)
        self.is_ready = self._crash is None and not self._closed

    async def _take_id(self, deadline: float) -> None:
        """Get a producer id with one request, even if many callers need it at the same time."""
        late = Unavailable("No producer id was given in time.")
        try:
            async with held(self._taking_id, deadline, late):
                if self._producer_id is None:
                    self._producer_id = await self._cluster.new_producer_id(deadline)
        except Unavailable as error:
            if error is late:  # the caller that asks has a later deadline, and knows the reason
                why = (
                    f" {self._cluster.refusal}" if self._cluster.refusal else self._cluster.absent()
                )
                raise Unavailable(f"{late}{why}") from None
            raise

    def choose_partition(self, info: TopicInfo) -> int:
        """Choose the partition of a record without a key: the same one until its batch is closed,
        then the next one."""
        number = self._sticky.get(info.name)
        if number is None:
            number = self._sticky[info.name] = hash_start(self._cluster.client_id, info)
        return number % len(info.partitions)

    def partition_of(self, info: TopicInfo, key: bytes | None) -> int:
        """The partition of a record: chosen by its key, or by `choose_partition` without one."""
        if key is None:
            return self.choose_partition(info)
        return partition_for(key, len(info.partitions))

    def send_bytes(self, topic: str, value: bytes) -> Pending | None:
        """Continue the run of a topic. Returns None, and adds nothing, if it has ended."""
        run = self._runs.get(topic)
        if run is None:
            return None
        opened, length = run.batch, len(value)
        size = length + RECORD_OVERHEAD_BYTES
        place = opened.count
        if (
            size >= opened.left
            or size > run.size_max
            or place >= BATCH_RECORDS_MAX
            or self._buffered + size > self._options.buffer_bytes
            or self.posts.placed is not None
            or _now_ms() != run.time_ms
        ):
            return None
        opened.rows.append((run.time_ms, None, value, ()))
        opened.count = place + 1
        opened.room += size
        opened.left -= length + PACKED_OVERHEAD_BYTES
        self._buffered += size
        return Pending(topic, opened.outcome, place)

    def send_now(self, topic: str, row: Row, now_ms: int, wait_s: float) -> Pending | None:
        """Add one record. Returns None, and adds nothing, if the caller has to wait or to look at
        an error; it then does the same in more steps."""
        cluster = self._cluster
        info = cluster.metadata.topics.get(topic)
        if info is None or self.batch_filled or not self.is_ready or cluster.failure is not None:
            return None
        partition, deadline = self.partition_of(info, row[1]), cluster.deadline_in(wait_s)
        # A program that publishes one record after the other gains nothing from a turn of the event
        # loop, in which other tasks could add theirs.
        at_once = self._options.is_awaited and self._was_single and not self.under_way
        self._sends_at_once = at_once
        try:
            added = self.try_add(info, partition, row, deadline)
        except (KeyRequired, MessageTooLarge):
            return None
        finally:
            self._sends_at_once = False
        if added is None:
            return None
        if at_once:
            self._turn()
        elif row[1] is None and not row[3] and not self.batch_filled:
            lane = self._lanes[topic, partition]
            assert lane.open is not None
            self._runs[topic] = _Run(lane.open, now_ms, lane.record_bytes_max)
        return Pending(topic, added[0], added[1])

    async def send(self, info: TopicInfo, row: Row, deadline: float) -> Pending:
        """Add one record. Waits only while the buffer is full. Raises `MessageTooLarge`,
        `KeyRequired`, `RequestTimeout`."""
        partition = self.partition_of(info, row[1])
        try:
            added = self.try_add(info, partition, row, deadline)
        except (KeyRequired, MessageTooLarge):
            await self._cluster.refresh([info.name], deadline)
            altered = self._cluster.metadata.topic(info.name)
            if altered.settings == info.settings:
                raise
            return await self.send(altered, row, deadline)
        if added is None:
            added = await self.add(info, partition, row, deadline)
        elif self.batch_filled:
            # Otherwise a program that only sends would block the event loop until the buffer is
            # full.
            self.batch_filled = False
            await asyncio.sleep(0)
        return Pending(info.name, *added)

    def try_add(
        self,
        info: TopicInfo,
        partition: int,
        row: Row,
        deadline: float,
        *,
        is_admitted: bool = False,
    ) -> tuple[BatchOutcome, int] | None:
        """Add one record to the open batch of its partition. Returns the outcome of the batch and
        the index of the record in it; None if the buffer is full. Raises `MessageTooLarge`,
        `KeyRequired`.

        is_admitted: whether the record had room in the buffer before, so that it is always added.
        """
        if self.posts.placed is not None and not is_admitted:  # posted records come before
            self.posts.take_all()
        time_ms, key, value, headers = row
        size = RECORD_OVERHEAD_BYTES
        if key is not None:
            size += len(key)
        if value is not None:
            size += len(value)
        if headers:
            size += headers_bytes(headers)
        lane = self._lanes.get((info.name, partition))
        if lane is None or lane.info is not info:
            lane = self._lane(info, partition)
        if size > lane.record_bytes_max or (key is None and lane.needs_keys):
            self.check_message(info, size, has_key=key is not None)
        is_full = self._buffered + size > self._options.buffer_bytes and self._buffered
        if is_full and not is_admitted:
            return None
        if headers or not 0 <= time_ms <= TIMESTAMP_USUAL:
            check_row(0, time_ms, headers)
        opened = lane.open
        # The conditions are those of `_Open.takes`, whose call would cost more than all of them.
        if (
            opened is None
            or size > opened.left
            or opened.count >= BATCH_RECORDS_MAX
            or not -DEADLINE_SPREAD_S <= deadline - opened.deadline <= DEADLINE_SPREAD_S
        ):
            opened = self._open_batch(lane, size, deadline)
        elif deadline < opened.deadline:
            opened.deadline = deadline
        place = opened.count
        opened.rows.append(row)
        opened.count = place + 1
        opened.room += size
        opened.left -= size - RECORD_OVERHEAD_BYTES + PACKED_OVERHEAD_BYTES
        self._buffered += size
        if opened.left <= 0:
            self._close_batch(lane)
            self.batch_filled = True
            self._wake()
        return opened.outcome, place

    async def add(
        self, info: TopicInfo, partition: int, row: Row, deadline: float
    ) -> tuple[BatchOutcome, int]:
        """Add one record, and wait while the buffer is full. Raises `MessageTooLarge`,
        `KeyRequired`, `RequestTimeout`."""
        while (added := self.try_add(info, partition, row, deadline)) is None:
            await self.wait_for_room(deadline)
        return added

    def try_add_columns(
        self,
        info: TopicInfo,
        partition: int,
        columns: Columns,
        start: int,
        deadline: float,
        *,
        is_admitted: bool = False,
    ) -> tuple[BatchOutcome, int, int] | None:
        """Add as many records as fit to the open batch of the partition, from index `start` on.

        Returns the outcome of the batch, the index of the first record in it, and the number of
        added records; None if the buffer is full. The caller has to check that no record is too
        large. is_admitted: as in `try_add`.
        """
        if self.posts.placed is not None and not is_admitted:  # posted records come before
            self.posts.take_all()
        largest = columns.largest
        room = self._options.buffer_bytes - self._buffered
        if is_admitted:
            room = max(room, self._options.batch_bytes)
        elif self._buffered and largest > room:
            return None
        lane = self._lane(info, partition)
        opened = self._open_batch(lane, largest, deadline)
        place = opened.count
        left = min(opened.left, room)
        count = max(1, min(left // largest, BATCH_RECORDS_MAX - place))
        cut, size = columns.cut(start, count)
        opened.pack()
        opened.builder.append_columns(*cut, columns.headers)
        opened.count = opened.builder.count
        opened.room += size
        opened.left = self._options.batch_bytes - opened.builder.size_bytes
        self._buffered += size
        if opened.left < largest:  # close it now, so that records without a key change partition
            self._close_batch(lane)
            self.batch_filled = True
            self._wake()
        return opened.outcome, place, opened.count - place

    # ---- for posted messages

    @property
    def is_ended(self) -> bool:
        """Whether no more records are accepted."""
        return self._finishing or self._crash is not None

    def known_topic(self, name: str) -> TopicInfo | None:
        """The description of a topic, if it is known."""
        self._cluster.renew_aside(self.loop.time())
        return self._cluster.metadata.topics.get(name)

    async def find_topic(self, name: str, deadline: float) -> TopicInfo:
        """Get ready to send, and request the description of a topic. Raises `TopicNotFound`,
        `Unavailable`."""
        await self.start(deadline)
        return await self._cluster.topic(name, deadline)

    def check_message(self, info: TopicInfo, size: int, *, has_key: bool) -> None:
        """Check the size of a record in the buffer, and its key. Raises `MessageTooLarge`,
        `KeyRequired`."""
        if not has_key and info.settings.compacts:
            raise KeyRequired(
                f"{info.name} is compacted, so every message needs a key.",
                topic=info.name,
            )
        check_size(info.name, size, info.settings.max_message_bytes)

    def reserve(self, least: int, most: int) -> int:
        """Reserve room in the buffer. Returns the number of bytes; 0 if `least` do not fit."""
        room = self._options.buffer_bytes - self._buffered
        if least > room and self._buffered:
            return 0
        reserved = max(least, min(most, room))
        self._buffered += reserved
        return reserved

    def put_row(self, info: TopicInfo, row: Row, deadline: float) -> None:
        """Add a record that had room in the buffer. Raises `MessageTooLarge`, `KeyRequired`."""
        partition = self.partition_of(info, row[1])
        self.try_add(info, partition, row, deadline, is_admitted=True)

    def put_columns(self, info: TopicInfo, columns: Columns, deadline: float) -> None:
        """Add records that had room in the buffer."""
        if columns.largest > self._options.batch_bytes // 4:
            # `try_add_columns` leaves room for the largest record in every batch.
            for row in columns.rows():
                self.put_row(info, row, deadline)
            return
        for partition, numbers, part in columns.parts(len(info.partitions)):
            done = 0
            while done < len(numbers):
                to = self.choose_partition(info) if partition is None else partition
                added = self.try_add_columns(info, to, part, done, deadline, is_admitted=True)
                assert added is not None
                done += added[2]

    def excuse_stall(self, now: float) -> None:
        """Move all deadlines by the time for which the event loop has been blocked. Call this
        before a deadline is added or looked at."""
        if now - self._turned_at <= STALL_S or now - self._excused_at <= EXPIRY_STEP_S:
            return
        seconds = now - max(self._turned_at + EXPIRY_STEP_S, self._excused_at)
        self._excused_at = now
        if not self._buffered:
            return
        self.stalled_s += seconds
        self.posts.postpone(seconds)
        for lane in self._busy.values():
            lane.queue.postpone(seconds)
            if lane.open is not None:
                lane.open.deadline += seconds
        for requests in self._in_flight.values():
            for number, (until, on_link) in list(requests.items()):
                requests[number] = (until + seconds, on_link)

    def lose(self, count: int, error: Exception) -> None:
        """Note that records are not stored. `flush` raises the error."""
        self.lost.add(count, error)
        self.failure = self.failure or error

    @property
    def buffered_bytes(self) -> int:
        """The size of all records without an outcome."""
        return self._buffered - self.posts.unused_bytes

    async def drained(self, deadline: float) -> None:
        """Wait while the buffer is more than half full. Raises `RequestTimeout`."""
        while self.buffered_bytes > self._options.buffer_bytes // 2:
            await self.wait_for_room(deadline)

    async def emptied(self) -> None:
        """Wait until every record has an outcome, including those with `acks="none"`."""
        while self._buffered:
            await self.wait_for_room(float("inf"))

    def close_batches(self) -> None:
        """Send all open batches without waiting for more records."""
        self.posts.take_all()
        for lane in self._busy.values():
            self._close_batch(lane)
        self._wake()

    def waiters(self) -> set[asyncio.Future[Any]]:
        """Futures that are done when every present record has an outcome, or is in a batch if it
        was posted."""
        found: set[asyncio.Future[Any]] = {batch.waiter(0) for batch in self.under_way}
        return found if self.posts.placed is None else found | {self.posts.placed}

    @property
    def unfinished(self) -> int:
        """The number of records without an outcome."""
        return self.posts.count + sum(
            (0 if lane.open is None else lane.open.count) + lane.queue.unfinished
            for lane in self._busy.values()
        )

    async def finish(self, until: float) -> None:
        """Refuse new records, and wait until every record has an outcome. until: the latest time to
        wait, in the event loop's time. After a permanent failure of the cluster, do not wait."""
        self.close_batches()
        if self.posts.placed is not None and self._cluster.failure is None:
            left = max(0.0, until - self.loop.time())  # a topic must be found first
            await asyncio.wait([self.posts.placed], timeout=left)
        self._finishing = True
        self.is_ready = False
        self.close_batches()
        if self._cluster.failure is None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(until):
                    await self.emptied()

    async def close(self, why: AegisError | None = None) -> None:
        """Stop sending. Records without a reply end as unknown or unsent.

        why: the error for all of these; None: an error that fits each batch.
        """
        self._finishing = self._closed = True
        self.is_ready = False
        self.posts.end(why)
        for turn in (self._turn_soon, self._turn_later):
            if turn is not None:
                turn.cancel()
        for task in self._tasks.values():
            task.cancel()
        for lane in self._busy.values():
            self._close_batch(lane)
            lane.queue.close(why)

    def ended(self) -> Misuse:
        """The error for records that come too late."""
        if self._crash is None:
            return Misuse("This producer is closed; make another one with engine.producer().")
        error = Misuse(f"This producer has broken down: {self._crash!r}.")
        error.__cause__ = self._crash
        return error

    # ---- batches

    def _lane(self, info: TopicInfo, partition: int) -> _Lane:
        lane = self._lanes.get((info.name, partition))
        if (
            lane is None
            or lane.info.partitions[partition].log_id != info.partitions[partition].log_id
        ):
            self._drop_deleted()
            lane = _Lane(info, partition)
            lane.queue.producer_id = -1 if self._producer_id is None else self._producer_id
            lane.queue.epoch = self._first_epoch
            if self._within is not None:
                lane.queue.transactional, lane.admitted = True, False
            self._lanes[info.name, partition] = lane
        lane.learn(info)
        return lane

    def _drop_deleted(self) -> None:
        """Forget the lanes of deleted topics. Any other lane must stay: a new one would begin its
        sequence again, and the leader would take its batches for repeats."""
        metadata = self._cluster.metadata
        if self._deletions != metadata.deletions:
            self._deletions = metadata.deletions
            for place in [place for place in self._lanes if metadata.is_deleted(place[0])]:
                del self._lanes[place]
                self._sticky.pop(place[0], None)

    def _open_batch(self, lane: _Lane, size: int, deadline: float) -> _Open:
        opened = lane.open
        if opened is not None:
            if opened.takes(size, deadline):
                opened.deadline = min(opened.deadline, deadline)
                return opened
            self._close_batch(lane)
            self.batch_filled = True
        if self._finishing or self._crash is not None:  # this may happen while a caller waits
            raise self.ended()
        compression = self._options.compression or lane.info.settings.compression
        builder = BatchBuilder(compression=compression)
        outcome = BatchOutcome(self.loop, self.lost)
        self.under_way.add(outcome)
        left, now = self._options.batch_bytes - builder.size_bytes, self.loop.time()
        self.excuse_stall(now)
        lane.open = _Open(builder, outcome, now, deadline, left)
        self._cluster.renew_aside(now)  # sending alone would never refresh the metadata
        self._busy[lane.log_id] = lane
        self._wake()
        return lane.open

    def _close_batch(self, lane: _Lane) -> None:
        """Move the open batch to the queue."""
        opened = lane.open
        if opened is None:
            return
        lane.open = None
        self._runs.pop(lane.info.name, None)
        opened.pack()
        if self._sticky.get(lane.info.name) == lane.partition:
            self._sticky[lane.info.name] = (lane.partition + 1) % len(lane.info.partitions)

        def done(result: Outcome | AegisError) -> None:
            self.give_room(opened.room)
            self._end(opened, lane.partition, result)

        batch = PendingBatch(opened.builder, opened.deadline, done, opened.count, opened.room)
        if self._options.acks is Acks.NONE:
            batch.sent = lambda: self._end(opened, lane.partition, (NO_OFFSET, _now_ms()))
        lane.queue.add(batch)

    def _end(self, batch: _Open, partition: int, result: Outcome | AegisError) -> None:
        """Tell the callers of a batch its outcome. With `acks="none"` they get one when it is sent,
        and a later error only counts as a loss."""
        outcome, count = batch.outcome, batch.count
        self.under_way.discard(outcome)
        if not isinstance(result, AegisError):
            if not outcome.is_known:
                outcome.end(Stored(partition, result[0], count, result[1]), count)
        elif outcome.is_known:
            self.lost.add(count, result)
        else:
            self.failure = self.failure or result
            outcome.end(result, count)

    async def wait_for_room(self, deadline: float) -> None:
        """Wait until records have left the buffer. Raises `RequestTimeout`."""
        waiter: asyncio.Future[None] = self.loop.create_future()
        self._room.append(waiter)
        self._wake()
        try:
            async with asyncio.timeout_at(deadline):
                await waiter
        except TimeoutError:
            troubles = [lane.queue.trouble for lane in self._busy.values() if lane.queue.trouble]
            why = f" {troubles[0]}" if troubles else ""
            raise RequestTimeout(
                f"The producer's buffer stayed full until the deadline.{why}"
            ) from None

    def give_room(self, size: int) -> None:
        """Give back room in the buffer."""
        self._buffered -= size
        waiters, self._room = self._room, []
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)

    # ---- sending

    def _wake(self) -> None:
        """Call `_turn` in the next turn of the event loop, because there may be batches to send."""
        if self._turn_soon is None and not self._closed and not self._sends_at_once:
            self._turn_soon = self.loop.call_soon(self._turn)

    def wake_later(self, pause: float) -> None:
        """Call `_turn` after `pause` seconds, or earlier. An early call costs less than moving the
        timer with every record."""
        if pause <= 0:
            self._wake()
            return
        at, due = self.loop.time() + pause, self._turn_later
        if due is not None and due.when() <= at:
            return
        if due is not None:
            due.cancel()
        self._turn_later = self.loop.call_at(at, self._later)

    def _later(self) -> None:
        self._turn_later = None
        self._wake()

    def _turn(self) -> None:
        """Send all batches that are ready, and schedule the next call."""
        self._turn_soon = None
        if self._closed or self._crash is not None:
            return
        try:
            pause = self._pump()
        except Exception as error:  # noqa: BLE001 - otherwise callers would wait for ever
            self._crashed(error)
            return
        if pause is not None:
            self.wake_later(pause)

    def _crashed(self, error: Exception) -> None:
        """End all batches as unknown after an internal error. Later calls raise it."""
        self._crash = error
        self.is_ready = False
        self.posts.end(OutcomeUnknown(f"The producer broke down: {error!r}."))
        for lane in self._busy.values():
            self._close_batch(lane)
            lane.queue.close(OutcomeUnknown(f"The producer broke down: {error!r}."))

    def _pump(self) -> float | None:
        """Send batches. Returns the seconds until the next call; None if there is nothing to
        send."""
        now = self.loop.time()
        self.excuse_stall(now)
        self._turned_at = now
        if self.posts.placed is not None:
            self.posts.take_all()
        pause = None if self.posts.placed is None else EXPIRY_STEP_S
        by_shard: dict[ShardAddress, list[_Lane]] = {}
        for lane in list(self._busy.values()):
            if lane.open is not None and lane.open.deadline <= now:
                self._close_batch(lane)  # its deadline has passed, so `expire` ends it
            lane.queue.expire(now)
            if lane.open is None and not lane.queue.waiting:
                if lane.queue.in_flight:
                    pause = EXPIRY_STEP_S
                else:
                    del self._busy[lane.log_id]
                continue
            pause = EXPIRY_STEP_S
            if not lane.admitted:
                self.once("join", self._join)
                continue
            if lane.queue.needs_producer_id:
                if lane.queue.retry_at <= now:
                    self.once(lane, partial(self._renew, lane))
                continue
            address = self._cluster.metadata.address_of(lane.info, lane.partition)
            if address is None:
                self._locate(lane)
                continue
            by_shard.setdefault(address, []).append(lane)
        for address, lanes in by_shard.items():
            left = self._pump_shard(address, lanes, now)
            pause = left if pause is None else min(pause, left)
        return pause

    def _pump_shard(self, address: ShardAddress, lanes: list[_Lane], now: float) -> float:
        """Send the ready batches of one shard. Returns the seconds until the next call."""
        link = self._cluster.link(address.endpoint)
        if not link.is_ready:
            return self._start_link(link, lanes, now)
        pause = EXPIRY_STEP_S
        under_way = self._in_flight[address.endpoint]
        for number in [number for number, (until, _) in under_way.items() if until <= now]:
            link.forget(under_way.pop(number)[1])  # or the link would keep its batches
        for lane in lanes:
            opened = lane.open
            # If its shard has enough requests, the batch may grow until an answer comes.
            if opened is not None and len(under_way) < REQUESTS_IN_FLIGHT:
                ripe_in = opened.since + self._options.linger_s - now
                if not under_way or ripe_in <= 0:
                    self._close_batch(lane)
                else:
                    pause = min(pause, ripe_in)
            if lane.queue.waiting and lane.queue.retry_at > now:
                pause = min(pause, lane.queue.retry_at - now)
        while len(under_way) < REQUESTS_IN_FLIGHT:
            batches = self._take(lanes, now)
            if not batches:
                break
            self._send(link, address, batches)
        return max(pause, 0.0005)

    def _take(self, lanes: list[_Lane], now: float) -> list[tuple[_Lane, PendingBatch]]:
        """Take batches for one request, from all partitions in turn."""
        taken: list[tuple[_Lane, PendingBatch]] = []
        size = 0
        moved = True
        while moved and size < REQUEST_BYTES and len(taken) < REQUEST_PARTS_MAX:
            moved = False
            for lane in lanes:
                if size >= REQUEST_BYTES or len(taken) >= REQUEST_PARTS_MAX:
                    break
                if not lane.queue.can_send(now):
                    continue
                moved = True
                batch = lane.queue.take()
                if batch is not None:
                    taken.append((lane, batch))
                    size += len(batch.data)
        return taken

    def _send(
        self, link: Link, address: ShardAddress, batches: list[tuple[_Lane, PendingBatch]]
    ) -> None:
        """Send the fields of a `Produce`. Making that object first would delay a single record."""
        fields: list[Any] = [[(lane.log_id, lane.info.name, lane.partition) for lane, _ in batches]]
        if self._within is not None:
            fields += [Acks.QUORUM, self._within.transactional_id]
        elif self._options.acks is not Acks.QUORUM:
            fields.append(self._options.acks)
        parts = [batch.data for _, batch in batches]
        deadline = max([batch.deadline for _, batch in batches])
        self._requests += 1
        answered = partial(self._answered, address.endpoint, self._requests, batches)
        try:
            number = link.send(Api.PRODUCE, fields, parts, deadline=deadline, done=answered)
        except AegisError as error:
            self._failed(batches, error, unanswered=False)
            return
        self._in_flight[address.endpoint][self._requests] = (deadline, number)
        self._was_single = len(batches) == 1 and batches[0][1].count == 1
        for lane, batch in batches:
            if lane.asked != address.node:
                lane.asked, lane.moved_at = address.node, self.loop.time()
            if batch.sent is not None:
                batch.sent()

    # ---- answers

    def _answered(
        self,
        endpoint: str,
        number: int,
        batches: list[tuple[_Lane, PendingBatch]],
        outcome: Reply | AegisError,
    ) -> None:
        self._in_flight[endpoint].pop(number, None)
        try:
            if isinstance(outcome, AegisError):
                self._failed(batches, outcome, unanswered=isinstance(outcome, OutcomeUnknown))
            else:
                self._settle(batches, outcome)
        except Exception as error:  # noqa: BLE001 - otherwise callers would wait for ever
            self._crashed(error)
        for lane in self._busy.values():
            if lane.open is not None or lane.queue.waiting:
                self._wake()
                return

    def _settle(self, batches: list[tuple[_Lane, PendingBatch]], reply: Reply) -> None:
        results = reply.fields[0] if reply.fields and isinstance(reply.fields[0], list) else []
        for slot, (lane, batch) in enumerate(batches):
            try:
                outcome = _outcome(results[slot] if slot < len(results) else None)
            except PeerViolation as error:  # an invalid result counts as a missing reply
                self._failed([(lane, batch)], error, unanswered=True)
            except AegisError as error:
                self._refused(lane, batch, error)
            else:
                lane.failures = 0
                lane.queue.acknowledged(batch, outcome)

    def _refused(self, lane: _Lane, batch: PendingBatch, error: AegisError) -> None:
        if isinstance(error, NotLeader):
            self._cluster.metadata.note_leader(
                lane.info.partitions[lane.partition].log_id, error.details.get("leader")
            )
        if isinstance(error, OutOfOrderSequence) or not (
            error.retriable or isinstance(error, OutcomeUnknown)
        ):
            lane.queue.refused(batch, error)
        else:
            if isinstance(error, NotLeader):
                place = TopicPartition(lane.info.name, lane.partition)
                why = f"{place} has no leader; `aegis explain partition {place}` says why."
                error = NotLeader(why + self._cluster.absent())
            lane.queue.note(error)
            self._retry(lane, batch, unanswered=isinstance(error, OutcomeUnknown))
            self._follow_leader(lane)

    def _failed(
        self, batches: list[tuple[_Lane, PendingBatch]], error: AegisError, *, unanswered: bool
    ) -> None:
        """Handle the failure of a whole request: find the leaders again, and retry its batches."""
        for lane, batch in batches:
            if unanswered or error.retriable:
                self._cluster.metadata.forget_leader(lane.info.partitions[lane.partition].log_id)
                lane.queue.note(error)
                self._retry(lane, batch, unanswered=unanswered)
            else:
                lane.queue.refused(batch, error)

    def _retry(self, lane: _Lane, batch: PendingBatch, *, unanswered: bool) -> None:
        lane.failures += 1
        pause = min(RETRY_S * 1.3 ** min(lane.failures, RAISES_MAX), RETRY_S_MAX)
        if lane.failures <= QUICK_RETRIES:
            pause = FIRST_RETRY_S
        lane.queue.retry(batch, unanswered=unanswered, at=self.loop.time() + pause)
        self._locate(lane)

    def _follow_leader(self, lane: _Lane) -> None:
        """Retry at once if another node is known to lead the partition now. If nodes name each
        other, or a node that cannot be reached, only the first retry is without a pause."""
        leader, now = self._cluster.metadata.leaders.get(lane.log_id), self.loop.time()
        is_new = leader is not None and leader != lane.asked
        if is_new and now >= lane.moved_at + FOLLOW_S:
            lane.moved_at = now
            lane.queue.retry_at = 0.0
            self._wake()

    async def _renew(self, lane: _Lane) -> None:
        """Get a new producer id for a partition that has used all epochs of the present one."""
        try:
            number = await self._cluster.new_producer_id(self.loop.time() + RENEW_S)
            lane.queue.renew(number)
        except AegisError:
            lane.queue.retry_at = self.loop.time() + RETRY_S_MAX  # the next request is sent then
        self._wake()

    async def _join(self) -> None:
        """Register new partitions of the transaction with its coordinator."""
        lanes = [lane for lane in self._busy.values() if not lane.admitted]
        places = [TopicPartition(lane.info.name, lane.partition) for lane in lanes]
        stalled_s = self.stalled_s
        try:
            if self._within is not None:
                await self._within.join(places)
            for lane in lanes:
                lane.admitted = True
        except AegisError as error:
            self.excuse_stall(self.loop.time())
            is_late = isinstance(error, RequestTimeout | OutcomeUnknown | Unavailable)
            if not is_late or self.stalled_s == stalled_s:  # otherwise the next turn tries again
                for lane in lanes:
                    self._close_batch(lane)
                    lane.queue.fail(error)
        self._wake()

    def _start_link(self, link: Link, lanes: list[_Lane], now: float) -> float:
        """Wait a short time for a connection, then try other replicas of the partitions. Returns
        the seconds until the next call."""
        for lane in lanes:
            if now < lane.queue.retry_at:
                continue
            lane.failures += 1
            lane.queue.retry_at = now + link.patience_s(RETRY_S_MAX)
            if lane.failures > 1:
                self._cluster.metadata.forget_leader(lane.info.partitions[lane.partition].log_id)
                self._locate(lane)
        self.once(link, partial(self._await_link, link, lanes))
        return min(EXPIRY_STEP_S, min(lane.queue.retry_at for lane in lanes) - now)

    async def _await_link(self, link: Link, lanes: list[_Lane]) -> None:
        try:
            await link.ready(self.loop.time() + RETRY_S_MAX)
        except AegisError as error:
            for lane in lanes:
                lane.queue.note(error)
            return
        for lane in self._busy.values():
            lane.queue.retry_at = 0.0
        self._wake()

    def _locate(self, lane: _Lane) -> None:
        """Refresh the metadata of a topic, because its leaders or the topic itself may have
        changed."""
        self.once(("topic", lane.info.name), partial(self._refresh, lane.info.name))

    async def _refresh(self, topic: str) -> None:
        with contextlib.suppress(AegisError):
            await self._cluster.refresh([topic], self.loop.time() + LOCATE_S)
            self._check_topic(topic)

    def _check_topic(self, topic: str) -> None:
        """Refuse waiting batches if their topic was deleted, even if it was created again."""
        info = self._cluster.metadata.topics.get(topic)
        for lane in self._busy.values():
            if lane.info.name != topic:
                continue
            placed = () if info is None else info.partitions[lane.partition : lane.partition + 1]
            if info is not None and [one.log_id for one in placed] == [lane.log_id]:
                lane.learn(info)
                if lane.queue.waiting:
                    self._follow_leader(lane)
            else:
                self._give_up(lane)
        self._wake()

    def _give_up(self, lane: _Lane) -> None:
        waiting, lane.queue.waiting = list(lane.queue.waiting), type(lane.queue.waiting)()
        for batch in waiting:
            batch.done(
                OutcomeUnknown(f"{lane.info.name} was deleted while messages were in flight.")
                if batch.unanswered
                else self._cluster.topic_gone(lane.info.name)
            )

    def once(self, key: object, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run a coroutine in a task, unless the last one with this key still runs."""

        async def run() -> None:
            try:
                await work()
            finally:
                self._tasks.pop(key, None)

        last = self._tasks.get(key)
        if (last is None or last.done()) and not self._closed:
            self._tasks[key] = self.loop.create_task(run())


def _outcome(result: Any) -> Outcome:
    """Return the outcome in a `Produced`, or raise the error in its place."""
    if isinstance(result, list) and len(result) == 3 and result[0] == 0:
        _, offset, time_ms = result
        are_numbers = type(offset) is int and type(time_ms) is int
        if are_numbers and 0 <= offset <= NUMBER_MAX and 0 <= time_ms <= NUMBER_MAX:
            return offset, time_ms  # the usual one needs no conversion
    done = read_result(Produced, result)
    return done.offset, done.time_ms


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


def hash_start(client_id: str, info: TopicInfo) -> int:
    """The first partition for records without a key. Different clients start at different ones."""
    return int(client_id[:8], 16) % len(info.partitions)
