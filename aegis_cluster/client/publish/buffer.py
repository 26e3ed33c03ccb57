"""The memory of a producer, and the count of what becomes of its records.

The rule it protects: the records without an outcome take no more than `buffer_bytes`. Only an empty
buffer accepts a larger one, which could otherwise never be sent.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster.client.publish.outcome import BatchOutcome, UnconfirmedCounter

if TYPE_CHECKING:
    import asyncio


class Buffer:
    """The records of one producer, or of one transaction, that have no outcome yet."""

    def __init__(self, loop: asyncio.AbstractEventLoop, limit: int) -> None:
        self.loop = loop
        self.limit = limit
        self.used = 0
        """The size of the records, and of the space that is reserved for those still queued."""
        self.under_way: set[BatchOutcome] = set()
        """The batches whose outcome is not known."""
        self.failure: BaseException | None = None
        """The first error of a record since the caller has reset this."""
        self.lost: UnconfirmedCounter = UnconfirmedCounter()
        self._waiters: list[asyncio.Future[None]] = []

    def has_space(self, size: int) -> bool:
        return self.used + size <= self.limit or not self.used

    def reserve(self, least: int, most: int) -> int:
        """Reserve space. Returns the number of bytes; 0 if `least` do not fit."""
        reserved = max(least, min(most, self.limit - self.used)) if self.has_space(least) else 0
        self.used += reserved
        return reserved

    def give_back(self, size: int) -> None:
        self.used -= size
        waiters = self._waiters
        self._waiters = []
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)

    def space_freed(self) -> asyncio.Future[None]:
        """A future that ends when space is given back."""
        waiter: asyncio.Future[None] = self.loop.create_future()
        self._waiters.append(waiter)
        return waiter

    def lose(self, count: int, error: Exception) -> BatchOutcome:
        """Note that records which are in no batch are not stored, and return their outcome. `flush`
        raises the error."""
        outcome = BatchOutcome(self.loop, self.lost)
        outcome.end(error, count)
        self.failure = self.failure or error
        return outcome
