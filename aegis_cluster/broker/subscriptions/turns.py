"""The order of delivery in a queue with tasks or limits: by priority, then key by key in turn, then
by arrival.

Each key has a *lane* for each priority. Lanes that may deliver stand in a ring. One whose key is at
a limit leaves its ring until the key is woken, so a delivery costs the same however much waits.
"""

from __future__ import annotations

from bisect import insort
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING

from aegis_cluster.broker.subscriptions.commands import PINNED
from aegis_cluster.broker.subscriptions.packed_queue import PackedQueue, Waiting
from aegis_cluster.broker.subscriptions.queues import BUCKETS, KEYLESS_BUCKET, BucketOwners, runs_of
from aegis_cluster.limits import SUBSCRIPTION_BACKLOG_BYTES_MAX, SUBSCRIPTION_LANES_MAX
from aegis_cluster.wire.task_header import (
    LOW,
    NO_KEY,
    NORMAL,
    OPTIONS_SHIFT,
    PRIORITIES,
    key_in,
    priority_in,
)

if TYPE_CHECKING:
    from aegis_cluster.broker.subscriptions.commands import DeliveredRange, Rules
    from aegis_cluster.ids import LogId


class _Lane(PackedQueue):
    """The waiting messages of one key and priority.

    again: those that were delivered before, which go first, the highest offset first.
    """

    __slots__ = ("again", "is_in_ring", "key", "priority")

    def __init__(self, message: Waiting, key: int | None, priority: int) -> None:
        super().__init__(*message)
        self.key = key
        self.priority = priority
        self.again: list[Waiting] | None = None
        self.is_in_ring = False


class RoundRobinQueue:
    """A `ReadyQueue` whose keys are labels: integers with a key's hash and a task's options.

    has_capacity: whether the limits allow another message with this key.
    admits: called for each message whose turn it is. If it returns False, the message is dropped.
    """

    def __init__(
        self, rules: Rules, has_capacity: Callable[[int], bool], admits: Callable[[Waiting], bool]
    ) -> None:
        self._is_ordered = rules.ordered
        self._is_pinned = rules.strategy == PINNED
        self._has_capacity = has_capacity
        self._admits = admits
        self._lanes: dict[int, _Lane] = {}
        self._rings: list[defaultdict[int, deque[_Lane]]] = [defaultdict(deque) for _ in PRIORITIES]
        """By priority and bucket. No ring is empty."""
        self._out: dict[int, int] = {}
        """In an ordered queue, the messages of each key that are delivered and not settled."""
        self._owners = BucketOwners()  # pins each bucket of keys to one consumer
        self._waiting = 0
        self._words = 0  # the size of all lanes, in 16-bit words
        self.lowest = LOW
        """Messages with a lower priority have to wait."""

    def __len__(self) -> int:
        return self._waiting

    @property
    def is_full(self) -> bool:
        has_all_lanes = len(self._lanes) >= SUBSCRIPTION_LANES_MAX
        return has_all_lanes or 2 * self._words >= SUBSCRIPTION_BACKLOG_BYTES_MAX

    @property
    def has_turns(self) -> bool:
        """Whether any key may be able to deliver a message."""
        return any(self._rings)

    def keys(self) -> set[int | None]:
        """Return the keys of the waiting messages."""
        return {lane.key for lane in self._lanes.values()}

    def add(self, log: LogId, first: int, end: int, keys: Sequence[int | None] | None) -> None:
        labels = [None] * (end - first) if keys is None else keys
        self._waiting += end - first
        for offset, label in enumerate(labels, first):
            lane = self._lane_of(log, offset, label)
            self._words += lane.add(log, offset, label)
            if not lane.is_in_ring:
                self._offer(lane)

    def hold(self, log: LogId, offset: int, key: int | None) -> None:
        self._count_out(key, 1)

    def again(self, log: LogId, offset: int, key: int | None) -> None:
        self._count_out(key, -1)
        lane = self._lane_of(log, offset, key)
        lane.again = lane.again or []
        insort(lane.again, (log, offset, key), key=lambda message: (-message[0], -message[1]))
        self._waiting += 1
        self._offer(lane)

    def free(self, log: LogId, offset: int, key: int | None) -> None:
        if self._is_ordered and (hashed := key_in(key)) is not None:
            self._count_out(key, -1)
            self.wake(hashed)

    def wake(self, key: int) -> None:
        """Note that a key may have capacity again."""
        for priority in range(len(PRIORITIES)):
            if (lane := self._lanes.get(priority << OPTIONS_SHIFT | key)) is not None:
                self._offer(lane)

    def take(self, consumer: str, count: int) -> list[DeliveredRange]:
        runs: list[DeliveredRange] = []
        for rings in self._rings[: self.lowest + 1]:
            if not (rings and count):
                continue
            taken: list[Waiting] = []
            buckets = deque(bucket for bucket in rings if self._owners.is_for(bucket, consumer))
            while buckets and len(taken) < count:
                bucket = buckets.popleft()
                ring = rings.pop(bucket)  # and put back as the last, so that buckets take turns
                self._take_turn(ring, taken)
                if ring:
                    rings[bucket] = ring
                    buckets.append(bucket)
            runs += runs_of(sorted(taken, key=lambda message: message[:2]))
            count -= len(taken)
        return runs

    def consumers_are(self, names: Iterable[str]) -> None:
        self._owners.choose(names)

    # ---- internals

    def _lane_of(self, log: LogId, offset: int, label: int | None) -> _Lane:
        key = key_in(label)
        # In an ordered queue, no message may pass another of its key.
        priority = NORMAL if self._is_ordered and key is not None else priority_in(label)
        number = priority << OPTIONS_SHIFT | (NO_KEY if key is None else key)
        lane = self._lanes.get(number)
        if lane is None:
            lane = self._lanes[number] = _Lane((log, offset, label), key, priority)
        return lane

    def _may_deliver(self, key: int | None) -> bool:
        return key is None or (key not in self._out and self._has_capacity(key))

    def _offer(self, lane: _Lane) -> None:
        if not lane.is_in_ring and self._may_deliver(lane.key):
            lane.is_in_ring = True
            bucket = (
                lane.key % BUCKETS if self._is_pinned and lane.key is not None else KEYLESS_BUCKET
            )
            self._rings[lane.priority][bucket].append(lane)

    def _take_turn(self, ring: deque[_Lane], taken: list[Waiting]) -> None:
        """Let the first lane of a ring deliver one message."""
        lane = ring.popleft()
        if not self._may_deliver(lane.key):
            lane.is_in_ring = False
            return
        if lane.again:
            message = lane.again.pop()
        else:
            message, words = lane.take()
            self._words -= words
        self._waiting -= 1
        if self._admits(message):
            taken.append(message)
            self._count_out(message[2], 1)
        if lane or lane.again:
            ring.append(lane)
        else:
            key = NO_KEY if lane.key is None else lane.key
            del self._lanes[lane.priority << OPTIONS_SHIFT | key]

    def _count_out(self, label: int | None, number: int) -> None:
        if self._is_ordered and (key := key_in(label)) is not None:
            self._out[key] = self._out.get(key, 0) + number
            if not self._out[key]:
                del self._out[key]
