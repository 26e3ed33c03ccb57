"""The callbacks that wait at a leader: for a commit, for its own disk, or for a confirmed read.

The rule it protects: each waiter is called exactly once, with its result or with an error.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING

from aegis_cluster.basics.values import Value

if TYPE_CHECKING:
    from aegis_cluster.errors import AegisError
    from aegis_cluster.ids import LogIndex


class Waiter(Value):
    """A waiting callback.

    is_proposer: it has appended the entry, whose outcome is unknown if leadership is lost.
    """

    then: Callable[[], None]
    otherwise: Callable[[AegisError], None]
    is_proposer: bool


class Waiters:
    """The waiters of one replica."""

    def __init__(self) -> None:
        self._commits: dict[LogIndex, list[Waiter]] = {}
        self.syncs: deque[tuple[LogIndex, Waiter]] = deque()
        self._reads: dict[int, Waiter] = {}
        self._last_read = 0

    def for_commit(self, index: LogIndex, waiter: Waiter) -> None:
        self._commits.setdefault(index, []).append(waiter)

    def applied(self, index: LogIndex) -> None:
        if index in self._commits:
            for waiter in self._commits.pop(index):
                waiter.then()

    def for_sync(self, index: LogIndex, waiter: Waiter) -> None:
        """The indexes must rise from call to call."""
        self.syncs.append((index, waiter))

    def synced(self, durable_index: LogIndex) -> None:
        while self.syncs and self.syncs[0][0] <= durable_index:
            self.syncs.popleft()[1].then()

    def for_read(self, waiter: Waiter) -> int:
        """Return the number by which Raft will report the read."""
        self._last_read += 1
        self._reads[self._last_read] = waiter
        return self._last_read

    def take_read(self, number: int) -> Waiter | None:
        """Return the waiter of a read, unless it has failed already."""
        return self._reads.pop(number, None)

    def take_all(self) -> list[Waiter]:
        """Return all waiters, in the order in which they would have been called."""
        waiters = [waiter for _, waiter in self.syncs]
        for index in sorted(self._commits):
            waiters += self._commits[index]
        waiters += self._reads.values()
        self._commits = {}
        self.syncs = deque()
        self._reads = {}
        return waiters
