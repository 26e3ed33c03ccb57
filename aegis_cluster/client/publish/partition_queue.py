"""The order and retries of a producer's batches for one partition, without any I/O.

The idea (KIP-98, KIP-360): batches get consecutive sequences when they are first sent, and keep
them in every retry, so the leader can recognise a retry. When a batch fails, no new one is sent
until all others in flight have a result. Then all failed batches are sent again in order. If the
outcome of a batch stays unknown, or its sequence was used for a refused batch, the partition starts
a new epoch, so that the leader refuses late copies of older batches. Epochs are int16 on the wire.
After the last one, the queue needs a new producer id (`needs_producer_id`), which starts at epoch
0.

In a transaction, a queue has only one epoch (KIP-890). Instead of starting a new one, it fails
permanently. The transaction then has to be aborted, which also covers batches that may have been
appended.

The rule it protects: a batch gets a second sequence only if it certainly was not appended under
the first.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.client.connection.failures import more_informative
from aegis_cluster.errors import (
    AegisError,
    OutcomeUnknown,
    OutOfOrderSequence,
    RequestTimeout,
    TransactionAborted,
    UnknownProducer,
    invariant,
)
from aegis_cluster.limits import PRODUCER_EXPIRY_MS, PRODUCER_WINDOW_BATCHES
from aegis_cluster.wire.batch import with_producer
from aegis_cluster.wire.layout import TRANSACTIONAL_BIT

if TYPE_CHECKING:
    from aegis_cluster.wire.batch import BatchBuilder
    from aegis_cluster.wire.protocol import WireBuffer

SEQUENCES: Final = 2**31
EPOCH_MAX: Final = 32_766
FORGOTTEN_S: Final = 0.9 * PRODUCER_EXPIRY_MS / 1_000
"""After such a pause the leader may have forgotten the producer, and could not recognise the retry
of a later sequence. So the next batch starts a new epoch."""

Outcome = tuple[int, int]
"""The base offset and the append time in milliseconds of a stored batch."""


@dataclass(slots=True, eq=False)
class PendingBatch:
    """A closed batch without an outcome.

    done: called once, with the offset and time, or with the error.
    unanswered: whether an attempt to send it got no reply, so that it may have been appended.
    """

    builder: BatchBuilder
    deadline: float
    done: Callable[[Outcome | AegisError], None]
    count: int = 0
    since: float = 0.0
    """When it got its first record."""
    grace_s: float = 0.0
    """The time that it has left whenever earlier batches were stored; 0: its deadline is fixed."""
    data: WireBuffer = b""
    epoch: int = -1
    """The epoch of the queue when the batch got its sequence; -1: it has none yet."""
    sequence: int = -1
    floor: int = 0
    """The queue's `committed_end` when the batch got its sequence."""
    unanswered: bool = False
    sent: Callable[[], None] | None = None
    """Called when the batch was sent, with `acks="none"`."""
    hashed_by: int = 0
    """The number of partitions among which its keys chose this one; 0 if they did not."""
    is_outdated: bool = False
    """Whether the leader has refused it for good, because the topic has more partitions now."""
    is_compressing: bool = False
    """Whether a thread compresses it. It waits for that, and so do the batches after it."""
    moved: Callable[[], Callable[[Any], None]] | None = None
    """Called instead of `done` if its records go to other batches; see `OpenBatch.move`."""

    def note_progress(self, stored_at: float) -> None:
        """Move the deadline, because a batch ahead of this one was stored at this time."""
        if self.grace_s:
            self.deadline = max(self.deadline, stored_at + self.grace_s)


