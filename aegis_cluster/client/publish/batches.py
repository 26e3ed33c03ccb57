"""The batches of one partition: an open one, which collects records, and a queue of closed ones.

The rule it protects: every record enters a batch by `OpenBatch.admit`, which alone decides whether
it fits, and accounts for it. A new rule about which records may share a batch belongs there.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.client.message import now_ms
from aegis_cluster.client.publish.outcome import NO_OFFSET, BatchLocation, BatchOutcome
from aegis_cluster.client.publish.partition_queue import Outcome, PartitionQueue, PendingBatch
from aegis_cluster.errors import AegisError
from aegis_cluster.ids import TopicPartition
from aegis_cluster.limits import (
    BATCH_BYTES_DEFAULT,
    BATCH_RECORDS_MAX,
    CLIENT_BUFFER_BYTES_DEFAULT,
)
from aegis_cluster.wire.batch import BatchBuilder
from aegis_cluster.wire.protocol import Acks

if TYPE_CHECKING:
    from aegis_cluster.client.publish.buffer import Buffer
    from aegis_cluster.ids import LogId, NodeId
    from aegis_cluster.wire.descriptions import TopicInfo

DEADLINE_SPREAD_S: Final = 1.0
"""Records can share a batch if their deadlines differ by this time at most. The earliest deadline
then applies to all."""
NO_KEYS: Final = 0
EXPLICIT: Final = -1
"""Two other ways to choose a partition than by hashing keys among a number of them."""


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


class InTransaction(NamedTuple):
    """The transaction in which a producer sends.

    join: registers partitions with the coordinator.
    sticky: by topic, the next partition for records without a key, which the next transaction uses,
        too.
    """

    transactional_id: str
    producer_id: int
    epoch: int
    join: Callable[[list[TopicPartition]], Awaitable[None]]
    sticky: dict[str, int]


class OpenBatch:
    """A batch that accepts records until `close`."""

    def __init__(
        self, buffer: Buffer, options: ProducerOptions, info: TopicInfo, partition: int
    ) -> None:
        self.outcome = BatchOutcome(buffer.loop, buffer.lost)
        self.since = buffer.loop.time()
        self.deadline = math.inf
        self.count = 0
        self.last_key: bytes | None = None
        self.hashed_by = NO_KEYS
        self._is_fixed = False
        self._buffer = buffer
        self._options = options
        self._partition = partition
        self._builder = BatchBuilder(compression=options.compression or info.settings.compression)
        self._size = 0
        """The size of its records in the buffer."""
        buffer.under_way.add(self.outcome)

    def admit(
        self,
        rows: list[Any],
        start: int,
        capacity: int,
        deadline: float,
        hashed_by: int,
        is_fixed: bool = False,
    ) -> int:
        """Add the rows from index `start` on while they fit, as any row does into an empty batch.
        Returns their number.

        capacity: the bytes that they may take in the buffer.
        hashed_by: a number of partitions, `NO_KEYS` or `EXPLICIT`.
        is_fixed: whether the deadline also holds while earlier batches are being stored.
        """
        if NO_KEYS != hashed_by != self.hashed_by != NO_KEYS:
            return 0
        if self.count and abs(deadline - self.deadline) > DEADLINE_SPREAD_S:
            return 0
        end, size = self._builder.writer.fill(
            rows, start, self._options.batch_bytes, BATCH_RECORDS_MAX, capacity
        )
        count: int = end - start
        if count:
            self.deadline = min(self.deadline, deadline)
            self._is_fixed |= is_fixed
            self.count += count
            self.hashed_by = self.hashed_by or hashed_by
            self.last_key = rows[end - 1][1]
            self._size += size
            self._buffer.used += size
        return count

    @property
    def is_full(self) -> bool:
        return self._builder.size_bytes >= self._options.batch_bytes

    def close(self) -> PendingBatch:
        batch = PendingBatch(self._builder, self.deadline, self._done, self.count, self.since)
        if not self._is_fixed:
            batch.grace_s = max(0.0, self.deadline - self.since)
        if self.hashed_by > 0:
            batch.hashed_by = self.hashed_by
            batch.moved = self.move
        if self._options.acks is Acks.NONE:
            batch.sent = lambda: self._notify((NO_OFFSET, now_ms()))
        return batch

    def move(self) -> Callable[[BatchLocation | BaseException], None]:
        """Leave the records to other batches. Returns the function that takes their combined
        outcome."""
        self._buffer.give_back(self._size)
        return self._moved_done

    def _moved_done(self, result: BatchLocation | BaseException) -> None:
        self._buffer.under_way.discard(self.outcome)
        if not self.outcome.is_known:
            self.outcome.end(result, self.count)
        elif isinstance(result, BaseException):
            self._buffer.lost.add(self.count, result)

    def _done(self, result: Outcome | AegisError) -> None:
        self._buffer.give_back(self._size)
        self._notify(result)

    def _notify(self, result: Outcome | AegisError) -> None:
        """Notify the callers of the outcome. With `acks="none"` they get one when the batch is
        sent, and a later error only counts as a loss."""
        buffer = self._buffer
        outcome = self.outcome
        count = self.count
        buffer.under_way.discard(outcome)
        if not isinstance(result, AegisError):
            if not outcome.is_known:
                outcome.end(BatchLocation(self._partition, result[0], count, result[1]), count)
        elif outcome.is_known:
            buffer.lost.add(count, result)
        else:
            buffer.failure = buffer.failure or result
            outcome.end(result, count)


@dataclass(slots=True, eq=False)
class PartitionBuffer:
    """The batches of one partition.

    on_close: called with its open batch when that is closed.
    """

    info: TopicInfo
    partition: int
    log_id: LogId
    queue: PartitionQueue
    on_close: Callable[[PartitionBuffer, PendingBatch], None]
    is_joined: bool
    """Whether batches may be sent. In a transaction, the partition has to be registered with the
    coordinator first."""
    open: OpenBatch | None = None
    failures: int = 0
    not_before: float = 0.0
    """The end of the delay that a node has asked for."""
    asked: NodeId | None = None
    """The node to which the last batches were sent."""
    moved_at: float = 0.0
    """The time at which batches were first sent to that node, or should have gone to another."""

    @property
    def name(self) -> TopicPartition:
        return TopicPartition(self.info.name, self.partition)

    def has_hashed_by_fewer(self, count: int) -> bool:
        """Whether a batch was hashed by fewer partitions."""
        if self.open is not None and 0 < self.open.hashed_by < count:
            return True
        queue = self.queue
        return any(0 < batch.hashed_by < count for batch in (*queue.in_flight, *queue.waiting))

    def close_batch(self) -> None:
        """Move the open batch to the queue."""
        batch = self.open
        self.open = None
        if batch is not None:
            closed = batch.close()
            self.on_close(self, closed)
            self.queue.add(closed)
