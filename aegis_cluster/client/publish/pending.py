"""The result of `producer.send`: a message whose receipt can be awaited."""

from __future__ import annotations

import asyncio
from collections.abc import Generator
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.client.message import Receipt, from_ms

if TYPE_CHECKING:
    from aegis_cluster.client.publish.outcome import BatchOutcome
    from aegis_cluster.client.publish.posts import Posts

_new_tuple: Final = tuple.__new__
_time_of: Final = lru_cache(maxsize=16)(from_ms)
"""The messages of a batch have the same time."""


class Pending:
    """A message that is being sent; `await` it to get its receipt, or its error.

    Awaiting is optional: the message is sent in any case, and `flush` raises its error.

    place: the index of the message in its batch.
    """

    __slots__ = ("_batch", "_index", "_topic")

    def __init__(self, topic: str, batch: BatchOutcome, place: int) -> None:
        self._topic = topic
        self._batch = batch
        self._index = place

    @property
    def done(self) -> bool:
        """Whether the outcome is known, so that awaiting returns at once."""
        return self._batch.is_known

    def __await__(self) -> Generator[Any, None, Receipt]:
        return self._receipt().__await__()

    async def receipt(self) -> Receipt:
        """The position of the stored message. Raises `Refused` or `OutcomeUnknown`, by its
        deadline."""
        return await self._receipt()

    async def _receipt(self) -> Receipt:
        """Subclasses override this one, because the blocking form calls `Pending.receipt`."""
        stored = await self._batch.waiter()
        if stored.moved:
            stored = stored.moved[self._index]
            offset = stored.base_offset
        else:
            offset = stored.offset_at(self._index)
        return _new_tuple(
            Receipt, (self._topic, stored.partition, offset, _time_of(stored.time_ms))
        )


class QueuedPending(Pending):
    """A message that waits in the producer's queues (`Posts`), until `assign` names its batch."""

    __slots__ = ("_assigned", "_posts")

    def __init__(self, topic: str, posts: Posts) -> None:
        self._topic = topic
        self._posts: Posts | None = posts
        self._assigned: asyncio.Event | None = None

    def assign(self, batch: BatchOutcome, index: int) -> None:
        self._batch = batch
        self._index = index
        self._posts = None
        if self._assigned is not None:
            self._assigned.set()

    @property
    def done(self) -> bool:
        return self._posts is None and self._batch.is_known

    async def _receipt(self) -> Receipt:
        if self._posts is not None:
            self._posts.take_all()
        if self._posts is not None:  # its topic has to be found again
            self._assigned = self._assigned or asyncio.Event()
            await self._assigned.wait()
        return await super()._receipt()
