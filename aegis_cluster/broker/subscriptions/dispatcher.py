"""Tracks which consumer holds which message, and until when.

This is only kept in memory, and does no I/O. It decides on the coordinator's uncommitted state of
the subscription (`state`), which the resulting commands then change. A new coordinator starts from
the stored state. A consumer may still hold any message that is open (delivered but unsettled)
there, so these stay locked for one `ack_timeout`. Acknowledgements for them are still accepted,
because the delivery count identifies each delivery.

    reported ──► ready ──► held by a consumer ──► settled
                   ▲             │ lock expired, or nack
                   └─────────────┤ tries are left
                                 └ no try left ──► parked, or to be written as a dead letter

A message that a consumer reads ahead is *unseen* until its program gets it. If the program never
does, the delivery does not count as an attempt. Nor does one whose reply was lost with its
coordinator: the consumer asks again, and gets the same delivery (`hold_again`).

A message whose last attempt ended without an answer is *suspect*: it may have killed its consumer,
or only have run beside one that did. From its third try, or on its last, workers run it alone.

In an ordered subscription of events, a parked event *stalls* its stream until it is replayed or
dismissed.

One consumer at a time writes dead letters, in a transaction. Once that is committed, the messages
are settled (`dead_letter_written`)."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from heapq import heapify, heappop, heappush
from itertools import islice
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from aegis_cluster.broker.subscriptions.commands import (
    AttemptFailure,
    DelayedRetry,
    DeliveredRange,
    OffsetRun,
    Park,
)
from aegis_cluster.broker.subscriptions.locks import UNKNOWN_CONSUMER, Lock, LockTable
from aegis_cluster.broker.subscriptions.queues import KeyQueues, ReadyQueue, queue_for
from aegis_cluster.broker.subscriptions.scan import LogScan
from aegis_cluster.limits import (
    SUBSCRIPTION_DEAD_LETTERS_MAX,
    SUBSCRIPTION_PARKED_MAX,
    SUBSCRIPTION_READY_MAX,
    SUBSCRIPTION_STALLED_MAX,
    SUBSCRIPTION_UNSETTLED_MAX,
)
from aegis_cluster.wire.messages.subscriptions import DECLINED, NO_RESULT, DeadLetter, DeliveredRun

if TYPE_CHECKING:
    from aegis_cluster.broker.subscriptions.progress import Delivery, SentRange
    from aegis_cluster.broker.subscriptions.subscription import Subscription
    from aegis_cluster.ids import LogId

NO_CAPACITY_MS: Final = 10_000
"""If too many messages are parked to add another, it is delivered again after this time."""
DEAD_LETTERS_MS: Final = 30_000
"""The time for a consumer to write dead letters, unless its `ack_timeout` is longer."""
DEAD_LETTERS_AGAIN_MS: Final = 1_000
"""The delay after a failed attempt to write dead letters."""
FAILURE_CHARS_MAX: Final = 500_000
"""The limit for the errors and tracebacks in one reply."""
SUSPECT_TRIES: Final = 3
UNANSWERED: Final = AttemptFailure(NO_RESULT)


class Dispatcher:
    """Decides which messages each consumer gets.

    now_ms: the time on the coordinator's own clock.
    log_ms: the time on the log's clock, which dates its entries.
    queue: None: the one that the rules ask for.
    has_events: returns whether the topic is an event store.
    """

    def __init__(
        self,
        state: Subscription,
        *,
        now_ms: int,
        log_ms: int,
        locked_until_ms: int,
        queue: ReadyQueue | None = None,
        has_events: Callable[[], bool] = lambda: False,
    ) -> None:
        self.state = state
        self._has_events = has_events
        self._stalling: dict[tuple[LogId, int], int] = {}
        """The parked events that stall their streams, with their keys."""
        self._ready = queue_for(state.rules) if queue is None else queue
        self.scan = LogScan(state, self._ready)
        self.locks = LockTable()
        self._delayed: list[tuple[int, LogId, int]] = []
        self._unwritten: dict[tuple[LogId, int], None] = {}
        """Messages that need a dead letter, in this order."""
        self._writing = 0
        """The number of messages whose dead letters a consumer is writing."""
        self._unanswered: set[tuple[LogId, int]] = set()
        """Messages whose last attempt has ended without an answer from their consumer."""
        self._deferred: dict[tuple[LogId, int], str] = {}
        """Messages that were postponed or declined after their last attempt, with the reasons."""
        for log, progress in sorted(state.progress.items()):
            for offset in sorted(progress.open):
                self._take_up(log, offset, now_ms, log_ms, locked_until_ms)
            for offset, parked in progress.parked.items():
                self.stall(log, offset, parked.key)

    def _take_up(self, log: LogId, offset: int, now_ms: int, log_ms: int, until_ms: int) -> None:
        """Continue with a message that an earlier coordinator has delivered."""
        delivery = self.state.of(log).open[offset]
        self._ready.hold(log, offset, delivery.key)
        # `at_ms` is the earliest time of a retry; 0 while a consumer may hold the message.
        is_used_up = bool(delivery.at_ms) and self._is_used_up(delivery)
        is_used_up |= offset in self.state.of(log).failures
        is_in_transaction = self.state.transaction_of(log, offset) is not None
        if is_in_transaction or (is_used_up and self.state.rules.dead_letter):
            self._unwritten[log, offset] = None
        elif is_used_up:
            self.locks.add(log, range(offset, offset + 1), Lock(UNKNOWN_CONSUMER, now_ms))
        elif delivery.at_ms:
            due_ms = now_ms + max(0, delivery.at_ms - log_ms)
            heappush(self._delayed, (due_ms, log, offset))
        else:
            self.locks.add(log, range(offset, offset + 1), Lock(UNKNOWN_CONSUMER, until_ms))

    # ---- ready messages

    @property
    def queue(self) -> ReadyQueue:
        return self._ready

    @property
    def ready(self) -> int:
        return len(self._ready)

    @property
    def is_full(self) -> bool:
        """Whether no more messages may be reported."""
        if self.ready < SUBSCRIPTION_READY_MAX:
            return False
        stalled = 0
        if isinstance(self._ready, KeyQueues):
            stalled = sum(map(self._ready.waiting_with, set(self._stalling.values())))
        return self.ready - min(stalled, SUBSCRIPTION_STALLED_MAX) >= SUBSCRIPTION_READY_MAX

    @property
    def keyed(self) -> bool:
        """Whether reports need the keys of messages."""
        return self.state.rules.keyed

    @property
    def held(self) -> int:
        return self.locks.held

    @property
    def delayed(self) -> int:
        return len(self._delayed)

    @property
    def dead_letters(self) -> int:
        return len(self._unwritten) + self._writing

    @property
    def capacity(self) -> int:
        """The number of further messages that may be delivered. Those that were delivered before
        and are ready again take no capacity, so that the limit never blocks them."""
        return max(0, SUBSCRIPTION_UNSETTLED_MAX - self.held - self.delayed - len(self._unwritten))

    def postponed(self) -> int:
        """Count the delayed and spilled messages that do not wait because of a failure."""
        of = self.state.of
        spilled = sum(offset in of(log).spilled for log, offset in self._deferred)
        return spilled + sum(
            (log, offset) in self._deferred or not of(log).open[offset].tries
            for _, log, offset in self._delayed
        )

    def declined(self) -> Counter[str]:
        """Count the messages that workers cannot take, by the reason."""
        return Counter(
            reason.removeprefix(DECLINED)
            for position, reason in self._deferred.items()
            if reason.startswith(DECLINED) and not self.locks.get(*position)
        )

    def _is_declined(self, log: LogId, offset: int) -> bool:
        return self._deferred.get((log, offset), "").startswith(DECLINED)

    def offer_declined(self) -> None:
        """End the delays of declined messages, because a new consumer may be able to take them."""
        if not self._deferred:
            return
        for _, log, offset in sorted(due for due in self._delayed if self._is_declined(*due[1:])):
            self._ready.again(log, offset, self.state.of(log).open[offset].key)
        self._delayed = [due for due in self._delayed if not self._is_declined(*due[1:])]
        heapify(self._delayed)

    def consumers_are(self, names: Iterable[str]) -> None:
        self._ready.consumers_are(names)

    def replayed(self, log: LogId, offset: int) -> None:
        """Make a parked message ready again, after its command was applied."""
        key = self.state.of(log).open[offset].key
        if self._stalling.pop((log, offset), None) is None:
            self._ready.hold(log, offset, key)
        self._ready.again(log, offset, key)

    def stall(self, log: LogId, offset: int, key: int | None) -> None:
        """Keep the later events of its stream behind a parked event, before that is released."""
        if key is not None and self.state.rules.ordered and self._has_events():
            self._stalling[log, offset] = key
            self._ready.hold(log, offset, key)

    def dismissed(self, log: LogId, offset: int) -> None:
        """Let the stream of a parked event go on without it."""
        if (key := self._stalling.pop((log, offset), None)) is not None:
            self._ready.free(log, offset, key)

    # ---- delivery

    def take(self, consumer: str, count: int) -> list[DeliveredRange]:
        """Take up to `count` messages for a consumer. `RecordDelivery` and `hold` must follow."""
        return self._ready.take(consumer, min(count, self.capacity))

    def is_last_try(self, log: LogId, offset: int) -> bool:
        """Whether the next delivery of an open message is its last one; see `DeliveredRun`."""
        return 1 < self.state.rules.max_deliveries <= self.state.of(log).open[offset].tries + 1

    def hold(
        self, consumer: str, runs: Iterable[DeliveredRange], asked: int, now_ms: int
    ) -> list[DeliveredRun]:
        """Lock the messages that were taken, after their delivery was counted.

        asked: how many messages the program is waiting for. It gets these at once, and the others
            are read ahead.
        """
        deadline_ms = now_ms + self.state.rules.ack_timeout_ms
        seen = Lock(consumer, deadline_ms, since_ms=now_ms)
        unseen = Lock(consumer, deadline_ms, unseen=True)
        handed: list[DeliveredRun] = []
        left = asked
        for delivery in (part for run in runs for part in self._split(run)):
            if delivery.alone:
                left = 0 if handed else min(left, 1)
            middle = min(delivery.end, delivery.first + left)
            # A declined message returns so often that it would reach every consumer that dies.
            if self._deferred and any(
                self._is_declined(delivery.log, offset) for offset in range(delivery.first, middle)
            ):
                middle = delivery.first
            left = 0 if delivery.alone else left - (middle - delivery.first)
            if middle > delivery.first:
                self.locks.add(delivery.log, range(delivery.first, middle), seen)
                handed.append(replace(delivery, end=middle, unseen=False))
            if middle < delivery.end:
                self.locks.add(delivery.log, range(middle, delivery.end), unseen)
                handed.append(replace(delivery, first=middle))
        return handed

    def hold_all(
        self, consumer: str, runs: Iterable[DeliveredRange], now_ms: int
    ) -> list[DeliveredRun]:
        """Do as `hold`, for a consumer that reads nothing ahead."""
        lock = Lock(consumer, now_ms + self.state.rules.ack_timeout_ms, since_ms=now_ms)
        handed = [replace(part, unseen=False) for run in runs for part in self._split(run)]
        for part in handed:
            self.locks.add(part.log, range(part.first, part.end), lock)
        return handed

    def hold_again(
        self, consumer: str, runs: Iterable[SentRange], now_ms: int
    ) -> list[DeliveredRun]:
        """Lock the messages of a reply that is repeated, without counting another delivery.

        None counts as read ahead: the request may be a late copy of one whose reply has arrived.
        """
        held: list[DeliveredRange] = []
        for log, first, end, count in runs:
            for offset in range(first, end):
                if not self._is_unchanged(log, offset, count):
                    continue
                if held and (held[-1].log, held[-1].end) == (log, offset):
                    held[-1] = held[-1]._replace(end=offset + 1)
                else:
                    held.append(DeliveredRange(log, offset, offset + 1))
        return self.hold_all(consumer, held, now_ms)

    def _is_unchanged(self, log: LogId, offset: int, count: int) -> bool:
        """Whether a delivery has neither failed nor lost its lock."""
        if not self.holds(log, offset, count) or self.is_dead_letter(log, offset):
            return False
        return not self.state.of(log).open[offset].at_ms

    def deliveries(self, log: LogId, offset: int) -> int:
        """Return the number of attempts at an open message, as programs see it."""
        progress = self.state.of(log)
        uncounted = self.uncounted(log, offset) if progress.is_replayed(offset) else 0
        return progress.deliveries(offset) - uncounted

    def uncounted(self, log: LogId, offset: int) -> int:
        """Return how many deliveries of a failed or replayed message are known to be no tries."""
        return 0

    def _split(self, run: DeliveredRange) -> Iterator[DeliveredRun]:
        """Split a run where the delivery counts of its messages differ."""
        log, start, end, _ = run
        progress = self.state.of(log)
        opened = progress.open
        while start < end:
            count, not_counted, _, label = opened[start]
            most = self.max_deliveries_of(opened[start])
            deliveries = self.deliveries(log, start)
            is_unanswered = (log, start) in self._unanswered
            stop = start + 1
            while stop < end:
                delivery = opened[stop]
                if count > 1 and ((log, stop) in self._unanswered) != is_unanswered:
                    break
                if delivery.count != count or delivery.not_counted != not_counted:
                    break
                if count > 1 and (delivery.key is None) != (label is None):
                    break
                if not_counted and self.deliveries(log, stop) != deliveries:
                    break
                if count > 1 and self.max_deliveries_of(delivery) != most:
                    break
                stop += 1
            alone = 1 < most == count - not_counted
            suspect = is_unanswered and (alone or count - not_counted >= SUSPECT_TRIES)
            is_replayed = progress.is_replayed(start)
            run_options = (alone or suspect, True, suspect, is_replayed)
            lacks_keys = count > 1 and label is None and self.state.rules.keyed
            tries = count - not_counted if is_replayed else 0
            yield DeliveredRun(log, start, stop, count, deliveries, *run_options, lacks_keys, tries)
            start = stop

    def take_dead_letters(self, consumer: str, now_ms: int) -> list[DeadLetter]:
        """Return the dead letters that this consumer should write. Only one consumer does so at a
        time.

        Some may be part of an earlier consumer's transaction. That one ends before this consumer's
        begins, because both use the same transactional id.
        """
        if self._writing or not self._unwritten:
            return []
        deadline_ms = now_ms + max(DEAD_LETTERS_MS, self.state.rules.ack_timeout_ms)
        lock = Lock(consumer, deadline_ms, dead_letter=True)
        chosen = []
        chars = 0
        for message in islice(self._unwritten, SUBSCRIPTION_DEAD_LETTERS_MAX):
            chars += sum(map(len, self.failure_of(*message)))
            if chars <= FAILURE_CHARS_MAX:
                chosen.append(message)
        letters = []
        for log, offset in chosen:
            counts = self.state.of(log).open[offset].count, self.deliveries(log, offset)
            letters.append(DeadLetter(log, offset, *counts, *self.failure_of(log, offset)))
            del self._unwritten[log, offset]
            self.locks.add(log, range(offset, offset + 1), lock)
        self._writing = len(chosen)
        return letters

    def failure_of(self, log: LogId, offset: int) -> AttemptFailure:
        """Return why the last attempt of a message has failed; empty if its consumer gave no
        reason."""
        progress = self.state.of(log)
        is_answered = progress.open[offset].at_ms
        return progress.failures.get(offset) or (AttemptFailure("") if is_answered else UNANSWERED)

    def dead_letter_of(self, log: LogId, offset: int, consumer: str) -> Delivery | None:
        """Return the message if this consumer should write its dead letter, or else None."""
        lock = self.locks.get(log, offset)
        if lock is None or not lock.dead_letter or lock.consumer != consumer:
            return None
        return self.state.of(log).open.get(offset)

    # ---- settling

    def holds(self, log: LogId, offset: int, count: int) -> bool:
        """Whether the delivery with this count still has a valid lock."""
        if offset not in self.locks.by_log.get(log, ()):
            return False
        return self.state.of(log).open[offset].count == count

    def is_dead_letter(self, log: LogId, offset: int) -> bool:
        """Whether the message is locked for writing its dead letter."""
        return self.locks.by_log[log][offset].dead_letter

    def dead_letter_written(self, log: LogId, offset: int) -> None:
        """Release a message whose dead letter is committed. The caller settles it."""
        key = self.state.of(log).open[offset].key
        if offset in self.locks.by_log.get(log, ()):
            self._unlock(log, offset)
        self._unwritten.pop((log, offset), None)
        self._ready.free(log, offset, key)

    def dead_letter_failed(self, log: LogId, offset: int, now_ms: int) -> None:
        """Retry later after a dead letter could not be written."""
        if self.locks.get(log, offset) is not None:
            lock = Lock(UNKNOWN_CONSUMER, now_ms + DEAD_LETTERS_AGAIN_MS, dead_letter=True)
            self.locks.add(log, range(offset, offset + 1), lock)

    def settled(self, log: LogId, offset: int) -> None:
        """Release a message that was acknowledged or parked. The command follows."""
        key = self.state.of(log).open[offset].key
        self._unlock(log, offset)
        self._ready.free(log, offset, key)
        if self._unanswered:
            self._unanswered.discard((log, offset))
        if self._deferred:
            self._deferred.pop((log, offset), None)

    def defer(self, log: LogId, offsets: Iterable[int], reason: str) -> None:
        """Note why a consumer gives these messages back without using an attempt."""
        for offset in offsets:
            if len(self._deferred) < SUBSCRIPTION_UNSETTLED_MAX or (log, offset) in self._deferred:
                self._deferred[log, offset] = reason

    def relabel(self, log: LogId, offset: int, label: int) -> None:
        """Give a key to a held message that had none. The command follows."""
        self._ready.free(log, offset, None)
        self.state.of(log).relabel(offset, label)
        self._ready.hold(log, offset, label)

    def never_started(self, log: LogId, offsets: Iterable[int]) -> None:
        """Note that no program has got these held messages. Only a rate limit cares."""

    def has_heard(self, log: LogId, offsets: Iterable[int]) -> None:
        """Note that the consumer of these tasks knows that they are cancelled."""

    def failed(
        self,
        log: LogId,
        offset: int,
        *,
        counted: bool,
        delay_ms: int,
        now_ms: int,
        log_ms: int,
        error: str = "",
        is_final: bool = False,
    ) -> DelayedRetry | Park | OffsetRun:
        """Release a message that was not handled, and return what has to be recorded: an
        `OffsetRun` if it is settled.

        counted: the delivery counts as an attempt.
        error: the reason, in case it is parked.
        is_final: it gets no further try.
        """
        delivery = self.state.of(log).open[offset]
        self._unlock(log, offset)
        if counted:
            self._unanswered.discard((log, offset))
            self._deferred.pop((log, offset), None)
        if counted and (is_final or self._is_used_up(delivery)):
            parked = self._give_up(log, offset, delivery, now_ms, error)
            return parked or DelayedRetry(log, offset, log_ms, 0)
        if delay_ms:
            heappush(self._delayed, (now_ms + delay_ms, log, offset))
        else:
            self._ready.again(log, offset, delivery.key)
        return DelayedRetry(log, offset, log_ms + delay_ms, int(not counted))

    def unwritten(self) -> Iterable[tuple[LogId, int]]:
        """Return the messages for which `needs_dead_letter` is true."""
        return self._unwritten.keys()

    def needs_dead_letter(self, log: LogId, offset: int) -> bool:
        """Whether a message waits for a consumer to write its dead letter."""
        return (log, offset) in self._unwritten

    def extend(self, consumer: str, log: LogId, offsets: Iterable[int], now_ms: int) -> None:
        """Extend the locks of messages that the consumer's program has.

        This also shows a new coordinator which consumer holds them.
        """
        deadline_ms = now_ms + self.state.rules.ack_timeout_ms
        begun = Lock(consumer, deadline_ms, since_ms=now_ms)
        for offset in offsets:
            since_ms = self.locks.by_log[log][offset].since_ms
            lock = begun if since_ms is None else Lock(consumer, deadline_ms, since_ms=since_ms)
            self.locks.add(log, range(offset, offset + 1), lock)

    # ---- timeouts

    def delays(self, now_ms: int, log_ms: int) -> list[DelayedRetry]:
        """Return all delays, converted to the current time of the log's clock."""
        return [
            DelayedRetry(log, offset, log_ms + max(0, due_ms - now_ms), 0)
            for due_ms, log, offset in sorted(self._delayed)
            if self.state.of(log).open[offset].at_ms
        ]

    def give_up_delayed(self, log: LogId, below: int) -> list[int]:
        """Release the delayed messages below an offset, and return their offsets in order. The
        command that settles them follows."""
        gone = sorted(offset for _, of, offset in self._delayed if of == log and offset < below)
        if gone:
            self._delayed = [due for due in self._delayed if due[1] != log or due[2] >= below]
            heapify(self._delayed)
        for offset in gone:
            self._deferred.pop((log, offset), None)
            self._unanswered.discard((log, offset))
            self._ready.free(log, offset, self.state.of(log).open[offset].key)
        return gone

    @property
    def has_many_delayed(self) -> bool:
        """Whether those with long delays should be spilled to disk. In an ordered subscription they
        have to stay, because they hold back their keys."""
        return self.delayed > SUBSCRIPTION_UNSETTLED_MAX // 100 and not self.state.rules.ordered

    @property
    def takes_returns(self) -> bool:
        """Whether there is capacity for spilled messages that are due."""
        return self.state.unsettled <= SUBSCRIPTION_UNSETTLED_MAX // 2

    def has_delay_over(self, delay_ms: int, now_ms: int) -> bool:
        return max(self._delayed)[0] - now_ms > delay_ms

    def take_delayed(self, delay_ms: int, count: int, now_ms: int) -> list[tuple[int, LogId, int]]:
        """Release messages that wait for longer than this, and return the rest of their delays,
        their logs and offsets. The commands that spill them follow."""
        taken: list[tuple[int, LogId, int]] = []
        kept = []
        for due in self._delayed:
            due_ms, log, offset = due
            if due_ms - now_ms <= delay_ms or len(taken) == count:
                kept.append(due)
                continue
            taken.append((due_ms - now_ms, log, offset))
            self._unanswered.discard((log, offset))
            self._ready.free(log, offset, self.state.of(log).open[offset].key)
        heapify(kept)
        self._delayed = kept
        return taken

    def idle_in_ms(self, now_ms: int) -> float:
        """Return the time until the next delay ends, except those of declined messages."""
        ends = (due[0] for due in self._delayed if not self._is_declined(*due[1:]))
        return min(ends, default=math.inf) - now_ms

    @property
    def due_ms(self) -> float:
        """The time at which `expire` has something to do next."""
        return min(self._delayed[0][0] if self._delayed else math.inf, self.locks.due_ms)

    def shorten_delays(self, ms: int) -> None:
        """Count time that has passed while the coordinator's own clock stood still."""
        self._delayed = [(due_ms - ms, log, offset) for due_ms, log, offset in self._delayed]

    def expire(self, now_ms: int, log_ms: int) -> list[DelayedRetry | Park | OffsetRun]:
        """Handle expired locks and delays, and return what has to be recorded."""
        while self._delayed and self._delayed[0][0] <= now_ms:
            _, log, offset = heappop(self._delayed)
            self._ready.again(log, offset, self.state.of(log).open[offset].key)
        changes: list[DelayedRetry | Park | OffsetRun] = []
        for log, offset, lock in self.locks.expired(now_ms):
            changes += self._lost(log, offset, lock, now_ms, log_ms)
        return changes

    def gone(
        self, consumer: str, now_ms: int, log_ms: int, *, may_live: bool
    ) -> list[DelayedRetry | Park | OffsetRun]:
        """Release the messages of a consumer that has ended or can't be reached.

        Messages that its program has received stay locked if the subscription is ordered or the
        consumer may be alive, because the program may still be handling them.
        """
        changes: list[DelayedRetry | Park | OffsetRun] = []
        keeps = may_live or self.state.rules.ordered
        for log, held in self.locks.by_log.items():
            for offset, lock in [entry for entry in held.items() if entry[1].consumer == consumer]:
                if lock.dead_letter or lock.unseen or not keeps:
                    changes += self._lost(log, offset, lock, now_ms, log_ms)
        return changes

    def _lost(
        self, log: LogId, offset: int, lock: Lock, now_ms: int, log_ms: int
    ) -> Iterable[DelayedRetry | Park | OffsetRun]:
        """Release a message whose lock was lost, and return what has to be recorded."""
        delivery = self.state.of(log).open[offset]
        if lock.unseen:
            yield self.failed(log, offset, counted=False, delay_ms=0, now_ms=now_ms, log_ms=log_ms)
            return
        self._unlock(log, offset)
        self._deferred.pop((log, offset), None)
        if lock.dead_letter:
            self._unwritten[log, offset] = None
        elif self._is_used_up(delivery):
            self._unanswered.discard((log, offset))
            parked = self._give_up(log, offset, delivery, now_ms)
            if parked is not None:
                yield parked
        else:
            self._unanswered.add((log, offset))
            self._ready.again(log, offset, delivery.key)

    # ---- internals

    def max_deliveries_of(self, delivery: Delivery) -> int:
        return self.state.rules.max_deliveries

    def _is_used_up(self, delivery: Delivery) -> bool:
        limit = self.max_deliveries_of(delivery)
        return bool(limit) and delivery.tries >= limit

    def _give_up(
        self, log: LogId, offset: int, delivery: Delivery, now_ms: int, error: str = ""
    ) -> Park | None:
        """Return the message to park, or None if it needs a dead letter or too many are parked."""
        if self.state.rules.dead_letter:
            self._unwritten[log, offset] = None
            return None
        if self.state.parked >= SUBSCRIPTION_PARKED_MAX:
            heappush(self._delayed, (now_ms + NO_CAPACITY_MS, log, offset))
            return None
        self.stall(log, offset, delivery.key)
        self._ready.free(log, offset, delivery.key)
        reason = error or f"it was delivered {delivery.tries} times and never acknowledged"
        return Park(log, offset, reason)

    def _unlock(self, log: LogId, offset: int) -> None:
        lock = self.locks.remove(log, offset)
        if lock.dead_letter and self._writing:
            self._writing -= 1
