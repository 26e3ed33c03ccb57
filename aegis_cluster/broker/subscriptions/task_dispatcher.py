"""The dispatcher of a queue that has tasks or limits. Other queues pay nothing for either.

A message's label packs its key's hash and its task options into one integer. The task table has
cancellations, and the claims that let only one task with a unique name run at a time. A
`KeyLimitUsage` ("allowance") counts held messages against a concurrency limit, and the starts of
their handlers against a rate limit.

The rules it protects: a message that waits for a limit stays here, so it uses neither an attempt
nor a worker. A cancelled task is never delivered, and uses no limit.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from heapq import heapify
from itertools import islice, takewhile
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from aegis_cluster.broker.subscriptions.allowance import KeyLimitUsage
from aegis_cluster.broker.subscriptions.commands import (
    DelayedRetry,
    DeliveredRange,
    OffsetRun,
    Park,
    StartCount,
)
from aegis_cluster.broker.subscriptions.dispatcher import Dispatcher
from aegis_cluster.broker.subscriptions.locks import UNKNOWN_CONSUMER, Lock
from aegis_cluster.broker.subscriptions.turns import RoundRobinQueue
from aegis_cluster.broker.subscriptions.workflows.dispatching import DispatchedWorkflows
from aegis_cluster.limits import (
    SUBSCRIPTION_STARTS_MAX,
    TASK_UNFLUSHED_BYTES_MAX,
)
from aegis_cluster.wire.task_header import HIGH, LOW, key_in, max_deliveries_in

if TYPE_CHECKING:
    from aegis_cluster.broker.subscriptions.packed_queue import Waiting
    from aegis_cluster.broker.subscriptions.progress import Delivery
    from aegis_cluster.broker.subscriptions.subscription import Subscription
    from aegis_cluster.broker.subscriptions.tasks.table import TaskTable
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.messages.subscriptions import DeliveredRun
    from aegis_cluster.wire.messages.tasks import Position

CATCH_UP_MS: Final = 5_000
"""The longest time for which lower priorities wait until the backlog has been read."""
DOUBT_MS: Final = 6_000
"""A worker begins no message so long after its delivery, even if it hears nothing."""
WHOLE_QUEUE_KEY: Final = 0
"""The key under which the limits of the whole queue are counted."""


class EndedDelivery(NamedTuple):
    """A delivery that has ended.

    lock: None if an earlier coordinator has seen that.
    """

    log: LogId
    offset: int
    lock: Lock | None


class TaskDispatcher(Dispatcher):
    """Delivers by priority and round-robin over keys, within the limits.

    task_table: None if the queue only has limits.
    clock: returns the coordinator's time.
    age_of: returns the age of a time on the log's clock.
    """

    def __init__(
        self,
        state: Subscription,
        task_table: TaskTable | None,
        *,
        clock: Callable[[], int],
        age_of: Callable[[int], int],
        log_ms: int,
        locked_until_ms: int,
        has_events: Callable[[], bool] = lambda: False,
    ) -> None:
        rules = state.rules
        now_ms = clock()
        self.task_table = task_table
        self._clock = clock
        self.whole = KeyLimitUsage(rules.limit, rules.rate_limit)
        self.by_key = KeyLimitUsage(rules.limit_per_key, rules.rate_limit_per_key)
        for allowance, earlier in zip((self.whole, self.by_key), state.starts, strict=True):
            allowance.load(StartCount(now_ms - age_of(at_ms), *rest) for at_ms, *rest in earlier)
        self._is_limited = rules.is_limited
        self._counted: dict[Position, int | None] = {}
        """The held messages with their keys, if there are limits."""
        self._unstarted: set[Position] = set()
        """The held messages whose start was not announced yet."""
        self._behind: dict[Position, int | None] = {}
        """The tasks that wait for the one before them with their unique name, with their labels."""
        self._dropped: list[OffsetRun] = []
        self.released: list[EndedDelivery] = []
        """For `tasks.deliveries`, which empties it."""
        self.stopping: dict[Position, None] = {}
        """The cancelled tasks whose consumers do not know that yet."""
        self.stops = 0
        """Rises with each of them."""
        self._may_start_until: dict[Position, int] = {}
        """The tasks whose locks were lost, with the time until which they may still begin."""
        self._ends: dict[LogId, int] = {}
        self._catch_up_ms = 0 if task_table is None else now_ms + CATCH_UP_MS
        self._turns = RoundRobinQueue(rules, self._has_capacity_for, self._admits)
        self._turns.lowest = LOW if task_table is None else HIGH
        super().__init__(
            state,
            now_ms=now_ms,
            log_ms=log_ms,
            locked_until_ms=locked_until_ms,
            queue=self._turns,
            has_events=has_events,
        )
        self.workflows = DispatchedWorkflows(state, task_table, self._turns, self.scan)

    def _take_up(self, log: LogId, offset: int, now_ms: int, log_ms: int, until_ms: int) -> None:
        super()._take_up(log, offset, now_ms, log_ms, until_ms)
        progress = self.state.of(log)
        self._note_lost_lock((log, offset), now_ms)
        if self.locks.get(log, offset) is not None:
            self._count((log, offset, progress.open[offset].key))
            if self._is_cancelled(log, offset):
                self.stopping[log, offset] = None
        elif (
            self.needs_dead_letter(log, offset)
            and offset not in progress.failures
            and self.task_table
        ):
            self.released.append(EndedDelivery(log, offset, None))

    # ---- the backlog

    @property
    def keyed(self) -> bool:
        return self.task_table is not None or super().keyed

    @property
    def is_full(self) -> bool:
        """Priorities, the limits of keys and stalled streams need to know the whole backlog."""
        is_deep = self.task_table is not None or self.state.rules.has_key_limits or self._stalling
        return self._turns.is_full or (not is_deep and super().is_full)

    def ends_at(self, log: LogId, offset: int) -> None:
        """Note where a log ended when a consumer began to read it."""
        self._ends.setdefault(log, offset)

    def catch_up(self, logs: Iterable[LogId]) -> None:
        """Let all priorities be delivered once no more urgent task can hide in the backlog."""
        if self._turns.lowest != LOW and (
            self._clock() >= self._catch_up_ms
            or self.is_full
            or all(
                log in self._ends and self.scan.next_offset(log) >= self._ends[log] for log in logs
            )
        ):
            self._turns.lowest = LOW

    def problems(self, *, is_starved: bool) -> list[str]:
        """Return the limits of its memory that hold messages back."""
        if self._has_many_results:
            return ["results"]
        if is_starved and self.is_full and self.whole.capacity(WHOLE_QUEUE_KEY) > 0:
            return ["backlog" if self._turns.is_full else "look_ahead"]
        return []

    @property
    def _has_many_results(self) -> bool:
        return self.task_table is not None and self.task_table.size >= TASK_UNFLUSHED_BYTES_MAX

    @property
    def can_deliver(self) -> bool:
        """Whether a waiting consumer may get a message, now or once the backlog has been read."""
        return self._turns.has_turns and self.whole.capacity(WHOLE_QUEUE_KEY) > 0

    def idle_in_ms(self, now_ms: int) -> float:
        """Also until a rate limit allows more."""
        ends = [allowance.next_ms - now_ms for allowance in (self.whole, self.by_key) if self.ready]
        return min([super().idle_in_ms(now_ms), *ends])

    def limits(self) -> list[str]:
        """Return the names of the options that hold messages back now."""
        rules = self.state.rules
        if not self.ready or not self._is_limited:
            return []
        if self.whole.capacity(WHOLE_QUEUE_KEY) <= 0:
            return ["rate_limit" if self.whole.is_rate_used(WHOLE_QUEUE_KEY) else "limit"]
        if len(self.by_key.recent) >= SUBSCRIPTION_STARTS_MAX:
            return ["rate_limit_per_key"]
        names = () if self._turns.has_turns else ("limit_per_key", "rate_limit_per_key")
        return [name for name in names if getattr(rules, name)]

    # ---- delivery

    def take(self, consumer: str, count: int) -> list[DeliveredRange]:
        if self._has_many_results:
            return []
        starts = SUBSCRIPTION_STARTS_MAX - len(self.by_key.recent)
        return super().take(
            consumer, max(0, min(count, self.whole.capacity(WHOLE_QUEUE_KEY), starts))
        )

    def _has_capacity_for(self, key: int) -> bool:
        return self.by_key.capacity(key) > 0

    def _admits(self, message: Waiting) -> bool:
        log, offset, label = message
        task_table = self.task_table
        if task_table is not None and (task_table.cancelled or task_table.claims):
            if self.state.of(log).is_settled(offset):
                return False
            if task_table.is_cancelled(log, offset):
                self._drop(log, offset)
                return False
            if task_table.claims.is_blocked((log, offset)):
                self._behind[log, offset] = label
                return False
        self._count(message)
        return True

    def _count(self, message: Waiting) -> None:
        if self._is_limited:
            key = self._counted[message[:2]] = key_in(message[2])
            self._unstarted.add(message[:2])
            for allowance, counted_key in self._allowances(key):
                allowance.take(counted_key)

    def _allowances(self, key: int | None) -> Sequence[tuple[KeyLimitUsage, int]]:
        return [(self.whole, WHOLE_QUEUE_KEY), *([] if key is None else [(self.by_key, key)])]

    def hold(
        self, consumer: str, runs: Iterable[DeliveredRange], asked: int, now_ms: int
    ) -> list[DeliveredRun]:
        """Under a rate limit, the consumer announces each start as if it had read ahead."""
        handed = super().hold(consumer, runs, asked, now_ms)
        has_rate = self.whole.rate or self.by_key.rate
        return [replace(run, unseen=True) for run in handed] if has_rate else handed

    def _split(self, run: DeliveredRange) -> Iterator[DeliveredRun]:
        return self.workflows.without_expiry(super()._split(run))

    def uncounted(self, log: LogId, offset: int) -> int:
        return 0 if self.task_table is None else self.task_table.workflows.uncounted((log, offset))

    def max_deliveries_of(self, delivery: Delivery) -> int:
        return max_deliveries_in(delivery.key) or self.state.rules.max_deliveries

    def keys_in_use(self) -> set[int | None]:
        """Return the keys of the messages that wait, are open or parked, or count for a rate."""
        labels = list(self._behind.values())
        for progress in self.state.progress.values():
            labels += [delivery.key for delivery in progress.open.values()]
            labels += [parked.key for parked in progress.parked.values()]
        started = (starts.key for starts in self.by_key.recent)
        return {*self._turns.keys(), *map(key_in, labels), *started}

    def blocked(self, count: int) -> list[Position]:
        """Return some of the tasks that wait for another one with their unique name."""
        return list(islice(self._behind, count))

    def let_follow(self, position: Position) -> None:
        """Note that the task before this one has finished."""
        if position in self._behind:
            log, offset = position
            self._turns.add(log, offset, offset + 1, [self._behind.pop(position)])

    # ---- starts and ends

    def extend(self, consumer: str, log: LogId, offsets: Iterable[int], now_ms: int) -> None:
        offsets = list(offsets)
        super().extend(consumer, log, offsets, now_ms)
        if self._unstarted:
            for offset in offsets:
                self._note_start((log, offset), has_started=True)

    def never_started(self, log: LogId, offsets: Iterable[int]) -> None:
        if self._unstarted:
            for offset in offsets:
                self._note_start((log, offset), has_started=False)

    def _note_start(self, position: Position, *, has_started: bool) -> None:
        if position in self._unstarted:
            self._unstarted.remove(position)
            for allowance, key in self._allowances(self._counted[position]):
                if has_started:
                    allowance.started(key, self._clock())
                else:
                    allowance.never_started(key)

    def _unlock(self, log: LogId, offset: int) -> None:
        lock = self.locks.by_log[log][offset]
        super()._unlock(log, offset)
        if self.task_table is not None and not lock.dead_letter:
            self.released.append(EndedDelivery(log, offset, lock))
            self.stopping.pop((log, offset), None)
        if (log, offset) in self._counted:
            self._note_start((log, offset), has_started=True)
            key = self._counted.pop((log, offset))
            for allowance, counted_key in self._allowances(key):
                allowance.release(counted_key)
            if key is not None:
                self._turns.wake(key)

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
        if self._is_cancelled(log, offset):
            self.settled(log, offset)
            return OffsetRun(log, offset, offset + 1)
        if not counted and (log, offset) in self.workflows.to_suspend:
            self._unlock(log, offset)
            self._unanswered.discard((log, offset))
            self._deferred.pop((log, offset), None)
            self.workflows.suspend((log, offset))
            return DelayedRetry(log, offset, log_ms, 1)
        times = {"delay_ms": delay_ms, "now_ms": now_ms, "log_ms": log_ms}
        return super().failed(log, offset, counted=counted, error=error, is_final=is_final, **times)

    def _lost(
        self, log: LogId, offset: int, lock: Lock, now_ms: int, log_ms: int
    ) -> Iterable[DelayedRetry | Park | OffsetRun]:
        self._note_lost_lock((log, offset), now_ms)
        if self._is_cancelled(log, offset) and not lock.dead_letter:
            self.settled(log, offset)
            return [OffsetRun(log, offset, offset + 1)]
        return super()._lost(log, offset, lock, now_ms, log_ms)

    def expire(self, now_ms: int, log_ms: int) -> list[DelayedRetry | Park | OffsetRun]:
        self.whole.expire(now_ms)
        for position in list(
            takewhile(lambda at: self._may_start_until[at] <= now_ms, self._may_start_until)
        ):
            del self._may_start_until[position]
        for key in self.by_key.expire(now_ms):
            self._turns.wake(key)
        return super().expire(now_ms, log_ms)

    @property
    def due_ms(self) -> float:
        return min(
            super().due_ms,
            self.whole.next_ms,
            self.by_key.next_ms,
            next(iter(self._may_start_until.values()), math.inf),
            math.inf if self._turns.lowest == LOW else self._catch_up_ms,
        )

    def shorten_delays(self, ms: int) -> None:
        super().shorten_delays(ms)
        self.whole.age_by(ms)
        self.by_key.age_by(ms)

    # ---- cancelling

    def _is_cancelled(self, log: LogId, offset: int) -> bool:
        return self.task_table is not None and self.task_table.is_cancelled(log, offset)

    def cancel(self, positions: Sequence[Position]) -> None:
        """Note that the task table has cancelled these unfinished tasks."""
        delivered = set()
        for log, offset in positions:
            if self.locks.get(log, offset) is not None:
                self.stopping[log, offset] = None
                self.stops += 1
                continue
            self._behind.pop((log, offset), None)
            self.workflows.free_key((log, offset))
            self._drop(log, offset)  # the ready queue skips it
            if offset in self.state.of(log).open:
                delivered.add((log, offset))
        if delivered and (delayed := [due for due in self._delayed if due[1:] in delivered]):
            self._delayed = [due for due in self._delayed if due[1:] not in delivered]
            heapify(self._delayed)
            for _, log, offset in delayed:
                self._turns.free(log, offset, self.state.of(log).open[offset].key)

    def _drop(self, log: LogId, offset: int) -> None:
        self._unanswered.discard((log, offset))
        self._deferred.pop((log, offset), None)
        self._dropped.append(OffsetRun(log, offset, offset + 1))

    def take_dropped(self) -> list[OffsetRun]:
        """Return the cancelled tasks that no consumer holds, which have to be settled."""
        dropped = self._dropped
        self._dropped = []
        return dropped

    def _note_lost_lock(self, position: Position, now_ms: int) -> None:
        if self.task_table is not None:
            self._may_start_until.pop(position, None)
            self._may_start_until[position] = now_ms + DOUBT_MS

    def may_start_for_ms(self, position: Position, now_ms: int) -> int:
        """Return for how long a consumer that has lost a task may still begin it."""
        return max(0, self._may_start_until.get(position, 0) - now_ms)

    def stops_for(self, consumer: str) -> list[Position]:
        """Return the cancelled tasks that this consumer may have."""
        return [
            at for at in self.stopping if self.locks.holder_of(*at) in (consumer, UNKNOWN_CONSUMER)
        ]

    def has_heard(self, log: LogId, offsets: Iterable[int]) -> None:
        for offset in offsets:
            self.stopping.pop((log, offset), None)