@dataclass(slots=True)
class PartitionQueue:
    """The batches of one partition: those that wait and those in flight, each in order."""

    producer_id: int = -1
    epoch: int = 0
    """The epoch of this queue. It continues to count after a change of the producer id, so that it
    never repeats."""
    transactional: bool = False
    """Whether all batches belong to one transaction, which has only one epoch."""
    failure: AegisError | None = None
    """The error that prevents further batches in this transaction."""
    next_sequence: int = 0
    committed_end: int = 0
    """The offset after the last batch that a majority has acknowledged."""
    waiting: deque[PendingBatch] = field(default_factory=deque)
    in_flight: list[PendingBatch] = field(default_factory=list)
    retry_at: float = 0.0
    problem: AegisError | None = None
    """The failure since the last success that explains most, for batches whose deadline passes."""
    _holding: bool = False
    _id_since: int = 0
    """The epoch in which the present producer id began."""
    _added_at: float = 0.0

    # ---- the producer id

    @property
    def needs_producer_id(self) -> bool:
        """Whether the producer id has no epoch left. No batch is sent until `renew` (KIP-360)."""
        return self.producer_id >= 0 and self._producer_epoch > EPOCH_MAX

    @property
    def _producer_epoch(self) -> int:
        """The epoch that leaders see."""
        return self.epoch - self._id_since

    def renew(self, producer_id: int) -> None:
        """Continue with a new producer id. As after every new epoch, batches that were sent without
        a reply end as unknown, so no batch can be stored under both ids."""
        invariant(producer_id != self.producer_id, "an id is used up once", id=producer_id)
        self.producer_id = producer_id
        self._id_since = self.epoch

    @property
    def unfinished(self) -> int:
        """The number of records that wait or are in flight."""
        return sum(batch.count for batch in (*self.waiting, *self.in_flight))

    # ---- sending

    def add(self, batch: PendingBatch) -> None:
        if self.failure is not None:
            batch.done(self.failure)
            return
        if batch.since - self._added_at >= FORGOTTEN_S and self._is_between_batches:
            self._new_epoch()
        self._added_at = batch.since
        self.waiting.append(batch)

    @property
    def _is_between_batches(self) -> bool:
        return self.next_sequence > 0 and not (self.transactional or self.waiting or self.in_flight)

    def fail(self, failure: AegisError) -> None:
        """End all waiting batches, and all later ones, with this error."""
        self.failure = self.failure or failure
        waiting = list(self.waiting)
        self.waiting = deque()
        for batch in waiting:
            batch.done(self.failure)

    def end_waiting(self, gone: AegisError) -> None:
        """End the waiting batches, because their topic or their embedded node is gone."""
        waiting = self.waiting
        self.waiting = deque()
        for batch in waiting:
            batch.done(_unknown(gone.message) if batch.unanswered else gone)

    def close(self, why: AegisError | None = None) -> None:
        """End all batches without an outcome, and ignore later replies.

        why: the error for all of them; None: an error that fits each batch.
        """
        sent = self.in_flight
        waiting = self.waiting
        self.in_flight = []
        self.waiting = deque()
        for batch in sent:
            batch.unanswered = True
        for batch in (*sent, *waiting):
            if why is not None:
                batch.done(why)
            elif batch.unanswered:
                batch.done(
                    _unknown(f"The producer was closed before an answer came.{self._last()}")
                )
            else:
                late = f"The producer was closed before it could be stored.{self._last()}"
                batch.done(RequestTimeout(late))

    def can_send(self, now: float) -> bool:
        """Whether a batch may be sent now."""
        if not self.waiting or now < self.retry_at or self.needs_producer_id:
            return False
        first = self.waiting[0]
        if (self._holding and self.in_flight) or first.is_outdated or first.is_compressing:
            return False
        return len(self.in_flight) < PRODUCER_WINDOW_BATCHES

    def take(self) -> PendingBatch | None:
        """The next batch to send, with its sequence. None if that batch had to be given up."""
        self._holding = False
        batch = self.waiting.popleft()
        if batch.epoch not in (-1, self.epoch) and batch.unanswered:
            batch.done(_unknown("It was sent and not answered, and its epoch has ended since."))
            return None
        try:
            self._stamp(batch)
        except AegisError as error:  # the encoded batch exceeds a limit
            batch.done(error)
            return None
        self.in_flight.append(batch)
        return batch

    def _stamp(self, batch: PendingBatch) -> None:
        if batch.epoch == self.epoch:
            return
        sequence = self.next_sequence
        if self.producer_id < 0:
            batch.data = batch.data or batch.builder.pack()
        elif not batch.data:
            batch.data = batch.builder.pack(
                self.producer_id,
                self._producer_epoch,
                sequence,
                attributes=TRANSACTIONAL_BIT if self.transactional else 0,
            )
        else:
            batch.data = with_producer(
                batch.data,
                producer_id=self.producer_id,
                producer_epoch=self._producer_epoch,
                base_sequence=sequence,
            )
        batch.epoch = self.epoch
        batch.sequence = sequence
        batch.floor = self.committed_end
        self.next_sequence = (sequence + batch.count) % SEQUENCES

    # ---- the growth of the topic

    @property
    def is_at_rest(self) -> bool:
        """Whether it is certain that none of its batches is stored, or will be without a retry.

        The batches after an outdated one lack their predecessor, so they were refused too.
        """
        if self.in_flight:
            return False
        return not self.waiting or self.waiting[0].epoch < 0 or self.waiting[0].is_outdated

    def take_hashed_by_fewer(self, count: int) -> list[PendingBatch]:
        """Remove the batches that were hashed by fewer partitions. The queue must be at rest."""
        taken = [batch for batch in self.waiting if 0 < batch.hashed_by < count]
        first_sequence = self.waiting[0].sequence if self.waiting else -1
        self.waiting = deque(batch for batch in self.waiting if not 0 < batch.hashed_by < count)
        if first_sequence >= 0:
            self._free_sequences(first_sequence)
        return taken

    def _free_sequences(self, first: int) -> None:
        if not self.transactional:
            self._new_epoch()
        elif any(batch.unanswered for batch in self.waiting):
            self.fail(_broken())  # a late copy could fit the sequences that are used again
        else:
            self.next_sequence = first
        for batch in self.waiting:
            batch.epoch = -1
            batch.unanswered = False

    # ---- answers

    def note(self, problem: AegisError) -> None:
        """Remember why an attempt has failed."""
        self.problem = more_informative(self.problem, problem)

    def acknowledged(self, batch: PendingBatch, outcome: Outcome) -> None:
        self.problem = None
        if self._returned(batch):
            batch.done(outcome)

    def refused(self, batch: PendingBatch, error: AegisError) -> None:
        """Handle a refusal that is final: the batch was not appended, and the next ones need a new
        epoch."""
        if not self._returned(batch):
            return
        if isinstance(error, OutOfOrderSequence | UnknownProducer):
            self._sequence_refused(batch, error)
            return
        self._new_epoch()
        if batch.unanswered:
            error = _unknown(f"An earlier attempt was not answered, and now: {error}")
        batch.done(error)

    def _sequence_refused(self, batch: PendingBatch, error: AegisError) -> None:
        """Handle a refused sequence. After an earlier failed batch this is expected, so send the
        batch again. Otherwise the leader has another state than this queue, so start a new
        epoch."""
        earlier = [b for b in (*self.waiting, *self.in_flight) if _precedes(b, batch)]
        if earlier or batch.epoch != self.epoch:
            self._again(batch)
        elif batch.unanswered:
            self._new_epoch()
            batch.done(_unknown(f"An earlier attempt was not answered, and now: {error}"))
        else:
            self._new_epoch()
            self._again(batch)

    def retry(self, batch: PendingBatch, *, unanswered: bool, at: float) -> None:
        """Send a batch again, at the time `at` or later.

        unanswered: whether it may have been appended.
        """
        if not self._returned(batch):
            return
        batch.unanswered |= unanswered
        self.retry_at = max(self.retry_at, at)
        self._again(batch)

    def postpone(self, seconds: float) -> None:
        """Move the deadlines of all batches."""
        for batch in self.waiting:
            batch.deadline += seconds
        for batch in self.in_flight:
            batch.deadline += seconds

    def expire(self, now: float, absent: Callable[[], str] = str) -> None:
        """End batches whose deadline has passed. Those that may have been appended end as unknown.

        absent: returns a sentence that names the unreachable nodes.
        """
        for batch in (*self.in_flight, *self.waiting):
            if batch.deadline <= now:
                self._expire(now, absent)
                return

    def _expire(self, now: float, absent: Callable[[], str]) -> None:
        for batch in [b for b in self.in_flight if b.deadline <= now]:
            self.in_flight.remove(batch)
            self._new_epoch()
            batch.done(_unanswered(self._last(absent())))
        late = [b for b in self.waiting if b.deadline <= now]
        for batch in late:
            if self.failure is not None:
                return  # in a transaction, one failure ends all batches
            self.waiting.remove(batch)
            if batch.epoch >= 0:
                self._new_epoch()
            why = self._last(absent())
            batch.done(
                _unanswered(why)
                if batch.unanswered
                else RequestTimeout(f"The deadline passed before it could be stored.{why}")
            )

    def _last(self, absent: str = "") -> str:
        """A sentence about the problem, if there is one."""
        last = "" if self.problem is None else f" An earlier attempt: {self.problem}"
        return last if absent in last else last + absent

    def _returned(self, batch: PendingBatch) -> bool:
        """Remove a batch from those in flight. Returns False if it was given up before."""
        if batch not in self.in_flight:
            return False
        self.in_flight.remove(batch)
        return True

    def _again(self, batch: PendingBatch) -> None:
        """Put a batch back to the waiting ones, in the order in which batches were first sent."""
        self._holding = True
        if self.failure is not None:
            batch.done(self.failure)
            return
        index = 0
        while index < len(self.waiting) and _precedes(self.waiting[index], batch):
            index += 1
        self.waiting.insert(index, batch)

    def _new_epoch(self) -> None:
        self._holding = True
        if self.producer_id < 0:
            return
        if self.transactional:
            self.fail(_broken())
            return
        self.epoch += 1
        self.next_sequence = 0


def _precedes(batch: PendingBatch, other: PendingBatch) -> bool:
    """Whether `batch` was first sent before `other`."""
    if batch.epoch < 0:
        return False
    if batch.epoch != other.epoch:
        return batch.epoch < other.epoch
    return (other.sequence - batch.sequence) % SEQUENCES < SEQUENCES // 2 and batch is not other


def _broken() -> TransactionAborted:
    return TransactionAborted(
        "Another message of the transaction could not be stored, so it can only be aborted."
    )


def _unanswered(why: str) -> OutcomeUnknown:
    return _unknown(f"It was sent, and no answer came by the deadline.{why}")


def _unknown(why: str) -> OutcomeUnknown:
    return OutcomeUnknown(f"It is not known whether the messages were stored. {why}")
