"""The messages that a consumer of a persistent subscription holds: received and not settled.

A fetched message *waits* here until the program asks for it. After that it is *in hand*.

The rules it protects:
- Few messages are fetched ahead, and for a short time: as many as the program has settled within
  the last renewal interval. So a slow program, or one that dies while it handles its first message,
  leaves the rest to other consumers. Messages that the program does not ask for are given back.
- Every message has its whole `ack_timeout`, from the time at which the program gets it. In a batch,
  the time starts again for the later messages whenever an earlier one is settled, because they wait
  for their turn. A program that settles nothing for that time loses all of them.

This module does no I/O. Each call gets the time, in seconds of any clock.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import count, repeat
from typing import TYPE_CHECKING, Any, Final, NamedTuple

if TYPE_CHECKING:
    from aegis_cluster.ids import LogId

MOMENT_S: Final = 1.0
"""As many messages are fetched ahead as the program settles in this time. Short locks reduce it."""
MOMENTS_OF_A_LOCK: Final = 8
MOMENTS_TO_WAIT: Final = 3
"""Messages that have waited for this many moments are given back."""


class MessageLock(NamedTuple):
    """A message that this consumer may handle.

    count: the number of times that the coordinator has delivered it to a consumer; it identifies
        this delivery when the message is settled.
    deliveries: the number of times that a program has got it.
    """

    log: LogId
    offset: int
    count: int  # type: ignore[assignment] # hides tuple.count
    deliveries: int


@dataclass(slots=True, eq=False)
class ReceivedBatch:
    """Messages that were received together and wait for the program.

    since: the time of their delivery.
    alone: whether this is their last delivery. The program then gets each of them alone, so that no
        other message can make it fail.
    announced: the number of messages, from the first one on, for which the coordinator knows that
        the program gets them.
    taken: the number of messages that the program has got.
    suspect: whether they may have crashed their last consumer.
    """

    since: float
    locks: Sequence[MessageLock]
    messages: Sequence[Any]
    alone: bool = False
    announced: int = 0
    taken: int = 0
    suspect: bool = False


@dataclass(slots=True, eq=False)
class _DeliveredBatch:
    """Messages that the program got together, in order.

    passed: the index after the last one that it has settled.
    ends: the time at which the locks of the others end.
    """

    locks: Sequence[MessageLock]
    ends: float
    passed: int = 0


_NOWHERE: Final = _DeliveredBatch((), 0.0), -1
"""The batch and index of a message that is not in hand."""


class LockedMessages:
    """The messages of one consumer.

    at_most: their largest number.
    lock_s: the `ack_timeout`, which may change.
    """

    def __init__(self, at_most: int, lock_s: float) -> None:
        self.lock_s = lock_s
        self.ahead_s = MOMENT_S
        """As many messages are fetched ahead as the program settles in this time, or a moment."""
        self._at_most = at_most
        self._received_batches: deque[ReceivedBatch] = deque()
        self.waiting = 0
        """The number of messages that wait for the program."""
        self._in_hand: dict[MessageLock, tuple[_DeliveredBatch, int]] = {}
        """The messages that the program has, with their batch and the index in it."""
        self._moved: dict[_DeliveredBatch, None] = {}
        """Batches that the program got or partly settled since locks were last extended."""
        self._settled: deque[tuple[float, int]] = deque()
        """The numbers of messages that were settled within the last moment, with their times."""
        self._settled_count = 0

    @property
    def renewal_interval_s(self) -> float:
        """The interval in seconds at which locks are extended."""
        return min(MOMENT_S, self.lock_s / MOMENTS_OF_A_LOCK)

    @property
    def free(self) -> int:
        """The number of further messages that the consumer may hold."""
        return self._at_most - self.waiting - len(self._in_hand)

    @property
    def is_empty(self) -> bool:
        return not (self.waiting or self._in_hand)

    def is_stuck(self, now: float) -> bool:
        """Whether the program has as many messages as it may, and has not settled any lately."""
        return len(self._in_hand) >= self._at_most and not self._ahead(now)

    def wanted(self, asked: int, now: float) -> int:
        """The number of messages to request from the coordinator.

        asked: the number that the program waits for.
        """
        ahead = int(self._ahead(now) * min(1.0, self.ahead_s / self.renewal_interval_s))
        want = max(0, min(self.free, asked + ahead - self.waiting))
        # While the program does not wait, avoid many small requests.
        return want if asked or want > ahead // 4 else 0

    def _ahead(self, now: float) -> int:
        """The number of messages to fetch ahead: those that were settled within the last moment."""
        since = now - self.renewal_interval_s
        while self._settled and self._settled[0][0] < since:
            self._settled_count -= self._settled.popleft()[1]
        return self._settled_count

    # ---- waiting messages

    def add(self, portion: ReceivedBatch) -> None:
        """Add received messages after all others."""
        if portion.locks:
            self._received_batches.append(portion)
            self.waiting += len(portion.locks)

    @property
    def is_suspect_next(self) -> bool:
        return bool(self._received_batches) and self._received_batches[0].suspect

    def waiting_locks(self) -> list[MessageLock]:
        return [
            lock for portion in self._received_batches for lock in portion.locks[portion.taken :]
        ]

    def is_stale(self, now: float) -> bool:
        """Whether messages wait for too long, because the program does not ask for them."""
        return bool(self._received_batches) and self.late_at(self._received_batches[0].since) < now

    def late_at(self, since: float) -> float:
        """The latest time at which the program should get messages that were delivered at
        `since`."""
        return since + MOMENTS_TO_WAIT * self.renewal_interval_s

    def give_up(self) -> list[MessageLock]:
        """Remove and return all waiting messages, to give them back."""
        locks = self.waiting_locks()
        self._received_batches.clear()
        self.waiting = 0
        return locks

    def take(
        self,
        at_most: int,
        now: float,
        announce: Callable[[list[MessageLock]], bool] = lambda _: True,
    ) -> list[Any]:
        """Take up to `at_most` messages for the program, in order.

        announce: informs the coordinator that the program gets these messages. If it returns False,
            the program gets none.
        """
        locks: list[MessageLock] = []
        messages: list[Any] = []
        unseen: list[MessageLock] = []
        parts: list[tuple[ReceivedBatch, int]] = []
        if not self.is_stale(now):
            for portion in self._received_batches:
                if len(messages) >= at_most or (messages and (portion.alone or parts[0][0].alone)):
                    break
                end = portion.taken + (1 if portion.alone else at_most - len(messages))
                parts.append((portion, end))
                locks += portion.locks[portion.taken : end]
                messages += portion.messages[portion.taken : end]
                unseen += portion.locks[max(portion.announced, portion.taken) : end]
        if not locks or (unseen and not announce(unseen)):
            return []
        for portion, end in parts:
            portion.taken = end
            if end >= len(portion.locks):
                self._received_batches.popleft()
        self.waiting -= len(locks)
        self._moved[self._hold(locks, now)] = None
        return messages

    def coming(self) -> list[MessageLock]:
        """The message that the program gets next, if the coordinator was not informed of that yet.
        It goes into the same request as the last acknowledgement. So a program that handles one
        message after the other needs no extra requests."""
        if not self._received_batches:
            return []
        first = self._received_batches[0]
        if first.announced > first.taken:
            return []
        first.announced = first.taken + 1
        return [first.locks[first.taken]]

    def put_back(self, messages: Iterable[tuple[MessageLock, Any]], now: float) -> None:
        """Take back messages that the program did not get, and deliver them first next time."""
        back = [pair for pair in messages if self._in_hand.pop(pair[0], None) is not None]
        if back:
            locks, given = zip(*back, strict=True)
            self._received_batches.appendleft(ReceivedBatch(now, locks, given))
            self.waiting += len(back)

    # ---- messages in hand

    @property
    def in_hand(self) -> list[MessageLock]:
        return list(self._in_hand)

    def settled(self, locks: Sequence[MessageLock], now: float) -> None:
        """Remove settled messages, whatever the result is. The program handles the next ones
        now."""
        for lock in locks:
            batch, index = self._in_hand.pop(lock, _NOWHERE)
            if index >= batch.passed:
                batch.passed = index + 1
                self._moved[batch] = None
        self._settled.append((now, len(locks)))
        self._settled_count += len(locks)

    def extended(self, lock: MessageLock, now: float) -> None:
        """Note that the program has extended a lock. The messages after it wait in line."""
        batch, index = self._in_hand.get(lock, _NOWHERE)
        if index >= batch.passed:
            batch.passed = index
            self._moved[batch] = None
        elif index >= 0:
            self._hold([lock], now)

    def extend(self, now: float) -> list[MessageLock]:
        """The messages whose locks should start again, because the program has just got them or has
        settled an earlier one of their batch."""
        moved = self._moved
        self._moved = {}
        extended: list[MessageLock] = []
        for batch in moved:
            left = [
                lock
                for lock in batch.locks[batch.passed :]
                if self._in_hand.get(lock, _NOWHERE)[0] is batch
            ]
            self._hold(left, now)
            extended += left
        return extended

    def move_all(self) -> None:
        """Have all locks extended, because a new coordinator does not know which consumer holds
        which messages."""
        self._moved.update(dict.fromkeys(batch for batch, _ in self._in_hand.values()))

    def lost(self, locks: Iterable[MessageLock]) -> None:
        """Remove messages whose locks have ended."""
        for lock in locks:
            self._in_hand.pop(lock, None)

    def forget_lost(self, now: float) -> None:
        """Remove messages that the program has not settled in time. They are delivered again."""
        for lock in [lock for lock, (batch, _) in self._in_hand.items() if batch.ends <= now]:
            del self._in_hand[lock]

    def _hold(self, locks: Sequence[MessageLock], now: float) -> _DeliveredBatch:
        """Note that the program has these messages, with new locks."""
        batch = _DeliveredBatch(locks, now + self.lock_s)
        self._in_hand.update(zip(locks, zip(repeat(batch), count()), strict=False))
        return batch
