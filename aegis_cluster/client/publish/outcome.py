"""The outcome of a batch, for which several callers may wait.

Each caller has its own future, so that cancelling one does not cancel the others. All futures are
resolved together. `asyncio.shield` would also work, but needs another turn of the event loop, which
delays a single message noticeably.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.client.message import Receipt, from_ms

if TYPE_CHECKING:
    from collections.abc import Generator

NO_OFFSET: Final = -1
"""The offset of messages sent with `acks="none"`, which does not wait for it."""


class Stored(NamedTuple):
    """The place of a stored batch. time_ms: the time at which the leader stored it, since 1970."""

    partition: int
    base_offset: int
    count: int  # type: ignore[assignment]  # hides tuple.count
    time_ms: int

    def offset_at(self, place: int) -> int:
        """The offset of the record at this index of the batch."""
        return NO_OFFSET if self.base_offset == NO_OFFSET else self.base_offset + place


@dataclass(slots=True)
class Lost:
    """Counts messages of one producer that may not be stored, and whose sender has got no error.

    first: the error of the first of these messages.
    """

    count: int = 0
    first: BaseException | None = None

    def add(self, count: int, why: BaseException) -> None:
        """Add messages. A negative count removes messages whose sender has now got the error."""
        self.first = self.first if self.count else why
        self.count = max(0, self.count + count)


class StoredFuture(asyncio.Future[Stored]):
    """The outcome of one batch. Callers that may be cancelled await a `waiter`."""

    def __init__(self, loop: asyncio.AbstractEventLoop, lost: Lost | None = None) -> None:
        """lost: counts the messages that are not stored and that no caller waits for."""
        super().__init__(loop=loop)
        self._waiters: list[tuple[asyncio.Future[Stored], int]] = []
        self._lost = Lost() if lost is None else lost

    def waiter(self, count: int = 1) -> asyncio.Future[Stored]:
        """A future for one caller, which has to await it at once. count: the number of messages
        that the caller waits for."""
        if self.done():
            error = self.exception()
            if error is not None:
                self._lost.add(-count, error)
            return self
        waiter: asyncio.Future[Stored] = self.get_loop().create_future()
        self._waiters.append((waiter, count))
        return waiter

    def set_result(self, result: Stored, /) -> None:
        super().set_result(result)
        for waiter, _ in self._waiters:
            if not waiter.done():
                waiter.set_result(result)

    def set_exception(self, exception: type[BaseException] | BaseException, /) -> None:
        super().set_exception(exception)
        self.exception()  # so that asyncio does not log it if nobody awaits this
        for waiter, _ in self._waiters:
            if not waiter.done():
                waiter.set_exception(exception)
                waiter.exception()

    def fail(self, error: BaseException, count: int) -> None:
        """End with an error: the messages may not be stored. count: the number of messages."""
        asked = sum(mine for waiter, mine in self._waiters if not waiter.done())
        self._lost.add(count - asked, error)
        self.set_exception(error)


class Pending:
    """A message that is being sent; `await` it to get its receipt, or its error.

    Awaiting is optional: the message is sent in any case, and `flush` raises its error.
    """

    __slots__ = ("_batch", "_place", "_topic")

    def __init__(self, topic: str, batch: StoredFuture, place: int) -> None:
        self._topic = topic
        self._batch = batch
        self._place = place

    @property
    def done(self) -> bool:
        """Whether the outcome is known, so that awaiting returns at once."""
        return self._batch.done()

    def __await__(self) -> Generator[Any, None, Receipt]:
        return self.receipt().__await__()

    async def receipt(self) -> Receipt:
        """The place of the stored message. Raises `Refused` or `OutcomeUnknown`, by its
        deadline."""
        stored = await self._batch.waiter()
        offset = stored.offset_at(self._place)
        return Receipt(self._topic, stored.partition, offset, from_ms(stored.time_ms))
