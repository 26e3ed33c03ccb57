"""Sends closed batches to the leaders of their partitions, and again until they have an outcome.

The idea: if no request to a leader is in flight, its open batches are closed and sent at once.
Otherwise a batch is sent when it is full or has waited for `linger`. So an idle producer has the
lowest latency, and a busy one the largest batches. A program that posts (sends without waiting)
many records in every turn of the event loop is busy, too. `PartitionQueue` decides about order,
sequences and retries; this module does the I/O.

The rule it protects: by its deadline every record is stored, refused or unknown. Deadlines stand
still while the program blocks the event loop, in which nothing can be sent and no answer read.
The oldest batches go first, and a default deadline begins anew whenever the shard stores earlier
ones. So a slow link delays records, and only a lack of progress fails them.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import logging
import math
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from aegis_cluster.basics.concurrency.backoff import Backoff, requested_delay_s
from aegis_cluster.basics.concurrency.tasks import DeadlineTimer, Tasks
from aegis_cluster.basics.concurrency.waiting import locked_by_deadline
from aegis_cluster.client.connection.failures import is_transient
from aegis_cluster.client.connection.retries import HELD_S
from aegis_cluster.client.publish.batches import PartitionBuffer
from aegis_cluster.client.publish.buffer import Buffer
from aegis_cluster.client.publish.compressor import Compressor
from aegis_cluster.client.publish.partition_queue import PartitionQueue, PendingBatch
from aegis_cluster.errors import (
    AegisError,
    Forbidden,
    Misuse,
    NotLeader,
    OutcomeUnknown,
    PeerViolation,
    RequestTimeout,
    Unavailable,
)
from aegis_cluster.limits import KIB, MIB, REQUEST_PARTS_MAX
from aegis_cluster.security.acl.model import Kind, Operation, Permission
from aegis_cluster.wire.messages.base import read_result
from aegis_cluster.wire.messages.records import Batch, Produce, Produced
from aegis_cluster.wire.protocol import Acks, Reply

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.connection.link import Link
    from aegis_cluster.client.connection.metadata import ShardAddress
    from aegis_cluster.client.publish.batches import InTransaction, ProducerOptions
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.descriptions import TopicInfo

REQUEST_BYTES: Final = 4 * MIB
"""The most bytes of batches in one request to a shard, one broker process of a node."""
REQUESTS_IN_FLIGHT: Final = 2
"""The limit for each shard: it handles one request while the next one is sent. Batches that are
full meanwhile go together in a later request, so a busy shard has fewer requests, writes and
replies for the same bytes."""
STREAM_RECORDS: Final = 256
"""While a program posts so many records from turn to turn, batches wait until they are full. A
small batch costs the nodes nearly as much as a full one."""
QUICK_RETRY: Final = Backoff(0.002, 0.002, jitter=0)
"""The other replicas need this time to notice that the leader has ended. Then they keep a batch
until they have elected another one."""
QUICK_RETRIES: Final = 3
"""After a leader has ended, a batch may fail once at each replica before it finds the new one."""
RETRY: Final = Backoff(0.026, 0.25, factor=1.3)
CONNECT_S: Final = 0.25
"""Seconds to wait for the connection to a leader before another replica is tried."""
ATTEMPT_S: Final = 5.0
"""Seconds after which an idempotent producer asks who leads, and sends a request again. A shard
that answers nothing at all is given up sooner; see `Watchdog`."""
SLOWEST_BYTES_PER_S: Final = 100 * KIB
"""An attempt also gets the time that its bytes take at this rate."""
FOLLOW_S: Final = 0.05
"""Seconds after a change of the node in which a further change has to wait for the next retry."""
EXPIRY_STEP_S: Final = 0.05
STALL_S: Final = 0.15
"""A producer with records has a turn after `EXPIRY_STEP_S`. If it has had none for this time, the
event loop is blocked."""
OUTDATED_PAUSE_S: Final = 0.02
LOCATE_S: Final = 1.0
"""Seconds to wait for the metadata of a topic before the next request for it."""
RENEW_S: Final = 5.0
"""Seconds to wait for a new producer id before the next request for one."""
_WAITING: Final = attrgetter("queue.waiting")

log = logging.getLogger(__name__)

Taken = tuple[PartitionBuffer, PendingBatch]


class _Attempt(NamedTuple):
    """A request in flight.

    until: it is given up at this time.
    number: that on its link (connection).
    """

    until: float
    link: Link
    number: int
    batches: list[Taken]


class Backlog(Protocol):
    """Records that were accepted and are in no batch yet; see `Posts`."""

    @property
    def count(self) -> int: ...
    def take_all(self) -> None: ...
    def postpone(self, seconds: float) -> None: ...
    def end(self, error: AegisError | None) -> None: ...


class Sender:
    """Sends the batches of one producer, or of one transaction. Belongs to one event loop."""

    def __init__(
        self, cluster: ClusterClient, options: ProducerOptions, txn: InTransaction | None
    ) -> None:
        self.cluster = cluster
        self.options = options
        self.loop = asyncio.get_running_loop()
        self.buffer = Buffer(self.loop, options.buffer_bytes)
        self.tasks = Tasks(self._crashed)
        self.compressor = Compressor(self.loop, self.wake)
        self.busy: dict[LogId, PartitionBuffer] = {}
        """Partitions with batches that are open, waiting or in flight. The keys are logs, because a
        topic that was deleted and created again may have old and new partitions here."""
        self.backlog: Backlog | None = None
        self.rehash: Callable[[str], None] = lambda _: None
        """Called with a topic while its leaders refuse batches because it has grown."""
        self.is_ready = False
        """Whether `start` would return at once, without an error."""
        self.is_ended = False
        """Whether new records are refused. Buffered ones are still sent, until `stop`."""
        self.stalled_s = 0.0
        """The total time by which deadlines were moved."""
        self.stored_at = -math.inf
        """When a batch was last stored."""
        self._progress: dict[str, float] = {}
        """By address, when a batch was last stored, until the waiting ones have noted it."""
        self._delayed_s = cluster.delays.total_s
        self.producer_id: int | None = None if txn is None else txn.producer_id
        self.first_epoch = 0 if txn is None else txn.epoch
        self._txn = txn
        self._taking_id = asyncio.Lock()
        self._in_flight: defaultdict[str, dict[int, _Attempt]] = defaultdict(dict)
        """The requests in flight, by address and number."""
        self._give_up_at = math.inf
        """No attempt ends before this time."""
        self._requests = 0
        """The number of requests that were sent."""
        self._is_woken = False
        """Whether `_turn` is called in the next turn of the event loop."""
        self._alarm = DeadlineTimer(self.loop, lambda _: self.wake())
        self._turned_at = self._excused_at = self.loop.time()
        """The last call of `_turn`, and the time up to which deadlines were moved."""
        self._streamed_at = -math.inf
        """The last turn that has found `STREAM_RECORDS` posted records."""
        self._is_streaming = False
        """Whether the present turn is such a one, and has closely followed another."""
        self._has_outdated = False
        self._is_stopped = False
        self._crash: BaseException | None = None

    # ---- beginning and end

    async def start(self, deadline: float) -> None:
        """Get a producer id if one is needed. Raises `Unavailable`, and `Misuse` after `stop`."""
        if self._is_stopped:
            raise self.ended()
        if self.producer_id is None and self.options.idempotent:
            await self._take_id(deadline)
        self.is_ready = not self._is_stopped

    async def _take_id(self, deadline: float) -> None:
        """Get a producer id with one request, even if many callers need it at the same time."""
        late = Unavailable("No producer id was given in time.")
        try:
            async with locked_by_deadline(self._taking_id, deadline, late):
                if self.producer_id is None:
                    self.producer_id = await self.cluster.new_producer_id(deadline)
        except Unavailable as error:
            if error is late:  # the caller that asks has a later deadline, and knows the reason
                refusal = self.cluster.refusal
                why = f" {refusal}" if refusal else self.cluster.unreachable_hint()
                raise Unavailable(f"{late}{why}") from None
            raise

    async def find_topic(self, name: Any, deadline: float) -> TopicInfo:
        """Get ready to send, and request the description of a topic. Raises `TopicNotFound`,
        `Unavailable`, and `Misuse` for a name that is no `str`, also if this module is compiled."""
        try:
            await self.start(deadline)
        except Forbidden:  # it may write no topic at all, and the advice should name this one
            permission = Permission(Operation.WRITE, Kind.TOPIC, str(name))
            await self.cluster.check_acls([permission], deadline)
            raise
        return await self.cluster.topic(name, deadline, Operation.WRITE)

    def new_queue(self) -> PartitionQueue:
        """The queue for a partition that this producer has not used yet."""
        producer_id = -1 if self.producer_id is None else self.producer_id
        return PartitionQueue(producer_id, self.first_epoch, self._txn is not None)

    def stop(self, why: AegisError | None) -> None:
        """Send no more.

        why: the error for all records without an outcome; None: one that fits each batch.
        """
        self.is_ended = self._is_stopped = True
        self.is_ready = False
        self._alarm.cancel()
        self.compressor.close()
        if self.backlog is not None:
            self.backlog.end(why)
        for target in self.busy.values():
            target.close_batch()
            target.queue.close(why)

    def _crashed(self, error: BaseException) -> None:
        """End all batches as unknown after an internal error. Otherwise their callers would wait
        for ever."""
        self._crash = error
        self.stop(OutcomeUnknown(f"The producer broke down: {error!r}."))

    def ended(self) -> Misuse:
        """The error for records that come too late."""
        if self._crash is None:
            return Misuse("This producer is closed; make another one with engine.producer().")
        error = Misuse(f"This producer has broken down: {self._crash!r}.")
        error.__cause__ = self._crash
        return error

    # ---- time

    def wake(self) -> None:
        """Call `_turn` in the next turn of the event loop, because there may be batches to send."""
        if not self._is_woken and not self._is_stopped:
            self._is_woken = True
            self.loop.call_soon(self._turn)

    def wake_later(self, pause: float) -> None:
        """Call `_turn` after `pause` seconds, or earlier. An early call costs less than moving the
        timer with every record."""
        if pause <= 0:
            self.wake()
        else:
            self._alarm.fire_by(self.loop.time() + pause)

    def allow_for_stall(self, now: float) -> None:
        """Move all deadlines by the time for which the event loop has been blocked, or a quota has
        delayed answers. Call this before a deadline is added or looked at."""
        if (delayed_s := self.cluster.delays.total_s) != self._delayed_s:
            self._postpone(delayed_s - self._delayed_s)
            self._delayed_s = delayed_s
        if now - self._turned_at <= STALL_S or now - self._excused_at <= EXPIRY_STEP_S:
            return
        seconds = now - max(self._turned_at + EXPIRY_STEP_S, self._excused_at)
        self._excused_at = now
        if not self.buffer.used:
            return
        self.stalled_s += seconds
        self._postpone(seconds)

    def _postpone(self, seconds: float) -> None:
        if self.backlog is not None:
            self.backlog.postpone(seconds)
        for target in self.busy.values():
            target.queue.postpone(seconds)
            if target.open is not None:
                target.open.deadline += seconds
        for requests in self._in_flight.values():
            for number, attempt in list(requests.items()):
                requests[number] = attempt._replace(until=attempt.until + seconds)

    # ---- sending

    def _turn(self) -> None:
        """Send all batches that are ready, and schedule the next call."""
        self._is_woken = False
        if self._is_stopped:
            return
        try:
            pause = self._pump()
        except Exception as error:  # noqa: BLE001 - the callers get it
            self._crashed(error)
            return
        if self.busy or self.backlog is not None:
            self.wake_later(pause)

    def _pump(self) -> float:
        """Send batches. Returns the seconds until the next call."""
        now = self.loop.time()
        self.allow_for_stall(now)  # before `expire` looks at deadlines
        self._turned_at = now
        self._is_streaming = False
        if self.backlog is not None:
            if self.backlog.count >= STREAM_RECORDS:
                self._is_streaming = now - self._streamed_at < self.options.linger_s
                self._streamed_at = now
            self.backlog.take_all()
        if self._is_streaming:
            self.wake()  # the next turn sends, unless more records have come
        if self._has_outdated:
            self._rehash_outdated()
        by_shard: dict[ShardAddress, list[PartitionBuffer]] = {}
        pause = EXPIRY_STEP_S
        for target in list(self.busy.values()):
            if target.open is not None and target.open.deadline <= now:
                target.close_batch()  # its deadline has passed, so `expire` ends it
            target.queue.expire(now, self.cluster.unreachable_hint)
            if target.open is None and not target.queue.waiting:
                if not target.queue.in_flight:  # those in flight may still expire
                    del self.busy[target.log_id]
            elif self.cluster.failure is not None:  # no retry can succeed
                target.close_batch()
                target.queue.end_waiting(self.cluster.failure)
            elif self.cluster.held_topics and self.cluster.is_held(target.info.name):
                pause = HELD_S
            elif not target.is_joined:
                self.tasks.once("join", self._join)
            elif target.queue.needs_producer_id:
                if target.queue.retry_at <= now:
                    self.tasks.once(target, partial(self._renew, target))
            elif (
                address := self.cluster.metadata.address_of(target.info, target.partition)
            ) is None:
                self._locate(target)
            else:
                by_shard.setdefault(address, []).append(target)
        if now >= self._give_up_at:
            self._give_up_attempts(now)
        for address, targets in by_shard.items():
            pause = min(pause, self._pump_shard(address, targets, now))
        return pause

    def _rehash_outdated(self) -> None:
        outdated = {
            target.info.name: target
            for target in self.busy.values()
            if any(batch.is_outdated for batch in target.queue.waiting)
        }
        self._has_outdated = bool(outdated)
        for topic, target in outdated.items():
            if len(target.info.partitions) <= max(b.hashed_by for b in target.queue.waiting):
                self._locate(target)
            self.rehash(topic)

    def _give_up_attempts(self, now: float) -> None:
        """Fail the requests without a reply in their time, so that other nodes are asked."""
        self._give_up_at = math.inf
        for requests in self._in_flight.values():
            for number, attempt in list(requests.items()):
                if attempt.until > now:
                    self._give_up_at = min(self._give_up_at, attempt.until)
                    continue
                del requests[number]
                attempt.link.forget(attempt.number)  # or the link would keep its batches
                late = OutcomeUnknown(f"No answer came from {attempt.link.endpoint} in time.")
                self._failed(attempt.batches, late, unanswered=True)

    def _pump_shard(
        self, address: ShardAddress, targets: list[PartitionBuffer], now: float
    ) -> float:
        """Send the ready batches of one shard. Returns the seconds until the next call."""
        link = self.cluster.link(address.endpoint)
        if not link.is_ready:
            return self._start_link(link, targets, now)
        pause = EXPIRY_STEP_S
        under_way = self._in_flight[address.endpoint]
        stored_at = self._progress.pop(address.endpoint, None)
        has_batches = False
        for target in targets:
            opened = target.open
            # If its shard has enough requests, the batch may grow until an answer comes.
            if opened is not None and len(under_way) < REQUESTS_IN_FLIGHT:
                due_in = opened.since + self.options.linger_s - now
                if not (under_way or self._is_streaming) or due_in <= 0:
                    target.close_batch()
                else:
                    pause = min(pause, due_in)
            if target.queue.waiting:
                has_batches = True
                if stored_at is not None and target.queue.problem is None:
                    for batch in target.queue.waiting:
                        batch.note_progress(stored_at)
                if target.queue.retry_at > now:
                    pause = min(pause, target.queue.retry_at - now)
        while has_batches and len(under_way) < REQUESTS_IN_FLIGHT:
            batches = self._take(targets, now)
            if not batches:
                break
            self._send(link, address, batches, now)
            has_batches = any(map(_WAITING, targets))
        return max(pause, 0.0005)

    def _take(self, targets: list[PartitionBuffer], now: float) -> list[Taken]:
        """Take batches for one request, the oldest first."""
        taken: list[Taken] = []
        size = 0
        oldest = [
            (target.queue.waiting[0].since, number)
            for number, target in enumerate(targets)
            if target.queue.waiting
        ]
        heapq.heapify(oldest)
        while oldest and size < REQUEST_BYTES and len(taken) < REQUEST_PARTS_MAX:
            _, number = heapq.heappop(oldest)
            target = targets[number]
            queue = target.queue
            if not queue.can_send(now):
                continue
            if (batch := queue.take()) is not None:
                taken.append((target, batch))
                size += len(batch.data)
            if queue.waiting:
                heapq.heappush(oldest, (queue.waiting[0].since, number))
        return taken

    def _send(self, link: Link, address: ShardAddress, batches: list[Taken], now: float) -> None:
        named = []
        parts = []
        deadline = -math.inf
        for target, batch in batches:
            named.append(Batch(target.log_id, target.info.name, target.partition, batch.hashed_by))
            parts.append(batch.data)
            deadline = max(deadline, batch.deadline)
        request = Produce(named)
        if self._txn is not None:
            request.acks = Acks.QUORUM
            request.transactional_id = self._txn.transactional_id
        elif self.options.acks is not Acks.QUORUM:
            request.acks = self.options.acks
        self._requests += 1
        answered = partial(self._answered, address.endpoint, self._requests, batches)
        try:
            number = link.send(request.api, request, parts, deadline=deadline, done=answered)
        except AegisError as error:
            self._failed(batches, error, unanswered=False)
            return
        until = self._attempt_end(batches, now)
        self._in_flight[address.endpoint][self._requests] = _Attempt(until, link, number, batches)
        self._give_up_at = min(self._give_up_at, until)
        for target, batch in batches:
            if target.asked != address.node:
                target.asked = address.node
                target.moved_at = self.loop.time()
            if batch.sent is not None:
                batch.sent()

    def _attempt_end(self, batches: list[Taken], now: float) -> float:
        """The time at which to give up a request that the shard begins to receive now."""
        deadline = -math.inf
        size = 0
        for _, batch in batches:
            deadline = max(deadline, batch.deadline)
            size += len(batch.data)
        if self.producer_id is None:  # a slow leader would store the batches twice
            return deadline
        return min(deadline, now + ATTEMPT_S + size / SLOWEST_BYTES_PER_S)

    # ---- answers

    def _answered(
        self,
        endpoint: str,
        number: int,
        batches: list[Taken],
        outcome: Reply | AegisError,
    ) -> None:
        if self._is_stopped:
            return  # its batches have their outcomes, and a retry would start a task after the end
        self._in_flight[endpoint].pop(number, None)
        try:
            if isinstance(outcome, AegisError):
                self._failed(batches, outcome, unanswered=isinstance(outcome, OutcomeUnknown))
            elif self._settle(batches, outcome):
                self._note_progress(endpoint, number)
        except Exception as error:  # noqa: BLE001 - the callers get it
            self._crashed(error)
        for target in self.busy.values():
            if target.open is not None or target.queue.waiting:
                self.wake()
                return

    def _note_progress(self, endpoint: str, number: int) -> None:
        """Give more time to what has waited behind a request whose batches were stored."""
        now = self.stored_at = self._progress[endpoint] = self.loop.time()
        requests = self._in_flight[endpoint]
        for later, attempt in list(requests.items()):
            if later > number:
                for target, batch in attempt.batches:
                    if target.queue.problem is None:
                        batch.note_progress(now)
                requests[later] = attempt._replace(until=self._attempt_end(attempt.batches, now))

    def _settle(self, batches: list[Taken], reply: Reply) -> bool:
        """Give each batch its result. Returns whether any was stored."""
        has_stored = False
        results = reply.fields[0] if reply.fields and isinstance(reply.fields[0], list) else []
        for slot, (target, batch) in enumerate(batches):
            try:
                produced = read_result(Produced, results[slot] if slot < len(results) else None)
            except PeerViolation as error:  # an invalid result counts as a missing reply
                self._failed([(target, batch)], error, unanswered=True)
            except AegisError as error:
                self._refused(target, batch, error)
            else:
                target.failures = 0
                if self.options.acks is Acks.QUORUM and produced.is_repeat is not True:
                    _check_offset(target, batch, produced.offset)
                target.queue.acknowledged(batch, (produced.offset, produced.time_ms))
                has_stored = True
        return has_stored

    def _refused(self, target: PartitionBuffer, batch: PendingBatch, error: AegisError) -> None:
        if not is_transient(error):
            target.queue.refused(batch, error)
            return
        if "partitions" in error.details:
            batch.is_outdated = self._has_outdated = True
        if isinstance(error, NotLeader):
            self.cluster.metadata.note_leader(target.log_id, error.details.get("leader"))
            why = f"{target.name} has no leader; `aegis explain partition {target.name}` says why."
            error = NotLeader(why + self.cluster.unreachable_hint(), **error.details)
        self._retry(target, batch, error, unanswered=isinstance(error, OutcomeUnknown))
        self._follow_leader(target)

    def _failed(self, batches: list[Taken], error: AegisError, *, unanswered: bool) -> None:
        """Handle the failure of a whole request: find the leaders again, and retry its batches."""
        for target, batch in batches:
            if unanswered or error.retriable:
                self.cluster.metadata.forget_leader(target.log_id)
                self._retry(target, batch, error, unanswered=unanswered)
            else:
                target.queue.refused(batch, error)

    def _retry(
        self, target: PartitionBuffer, batch: PendingBatch, error: AegisError, *, unanswered: bool
    ) -> None:
        now = self.loop.time()
        backoff = QUICK_RETRY if target.failures < QUICK_RETRIES else RETRY
        pause_s = backoff.pause_s(target.failures, error)
        target.failures += 1
        target.not_before = max(target.not_before, now + requested_delay_s(error))
        target.queue.note(error)
        target.queue.retry(batch, unanswered=unanswered, at=now + pause_s)
        self._locate(target)

    def _follow_leader(self, target: PartitionBuffer) -> None:
        """Retry at once if another node is known to lead the partition now. If nodes name each
        other, or a node that cannot be reached, only the first retry is without a pause."""
        leader = self.cluster.metadata.leaders.get(target.log_id)
        now = self.loop.time()
        is_new = leader is not None and leader != target.asked
        if is_new and now >= target.moved_at + FOLLOW_S:
            target.moved_at = now
            target.queue.retry_at = target.not_before
            self.wake()

    async def _renew(self, target: PartitionBuffer) -> None:
        """Get a new producer id for a partition that has used all epochs of the present one."""
        try:
            number = await self.cluster.new_producer_id(self.loop.time() + RENEW_S)
            target.queue.renew(number)
        except AegisError as error:
            target.queue.retry_at = self.loop.time() + RETRY.pause_s(target.failures, error)
            target.failures += 1
        self.wake()

    async def _join(self) -> None:
        """Register new partitions of the transaction with its coordinator."""
        targets = [target for target in self.busy.values() if not target.is_joined]
        stalled_s = self.stalled_s
        try:
            if self._txn is not None:
                await self._txn.join([target.name for target in targets])
            for target in targets:
                target.is_joined = True
        except AegisError as error:
            self.allow_for_stall(self.loop.time())
            is_late = isinstance(error, RequestTimeout | OutcomeUnknown | Unavailable)
            if not is_late or self.stalled_s == stalled_s:  # otherwise the next turn tries again
                for target in targets:
                    target.close_batch()
                    target.queue.fail(error)
        self.wake()

    def _start_link(self, link: Link, targets: list[PartitionBuffer], now: float) -> float:
        """Wait a short time for a connection, then try other replicas of the partitions. Returns
        the seconds until the next call."""
        for target in targets:
            if now < target.queue.retry_at:
                continue
            target.failures += 1
            target.queue.retry_at = now + link.connect_wait_s(CONNECT_S)
            if target.failures > 1:
                self.cluster.metadata.forget_leader(target.log_id)
                self._locate(target)
        self.tasks.once(link, partial(self._await_link, link, targets))
        return min(EXPIRY_STEP_S, min(target.queue.retry_at for target in targets) - now)

    async def _await_link(self, link: Link, targets: list[PartitionBuffer]) -> None:
        try:
            await link.ready(self.loop.time() + CONNECT_S)
        except AegisError as error:
            for target in targets:
                target.queue.note(error)
            return
        for target in self.busy.values():
            target.queue.retry_at = target.not_before
        self.wake()

    def _locate(self, target: PartitionBuffer) -> None:
        """Refresh the metadata of a topic, because its leaders or the topic itself may have
        changed."""
        topic = target.info.name
        has_leader = target.log_id in self.cluster.metadata.leaders
        self.tasks.once(("topic", topic), partial(self._refresh, topic, has_leader))

    async def _refresh(self, topic: str, has_leader: bool) -> None:
        with contextlib.suppress(AegisError):
            if has_leader:  # the leaders of all other partitions are not needed then
                await self.cluster.catch_up([topic], self.loop.time() + LOCATE_S)
            else:
                await self.cluster.refresh([topic], self.loop.time() + LOCATE_S)
            self._check_topic(topic)
        if self._has_outdated:  # the node that answered may not know the growth yet
            await asyncio.sleep(OUTDATED_PAUSE_S)

    def _check_topic(self, topic: str) -> None:
        """Refuse waiting batches if their topic was deleted, even if it was created again."""
        info = self.cluster.metadata.topics.get(topic)
        for target in self.busy.values():
            if target.info.name != topic:
                continue
            now_has = (
                () if info is None else info.partitions[target.partition : target.partition + 1]
            )
            if info is not None and [partition.log_id for partition in now_has] == [target.log_id]:
                target.info = info
                if target.queue.waiting:
                    self._follow_leader(target)
            else:
                target.queue.end_waiting(self.cluster.topic_gone_error(topic))
        self.wake()


def _check_offset(target: PartitionBuffer, batch: PendingBatch, offset: int) -> None:
    """Report a partition that gives out offsets which it has acknowledged before."""
    if 0 <= offset < min(batch.floor, target.queue.committed_end):
        log.error(
            "%s has gone back in time: it has stored new records at offset %s, after it had"
            " acknowledged this producer's up to %s. Those are lost, unless a node that is down has"
            " them. Its disks were restored or recovered; see `aegis cluster status`.",
            target.name,
            offset,
            batch.floor - 1,
        )
    target.queue.committed_end = offset + batch.count
