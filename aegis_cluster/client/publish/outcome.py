"""The outcome of a batch, for which several callers may wait.

Each caller has its own future, so that cancelling one does not cancel the others. All futures are
resolved together. `asyncio.shield` would also work, but needs another turn of the event loop, which
delays a single message noticeably.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.values import Value

if TYPE_CHECKING:
    import asyncio

NO_OFFSET: Final = -1
"""The offset of messages sent with `acks="none"`, which does not wait for it."""


class BatchLocation(Value):
    """Where a batch is stored.

    time_ms: the time at which the leader stored it, since 1970.
    moved: the location of each record, if they were hashed again because the topic has grown.
    """

    partition: int
    base_offset: int
    count: int
    time_ms: int
    moved: tuple[BatchLocation, ...] = ()

    def of_record(self, index: int) -> BatchLocation:
        """The location of the record at this index of the batch."""
        if self.moved:
            return self.moved[index]
        return BatchLocation(self.partition, self.offset_at(index), 1, self.time_ms)

    def offset_at(self, index: int) -> int:
        """The offset of the record at this index of the batch."""
        return NO_OFFSET if self.base_offset == NO_OFFSET else self.base_offset + index


@dataclass(slots=True)
class UnconfirmedCounter:
    """Counts messages of one producer that may not be stored, and whose sender has got no error.

    first: the error of the first of these messages.
    on_loss: called when messages are added.
    taken: the number of calls of `take`.
    unseen: the same count for `close`, which a warning in the log does not reset.
    """

    count: int = 0
    first: BaseException | None = None
    on_loss: Callable[[], None] | None = None
    taken: int = 0
    unseen: UnconfirmedCounter | None = None

    def add(self, count: int, why: BaseException) -> None:
        """Add messages. A negative count removes messages whose sender has now got the error."""
        self.first = self.first if self.count else why
        self.count = max(0, self.count + count)
        if count > 0 and self.unseen is not None:
            self.unseen.add(count, why)
        if count > 0 and self.on_loss is not None:
            self.on_loss()

    @property
    def counters(self) -> list[UnconfirmedCounter]:
        return [self] if self.unseen is None else [self, self.unseen]

    def take(self) -> tuple[int, BaseException | None]:
        """Return the count and the first error, and begin to count again."""
        count = self.count
        self.count = 0
        self.taken += 1
        return count, self.first


class BatchOutcome:
    """The outcome of one batch. Callers await a `waiter`.

    lost: counts the messages that are not stored and that no caller waits for.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, lost: UnconfirmedCounter) -> None:
        self._loop = loop
        self._lost = lost
        self._counted_after: Sequence[int] = ()
        """The `taken` of each counter when the messages were counted as lost."""
        self._unseen = 0
        self._outcome: BatchLocation | BaseException | None = None
        self._waiters: list[tuple[asyncio.Future[BatchLocation], int]] = []

    @property
    def is_known(self) -> bool:
        return self._outcome is not None

    def waiter(self, count: int = 1) -> asyncio.Future[BatchLocation]:
        """A future for one caller, which has to await it at once.

        count: the number of messages that the caller waits for.
        """
        waiter: asyncio.Future[BatchLocation] = self._loop.create_future()
        if self._outcome is None:
            self._waiters.append((waiter, count))
        else:
            self._notify(waiter, count, self._outcome)
        return waiter

    def end(self, outcome: BatchLocation | BaseException, count: int) -> None:
        """End the batch.

        outcome: an error if the messages may not be stored.
        count: the number of messages.
        """
        self._outcome = outcome
        if isinstance(outcome, BaseException):
            self._counted_after = [counter.taken for counter in self._lost.counters]
            self._unseen = count
            self._lost.add(count, outcome)
        for waiter, its_count in self._waiters:
            if not waiter.done():
                self._notify(waiter, its_count, outcome)
        self._waiters.clear()

    def _notify(
        self,
        waiter: asyncio.Future[BatchLocation],
        count: int,
        outcome: BatchLocation | BaseException,
    ) -> None:
        if isinstance(outcome, BatchLocation):
            waiter.set_result(outcome)
        else:
            seen = min(count, self._unseen)
            self._unseen -= seen
            for counter, taken in zip(self._lost.counters, self._counted_after, strict=True):
                if counter.taken == taken:  # or its count is that of other messages
                    counter.add(-seen, outcome)
            waiter.set_exception(outcome)
            waiter.exception()  # so that asyncio does not log it if nobody awaits this
