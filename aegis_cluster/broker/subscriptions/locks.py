"""The locks that consumers hold on a subscription's messages, and their deadlines."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from heapq import heapify, heappop, heappush
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from aegis_cluster.ids import LogId

DEADLINES_KEPT: Final = 10_000
"""The number of deadlines above which those of released locks are removed."""
UNKNOWN_CONSUMER: Final = ""
"""Stands for an unknown consumer, which got its messages from an earlier coordinator."""
REJOIN_MS: Final = 5_000
"""The time for running consumers to find a new coordinator. The log does not list consumers."""


@dataclass(slots=True, eq=False)
class Lock:
    """The lock of one consumer on messages.

    dead_letter: it should write dead letters for them, and not handle them.
    unseen: it has read them ahead, and its program does not have them yet.
    since_ms: when its program got them; None if that is not known to have happened.
    """

    consumer: str
    deadline_ms: int
    dead_letter: bool = False
    unseen: bool = False
    since_ms: int | None = None


class LockTable:
    """The lock of each held message, by log and offset."""

    def __init__(self) -> None:
        self.by_log: dict[LogId, dict[int, Lock]] = {}
        self.held = 0
        """The number of messages that consumers hold, as far as is known."""
        self._deadlines: list[tuple[int, int, LogId, range, Lock]] = []
        self._deadlines_max = DEADLINES_KEPT
        self._pushed = 0

    def get(self, log: LogId, offset: int) -> Lock | None:
        return self.by_log.get(log, {}).get(offset)

    def holder_of(self, log: LogId, offset: int) -> str:
        """Return the consumer that holds a message, or `UNKNOWN_CONSUMER`."""
        lock = self.by_log.get(log, {}).get(offset)
        return UNKNOWN_CONSUMER if lock is None else lock.consumer

    def held_by(self, consumer: str) -> int:
        return sum(
            lock.consumer == consumer for held in self.by_log.values() for lock in held.values()
        )

    def running(self) -> Iterator[tuple[int, LogId, int, str]]:
        """Yield the start, log, offset and consumer of each message that a program has."""
        for log, held in self.by_log.items():
            for offset, lock in held.items():
                if lock.since_ms is not None:
                    yield lock.since_ms, log, offset, lock.consumer

    def add(self, log: LogId, offsets: range, lock: Lock) -> None:
        locks = self.by_log.setdefault(log, {})
        before = len(locks)
        locks.update(dict.fromkeys(offsets, lock))
        self.held += len(locks) - before
        self._pushed += 1
        heappush(self._deadlines, (lock.deadline_ms, self._pushed, log, offsets, lock))
        if len(self._deadlines) > self._deadlines_max:
            self._forget_deadlines()

    def remove(self, log: LogId, offset: int) -> Lock:
        lock = self.by_log[log].pop(offset)
        self.held -= 1
        return lock

    @property
    def due_ms(self) -> float:
        """The earliest time at which a lock may expire."""
        return self._deadlines[0][0] if self._deadlines else math.inf

    def expired(self, now_ms: int) -> Iterator[tuple[LogId, int, Lock]]:
        """Yield each message whose lock has expired, once. The caller removes the lock."""
        while self._deadlines and self._deadlines[0][0] <= now_ms:
            _, _, log, offsets, lock = heappop(self._deadlines)
            held = self.by_log.get(log, {})
            for offset in offsets:
                if held.get(offset) is lock:  # else it was released or extended since
                    yield log, offset, lock

    def _forget_deadlines(self) -> None:
        """Remove the deadlines of released locks, which may be hours away."""
        self._deadlines = [
            (ms, number, log, offsets, lock)
            for ms, number, log, offsets, lock in self._deadlines
            if any(self.by_log[log].get(offset) is lock for offset in offsets)
        ]
        heapify(self._deadlines)
        self._deadlines_max = max(DEADLINES_KEPT, 2 * len(self._deadlines))
