"""Queues that define the order in which messages are delivered.

`RunQueue` is for subscriptions where keys do not matter. It stores whole runs (ranges) of offsets,
each a `DeliveredRange`, so a message costs almost nothing.

`KeyQueues` is for those where keys matter. Each message belongs to a *key queue*: in ordered mode
the one of its key, otherwise its own. A queue delivers its lowest offset, and then nothing until
that is settled. So messages with the same key are never delivered at the same time or out of order.
With pinned consumers, each queue belongs to the bucket of its key, and each bucket to one consumer.
"""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from heapq import heapify, heappop, heapreplace, nsmallest
from typing import TYPE_CHECKING, Final, Protocol

from aegis_cluster.broker.subscriptions.commands import PINNED, DeliveredRange
from aegis_cluster.ids import LogId

if TYPE_CHECKING:
    from aegis_cluster.broker.subscriptions.commands import Rules

BUCKETS: Final = 256
KEYLESS_BUCKET: Final = -1
"""The bucket of messages without a key."""


class ReadyQueue(Protocol):
    """Messages that can be delivered now, or once an earlier one is settled."""

    def __len__(self) -> int:
        """Return the number of waiting messages, whether ready or blocked."""

    def add(self, log: LogId, first: int, end: int, keys: Sequence[int | None] | None) -> None:
        """Add new messages at the end of their log."""

    def hold(self, log: LogId, offset: int, key: int | None) -> None:
        """Note a message that is already delivered, or may not be delivered yet."""

    def again(self, log: LogId, offset: int, key: int | None) -> None:
        """Make a delivered or held message ready again."""

    def free(self, log: LogId, offset: int, key: int | None) -> None:
        """Remove a settled message that was delivered or held."""

    def take(self, consumer: str, count: int) -> list[DeliveredRange]:
        """Take up to `count` messages for this consumer."""

    def consumers_are(self, names: Iterable[str]) -> None:
        """Set the consumers that share the messages."""


def queue_for(rules: Rules) -> ReadyQueue:
    return KeyQueues(rules) if rules.keyed else RunQueue()


class RunQueue:
    """Delivers messages in the order of arrival. Repeated ones come first."""

    def __init__(self) -> None:
        self._again: deque[tuple[LogId, int]] = deque()
        self._runs: deque[DeliveredRange] = deque()
        self._waiting = 0

    def __len__(self) -> int:
        return self._waiting

    def add(self, log: LogId, first: int, end: int, keys: Sequence[int | None] | None) -> None:
        self._runs.append(DeliveredRange(log, first, end))
        self._waiting += end - first

    def hold(self, log: LogId, offset: int, key: int | None) -> None:
        """Does nothing: messages do not block each other."""

    def free(self, log: LogId, offset: int, key: int | None) -> None:
        """Does nothing: messages do not block each other."""

    def again(self, log: LogId, offset: int, key: int | None) -> None:
        self._again.append((log, offset))
        self._waiting += 1

    def take(self, consumer: str, count: int) -> list[DeliveredRange]:
        taken: list[DeliveredRange] = []
        left = count
        while left and self._again:
            log, offset = self._again.popleft()
            _extend(taken, log, offset)
            left -= 1
        while left and self._runs:
            run = self._runs.popleft()
            end = min(run.end, run.first + left)
            if end < run.end:
                self._runs.appendleft(DeliveredRange(run.log, end, run.end))
            taken.append(DeliveredRange(run.log, run.first, end))
            left -= end - run.first
        self._waiting -= count - left
        return taken

    def consumers_are(self, names: Iterable[str]) -> None:
        """Does nothing: every consumer can get every message."""

    # ---- for consumers that read only some logs

    def logs_with_new(self) -> set[LogId]:
        """Return the logs with messages that were never delivered."""
        return {run.log for run in self._runs}

    def again_in(self, logs: Collection[LogId], count: int) -> list[tuple[LogId, int]]:
        """Return the first messages of these logs that are ready again."""
        return nsmallest(count, (message for message in self._again if message[0] in logs))

    def take_again(self, messages: Sequence[tuple[LogId, int]]) -> list[DeliveredRange]:
        """Take messages that `again_in` has returned."""
        taken: list[DeliveredRange] = []
        for log, offset in messages:
            _extend(taken, log, offset)
        if chosen := set(messages):
            self._again = deque(message for message in self._again if message not in chosen)
            self._waiting -= len(chosen)
        return taken

    def take_new(self, logs: Collection[LogId], count: int) -> list[DeliveredRange]:
        """Take up to `count` messages of these logs that were never delivered."""
        taken: list[DeliveredRange] = []
        left: list[DeliveredRange] = []
        while count and self._runs:
            log, first, end, _ = self._runs.popleft()
            stop = min(end, first + count) if log in logs else first
            if stop > first:
                taken.append(DeliveredRange(log, first, stop))
            if stop < end:
                left.append(DeliveredRange(log, stop, end))
            count -= stop - first
            self._waiting -= stop - first
        self._runs.extendleft(reversed(left))
        return taken


