"""Collects records in batches: it chooses their partitions, and checks them against their topics.

Records come one by one (`send`), in chunks (`publish_many`) or from the queues of `post`, the call
that does not wait. All of them are rows of (timestamp, key, value, headers), and get into a batch
by `put`. The `Sender` closes batches and sends them.

The rule it protects: the records of one partition are in batches in the order of their calls.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import sys
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.client.publish.batches import EXPLICIT, NO_KEYS, OpenBatch, PartitionBuffer
from aegis_cluster.client.publish.columns import check_message, row_bytes
from aegis_cluster.client.publish.partitioners import has_keys, with_partitioner
from aegis_cluster.client.publish.pending import Pending
from aegis_cluster.client.publish.posts import Posts
from aegis_cluster.client.publish.rehashing import KeyLayouts
from aegis_cluster.client.publish.sender import Sender
from aegis_cluster.errors import AegisError, KeyRequired, MessageTooLarge, RequestTimeout
from aegis_cluster.wire.batch import check_row
from aegis_cluster.wire.codec import codec
from aegis_cluster.wire.partitioner import partitions_for

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.publish.batches import InTransaction, ProducerOptions
    from aegis_cluster.client.publish.outcome import BatchOutcome
    from aegis_cluster.client.publish.partition_queue import PendingBatch
    from aegis_cluster.wire.batch import Row
    from aegis_cluster.wire.descriptions import TopicInfo

_KEY: Final = itemgetter(1)


class Accumulator:
    """The batches of one public producer, or of one transaction. Belongs to one event loop.

    txn: the transaction to which all records belong.
    """

    def __init__(
        self,
        cluster: ClusterClient,
        options: ProducerOptions,
        *,
        txn: InTransaction | None = None,
    ) -> None:
        self.sender = Sender(cluster, options, txn)
        self.buffer = self.sender.buffer
        self.posts = Posts(self.sender, self._put_posted)
        self._layouts = KeyLayouts(self.sender, self._put_again)
        self._is_rehashing = False
        self._cluster = cluster
        self._options = options
        self._partitions: dict[tuple[str, int], PartitionBuffer] = {}
        self._deletions = cluster.metadata.deletions
        """The deletions of topics whose partitions are dropped."""
        self._sticky: dict[str, int] = {} if txn is None else txn.sticky
        self._has_full_batch = False

    # ---- records one by one

    async def send(self, topic: Any, row: Row, deadline: float, is_fixed: bool = True) -> Pending:
        """Add one record. Waits only while the buffer is full, and once to find the topic.

        is_fixed: see `OpenBatch.admit`.

        Raises `TopicNotFound`, `MessageTooLarge`, `KeyRequired`, `RequestTimeout`.
        """
        info = self._cluster.metadata.topics.get(topic) if type(topic) is str else None
        if info is None or not self.sender.is_ready:
            info = await self.sender.find_topic(topic, deadline)
        if row[1] is not None and info.awaits_partitioner(self._cluster.metadata.release):
            info = await with_partitioner(self._cluster, info, deadline)
        try:
            while (batch := self._add_row(info, None, row, deadline, is_fixed)) is None:
                deadline = await self.wait_for_space(deadline, is_fixed)
        except KeyRequired, MessageTooLarge:
            await self._cluster.refresh([info.name], deadline)  # it may have been altered
            if self._cluster.metadata.topic(info.name).settings == info.settings:
                raise
            return await self.send(topic, row, deadline, is_fixed)
        pending = Pending(info.name, batch.outcome, batch.count - 1)
        if self._has_full_batch:
            await self.let_full_batches_leave()
        return pending

    async def add(
        self, info: TopicInfo, partition: int | None, row: Row, deadline: float
    ) -> tuple[BatchOutcome, int]:
        """Add one record to this partition, or to that of its key, and wait while the buffer is
        full. Returns the outcome of its batch and its index there.

        Raises `MessageTooLarge`, `KeyRequired`, `RequestTimeout`.
        """
        while (batch := self._add_row(info, partition, row, deadline)) is None:
            deadline = await self.wait_for_space(deadline)
        return batch.outcome, batch.count - 1

    async def add_by_key(
        self, info: TopicInfo, partition: int, row: Row, deadline: float
    ) -> tuple[BatchOutcome, int]:
        """Like `add`, but only records with the same key share a batch."""
        while True:
            target = self._target(info, partition)
            if target.open is not None and target.open.last_key != row[1]:
                self._close_full(target)
            if (batch := self._add_row(info, partition, row, deadline)) is not None:
                return batch.outcome, batch.count - 1
            await self.wait_for_space(deadline)

    def _add_row(
        self,
        info: TopicInfo,
        partition: int | None,
        row: Row,
        deadline: float,
        is_fixed: bool = True,
    ) -> OpenBatch | None:
        """Add a record, and return the batch that it ends; None if the buffer is full."""
        check_message(info, row_bytes(row), has_key=row[1] is not None)
        check_row(0, row[0], row[3])
        hashed_by = NO_KEYS if partition is None else EXPLICIT
        if partition is None and row[1] is not None:
            info = self.layout_of(info)
            hashed_by = len(info.partitions)
            partition = info.partition_for(row[1])
        added = self.put(info, partition, [row], 0, deadline, False, hashed_by, is_fixed)
        return None if added is None else added[0]

    # ---- posted records

    def _put_posted(self, info: TopicInfo, items: list[Any], deadline: float) -> None:
        info = self._layouts.of(info)
        partitions = self.partitions_of(info, items)
        hashed_by = self.hashed_by(info, items, partitions)
        groups = {None: items} if partitions is None else codec.grouped(items, partitions)
        for partition, rows in groups.items():
            start = 0
            while start < len(rows):
                added = self.put(info, partition, rows, start, deadline, True, hashed_by)
                assert added is not None
                batch, count = added
                self.posts.assign(rows, start, count, batch.outcome, batch.count - count)
                start += count

    def _put_again(
        self, info: TopicInfo, rows: list[Any], deadline: float
    ) -> list[tuple[BatchOutcome, int]]:
        """Add accepted records to the batches of a topic that has grown, also during `finish`."""
        slots = []
        self._is_rehashing = True
        for row in rows:
            partition = self.partition_of(info, row[1])
            added = self.put(info, partition, [row], 0, deadline, True, len(info.partitions))
            assert added is not None
            slots.append((added[0].outcome, added[0].count - 1))
        self._is_rehashing = False
        return slots

    # ---- the way into a batch

    def layout_of(self, info: TopicInfo) -> TopicInfo:
        """The description by which keys are hashed until the event loop runs again."""
        return self._layouts.of(info)

    def hashed_by(self, info: TopicInfo, rows: list[Any], partitions: list[int] | None) -> int:
        """The argument of `put` for rows with this result of `partitions_of`."""
        count = len(info.partitions)
        if partitions is None and (count > 1 or not has_keys(rows)):
            return NO_KEYS
        return count

    def put(
        self,
        info: TopicInfo,
        partition: int | None,
        rows: list[Any],
        start: int,
        deadline: float,
        is_posted: bool,
        hashed_by: int,
        is_fixed: bool = False,
    ) -> tuple[OpenBatch, int] | None:
        """Add as many checked rows as fit to one batch, from index `start` on.

        partition: None: that of records without a key.
        rows: those from a queue may have a fifth item.
        is_posted: whether they have had their space in the buffer before.
        hashed_by, is_fixed: see `OpenBatch.admit`.

        Returns the batch whose last records they are now, and their number; None if the buffer is
        full.
        """
        buffer = self.buffer
        capacity = sys.maxsize
        if not is_posted:
            if self.sender.backlog is not None:
                self.posts.take_all()  # posted records must not be overtaken
            size = row_bytes(rows[start])
            if not buffer.has_space(size):
                return None
            capacity = max(size, buffer.limit - buffer.used)
        while True:
            number = self.partition_of(info, None) if partition is None else partition
            target = self._target(info, number)
            batch = target.open or self._open_batch(target)
            count = batch.admit(rows, start, capacity, deadline, hashed_by, is_fixed)
            if not count or batch.is_full:
                self._close_full(target)
            if count:
                return batch, count

    def partitions_of(self, info: TopicInfo, rows: list[Any]) -> list[int] | None:
        """The partition of each row; None if all can go to that of records without a key."""
        if len(info.partitions) == 1:
            return None
        keys = list(map(_KEY, rows))
        if keys[0] is None and keys.count(None) == len(keys):
            return None
        keyless = self.partition_of(info, None)
        return partitions_for(keys, len(info.partitions), keyless, info.settings.placed_by)

    def partition_of(self, info: TopicInfo, key: bytes | None) -> int:
        """The partition of a record. Those without a key get the same one until its batch is
        closed, then the next one."""
        if key is not None:
            return info.partition_for(key)
        number = self._sticky.get(info.name)
        if number is None:  # different clients start at different partitions
            start = int(self._cluster.client_id[:8], 16)
            number = self._sticky[info.name] = start % len(info.partitions)
        return number % len(info.partitions)

    def _target(self, info: TopicInfo, partition: int) -> PartitionBuffer:
        """The batches of a partition, by this description of its topic."""
        target = self._partitions.get((info.name, partition))
        if target is not None and target.info is info:
            return target
        log = info.partitions[partition].log_id
        if target is None or target.log_id != log:
            self._drop_deleted()
            queue = self.sender.new_queue()
            target = PartitionBuffer(
                info, partition, log, queue, self._closed, not queue.transactional
            )
            self._partitions[info.name, partition] = target
        target.info = info
        return target

    def _drop_deleted(self) -> None:
        """Forget the partitions of deleted topics. Any other one must stay: a new one would begin
        its sequence again, and the leader would take its batches for repeats."""
        metadata = self._cluster.metadata
        if self._deletions != metadata.deletions:
            self._deletions = metadata.deletions
            for topic, partition in list(self._partitions):
                if metadata.is_deleted(topic):
                    del self._partitions[topic, partition]
                    self._sticky.pop(topic, None)
                    self._layouts.forget(topic)

    def _open_batch(self, target: PartitionBuffer) -> OpenBatch:
        sender = self.sender
        if sender.is_ended and not self._is_rehashing:  # it may end while a caller waits
            raise sender.ended()
        batch = OpenBatch(self.buffer, self._options, target.info, target.partition)
        # Extend pending deadlines by the time lost to a blocked event loop or to quotas.
        sender.allow_for_stall(batch.since)  # before the new deadline, which must not move
        target.open = batch
        sender.busy[target.log_id] = target
        # Sending alone would never refresh the metadata.
        self._cluster.refresh_in_background(batch.since)
        sender.wake()
        return batch

    def _close_full(self, target: PartitionBuffer) -> None:
        target.close_batch()
        self._has_full_batch = True
        self.sender.wake()

    def _closed(self, target: PartitionBuffer, batch: PendingBatch) -> None:
        self.sender.compressor.offer(batch)
        topic = target.info.name
        if self._sticky.get(topic) == target.partition:
            self._sticky[topic] = (target.partition + 1) % len(target.info.partitions)

    # ---- waiting

    async def let_full_batches_leave(self) -> None:
        """Let the event loop run if a batch is full. Otherwise a program that only sends would
        block it until the buffer is full."""
        if self._has_full_batch:
            self._has_full_batch = False
            await asyncio.sleep(0)

    async def wait_for_space(self, deadline: float, is_fixed: bool = True) -> float:
        """Wait until records have left the buffer. Returns the deadline, moved by the delays of
        quotas meanwhile and, unless it is fixed, by stored batches. Raises `RequestTimeout`."""
        self.sender.wake()
        delays = self._cluster.delays
        space = self.buffer.space_freed()
        undelayed = deadline - delays.total_s
        grace_s = deadline - self._cluster.now()
        try:
            while (wait_s := undelayed + delays.total_s - self._cluster.now()) > 0:
                await asyncio.wait([space], timeout=None if wait_s == math.inf else wait_s)
                if space.done():
                    deadline = undelayed + delays.total_s
                    return deadline if is_fixed else max(deadline, self.sender.stored_at + grace_s)
        finally:
            space.cancel()
        errors = [target.queue.problem for target in self.sender.busy.values()]
        why = next((f" {error}" for error in errors if error), "")
        raise RequestTimeout(f"The producer's buffer stayed full until the deadline.{why}")

    async def emptied(self) -> None:
        """Wait until every record has an outcome, including those with `acks="none"`."""
        while self.buffer.used:
            await self.wait_for_space(math.inf)

    def waiters(self) -> set[asyncio.Future[Any]]:
        """Futures that are done when every present record has an outcome, or is in a batch if it
        was posted."""
        waiters: set[asyncio.Future[Any]] = {batch.waiter(0) for batch in self.buffer.under_way}
        return waiters if self.posts.batched is None else waiters | {self.posts.batched}

    @property
    def buffered_bytes(self) -> int:
        """The size of all records without an outcome."""
        return self.buffer.used - self.posts.unused_bytes

    @property
    def unfinished(self) -> int:
        """The number of records without an outcome."""
        return self.posts.count + sum(
            (0 if target.open is None else target.open.count) + target.queue.unfinished
            for target in self.sender.busy.values()
        )

    # ---- the end

    def close_batches(self) -> None:
        """Send all open batches without waiting for more records."""
        self.posts.take_all()
        for target in self.sender.busy.values():
            target.close_batch()
        self.sender.wake()

    async def finish(self, until: float, *, outwaits_quota: bool = False) -> None:
        """Refuse new records, and wait until every record has an outcome.

        until: the latest time to wait, in the event loop's time. After a permanent failure of the
            cluster, do not wait.
        outwaits_quota: the delays of quotas, and stored batches, move that time.
        """
        self.close_batches()
        if self.posts.batched is not None and self._cluster.failure is None:
            left = max(0.0, until - self._cluster.now())  # a topic must be found first
            await asyncio.wait([self.posts.batched], timeout=left)
        self.sender.is_ended = True
        self.close_batches()
        if self._cluster.failure is None and outwaits_quota:
            with contextlib.suppress(RequestTimeout):
                while self.buffer.used:
                    until = await self.wait_for_space(until, is_fixed=False)
        elif self._cluster.failure is None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(until):
                    await self.emptied()

    async def close(self, why: AegisError | None = None) -> None:
        """Stop sending; see `Sender.stop`."""
        self.sender.stop(why)
        await self.sender.tasks.close()