_Waiting = tuple[LogId, int, int | None]
"""(log, offset, hash of the key)"""
QueueId = tuple[int, int]
"""(-1, hash of the key) in ordered mode; otherwise, or without a key, (log, offset)."""


@dataclass(slots=True)
class _KeyQueue:
    """The messages that are delivered one after the other.

    waiting: in the order of their reports, which for each log is that of the offsets.
    out: the number of messages that are delivered or held.
    queued: whether its bucket lists it as ready.
    """

    waiting: list[_Waiting] = field(default_factory=list)
    out: int = 0
    queued: bool = False


class KeyQueues:
    """Delivers the messages of each key queue one after the other."""

    def __init__(self, rules: Rules) -> None:
        self._ordered = rules.ordered
        self._pinned = rules.strategy == PINNED
        self._queues: dict[QueueId, _KeyQueue] = {}
        self._buckets: dict[int, deque[QueueId]] = {}
        """The queues that can deliver a message, by bucket. No bucket is empty."""
        self._owners = BucketOwners()
        self._waiting = 0

    def __len__(self) -> int:
        return self._waiting

    @property
    def has_ready(self) -> bool:
        """Whether a message waits that is not behind another one with its key."""
        return bool(self._buckets)

    def waiting_with(self, key: int) -> int:
        """Return the number of messages that wait behind a held one with this key."""
        return len(self._queues[-1, key].waiting)

    def add(self, log: LogId, first: int, end: int, keys: Sequence[int | None] | None) -> None:
        for index, offset in enumerate(range(first, end)):
            self._wait(log, offset, None if keys is None else keys[index], at_front=False)

    def hold(self, log: LogId, offset: int, key: int | None) -> None:
        self._queue(log, offset, key).out += 1

    def again(self, log: LogId, offset: int, key: int | None) -> None:
        self._queue(log, offset, key).out -= 1
        self._wait(log, offset, key, at_front=True)

    def free(self, log: LogId, offset: int, key: int | None) -> None:
        queue_id = self._queue_id(log, offset, key)
        queue = self._queues[queue_id]
        queue.out -= 1
        if queue.waiting:
            self._offer(queue_id, queue, at_front=True)
        elif not queue.out:
            del self._queues[queue_id]

    def take(self, consumer: str, count: int) -> list[DeliveredRange]:
        taken: list[_Waiting] = []
        heads = [self._head(b) for b in self._buckets if self._owners.is_for(b, consumer)]
        heapify(heads)
        while heads and len(taken) < count:
            bucket = heads[0][2]
            ready = self._buckets[bucket]
            queue = self._queues[ready.popleft()]
            queue.queued = False
            queue.out += 1
            taken.append(queue.waiting.pop(0))
            if ready:
                heapreplace(heads, self._head(bucket))
            else:
                heappop(heads)
                del self._buckets[bucket]
        self._waiting -= len(taken)
        return runs_of(sorted(taken))

    def consumers_are(self, names: Iterable[str]) -> None:
        self._owners.choose(names)

    # ---- internals

    def _head(self, bucket: int) -> tuple[LogId, int, int]:
        """Return the log and offset of a bucket's next message.

        The oldest message of all buckets is delivered first. So messages that are delivered
        together are close together in the log, and cheap to read.
        """
        log, offset, _ = self._queues[self._buckets[bucket][0]].waiting[0]
        return log, offset, bucket

    def _queue_id(self, log: LogId, offset: int, key: int | None) -> QueueId:
        return (-1, key) if self._ordered and key is not None else (log, offset)

    def _queue(self, log: LogId, offset: int, key: int | None) -> _KeyQueue:
        return self._queues.setdefault(self._queue_id(log, offset, key), _KeyQueue())

    def _wait(self, log: LogId, offset: int, key: int | None, *, at_front: bool) -> None:
        queue_id = self._queue_id(log, offset, key)
        queue = self._queue(log, offset, key)
        _insert(queue.waiting, (log, offset, key), at_front=at_front)
        self._waiting += 1
        self._offer(queue_id, queue, at_front=at_front)

    def _offer(self, queue_id: QueueId, queue: _KeyQueue, *, at_front: bool) -> None:
        if queue.out or queue.queued:
            return
        queue.queued = True
        key = queue.waiting[0][2]
        bucket = key % BUCKETS if self._pinned and key is not None else KEYLESS_BUCKET
        ready = self._buckets.setdefault(bucket, deque())
        if at_front:
            ready.appendleft(queue_id)
        else:
            ready.append(queue_id)


def _insert(waiting: list[_Waiting], message: _Waiting, *, at_front: bool) -> None:
    """Add a message at one end, but in the order of offsets among its neighbours of the same log.
    A key has several logs if its topic has grown."""
    log, offset, _ = message
    index = 0 if at_front else len(waiting)
    while at_front and index < len(waiting) and (log, -1) < waiting[index][:2] < (log, offset):
        index += 1
    while not at_front and index and (log, offset) < waiting[index - 1][:2] < (log + 1, 0):
        index -= 1
    waiting.insert(index, message)


class BucketOwners:
    """The consumer to which each bucket is pinned."""

    def __init__(self) -> None:
        self._consumers: tuple[str, ...] = ()
        self._owners: dict[int, str] = {}

    def choose(self, names: Iterable[str]) -> None:
        consumers = tuple(sorted(names))
        if consumers != self._consumers:
            self._consumers = consumers
            self._owners.clear()

    def is_for(self, bucket: int, consumer: str) -> bool:
        if bucket == KEYLESS_BUCKET or not self._consumers:
            return True
        owner = self._owners.get(bucket)
        if owner is None:
            # The bucket belongs to the highest hash (rendezvous hashing), so a change of one
            # consumer only moves its own share.
            owner = max(self._consumers, key=lambda name: rendezvous_score(name, bucket))
            self._owners[bucket] = owner
        return owner == consumer


def rendezvous_score(name: str, number: int) -> bytes:
    """Return the score of a name for a number, in rendezvous hashing."""
    return hashlib.blake2b(f"{number}/{name}".encode(), digest_size=8).digest()


def _extend(taken: list[DeliveredRange], log: LogId, offset: int) -> None:
    """Add one message, and extend the last run if possible."""
    last = taken[-1] if taken else None
    if last is None or last.log != log or last.end != offset:
        taken.append(DeliveredRange(log, offset, offset + 1))
    else:
        taken[-1] = DeliveredRange(log, last.first, offset + 1)


def runs_of(messages: Sequence[_Waiting]) -> list[DeliveredRange]:
    """Join neighbouring messages into runs."""
    runs: list[DeliveredRange] = []
    start = 0
    for count, (log, offset, _) in enumerate(messages, 1):
        if count == len(messages) or messages[count][:2] != (log, offset + 1):
            keys = tuple([key for _, _, key in messages[start:count]])
            runs.append(DeliveredRange(log, messages[start][1], offset + 1, keys))
            start = count
    return runs
