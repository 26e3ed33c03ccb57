"""Gives the batches of topics to threads that may block, from the event loop of a client.

For a feed, they also get its catalog of table definitions, and the connector's notes on the offsets
of snapshots and transaction boundaries.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from concurrent.futures import CancelledError, Future
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar

from aegis_cluster.client.read.offsets import await_stable_offsets
from aegis_cluster.client.read.scan import scan
from aegis_cluster.client.user_functions import call, discard_result
from aegis_cluster.errors import Misuse
from aegis_cluster.ids import is_internal_topic
from aegis_cluster.limits import MIB
from aegis_cluster.query.event_reading import EventReading, event_reading
from aegis_cluster.schemas.feed_catalog import CatalogReader
from aegis_cluster.schemas.feed_notes import FeedNotes, feed_notes
from aegis_cluster.schemas.payloads import Payloads
from aegis_cluster.security.acl.model import Operation

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Timeout
    from aegis_cluster.client.read.fetched_frames import FetchedBatch
    from aegis_cluster.client.read.fetcher import Fetcher
    from aegis_cluster.client.read.scan import OnProgress, Ranges, ScanChunk
    from aegis_cluster.client.session import Session
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.schemas.catalog import Catalog
    from aegis_cluster.schemas.decoder import Decoder
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.messages.records import FoundOffsets

T = TypeVar("T")

_READ_AHEAD_BYTES: Final = 4 * MIB
"""A small buffer is used again and again; the pages of a large one have to be mapped each time."""


async def next_stored(
    fetcher: Fetcher, deadline: float
) -> tuple[TopicPartition, list[FetchedBatch]] | None:
    """How the `scan` of a table takes its batches."""
    fetcher.buffer_bytes_max = _READ_AHEAD_BYTES
    return await fetcher.next_stored(deadline)


class OfTopics(Protocol):
    """Where the records of a topic come from. Each call may block."""

    def topic(self, name: str) -> TopicInfo: ...

    def offsets(self, topic: str, time_ms: int | None = None) -> dict[int, FoundOffsets]: ...

    def catalog(self, feed: str) -> Catalog | None: ...

    def event_reading(self, info: TopicInfo) -> EventReading | None:
        """Return how the application reads an event store; None to read it as it is stored."""

    def registry(self, *, is_needed: bool = True) -> Decoder:
        """Return the schema registry's decoder.

        is_needed: a record names a schema.
        """

    def chunks(
        self, info: TopicInfo, ranges: Ranges, *, is_counted: bool = True
    ) -> Iterator[ScanChunk[FetchedBatch]]:
        """Yield the batches of these ranges.

        is_counted: it is part of the progress.
        """


class Topics(OfTopics, Protocol):
    """The source of the topics that a query reads."""

    interrupt: Callable[[], None]
    """The query sets it to a function that ends its work, from another thread."""

    def names(self) -> list[str]: ...

    def feed_notes(self, feed: str) -> FeedNotes: ...


class ClusterSource:
    """The cluster, for one query.

    timeout: the longest wait for an answer of a node.
    as_stored: events get neither their upcasters nor their keys.
    """

    def __init__(
        self,
        session: Session,
        timeout: Timeout,
        on_progress: OnProgress | None,
        *,
        as_stored: bool,
    ) -> None:
        self._session = session
        self._as_stored = as_stored
        self._cluster = session.cluster
        self._deadline = partial(session.deadline, timeout)
        self._on_progress = on_progress
        self._payloads = Payloads(session, self._deadline)
        self._has_registry = False
        self._loop = asyncio.get_running_loop()
        self._loops_thread = threading.get_ident()
        self._calls: set[asyncio.Task[Any]] = set()
        self._scans: list[AsyncGenerator[ScanChunk[FetchedBatch]]] = []
        self._is_closed = False
        self._read = self._total = 0
        self.interrupt: Callable[[], None] = lambda: None

    async def run(self, work: Callable[[], T]) -> T:
        """Do the work in a thread. A cancellation ends it, too."""
        await self._cluster.refresh([], self._deadline())
        try:
            return await asyncio.to_thread(work)
        finally:
            self._is_closed = True
            self.interrupt()
            for request in self._calls:
                request.cancel()
            await asyncio.gather(*self._calls, return_exceptions=True)
            for chunks in self._scans:
                await chunks.aclose()

    def _call(self, call: Callable[[], Awaitable[T]]) -> T:
        return self._begin(call).result()

    def _begin(self, call: Callable[[], Awaitable[T]]) -> Future[T]:
        async def unless_closed() -> T:
            task = asyncio.current_task()
            assert task is not None
            if self._is_closed:
                raise asyncio.CancelledError
            self._calls.add(task)
            try:
                return await call()
            finally:
                self._calls.remove(task)

        if self._is_closed:
            raise CancelledError
        if threading.get_ident() == self._loops_thread:
            raise Misuse("Tables and SQL need a thread, which a simulation does not have.")
        return asyncio.run_coroutine_threadsafe(unless_closed(), self._loop)

    # ---- for the thread

    def names(self) -> list[str]:
        self._call(lambda: self._cluster.refresh(None, self._deadline()))
        return [
            name for name in sorted(self._cluster.metadata.topics) if not is_internal_topic(name)
        ]

    def topic(self, name: str) -> TopicInfo:
        self._call(lambda: self._cluster.refresh_partitions(name, self._deadline()))
        return self._call(lambda: self._cluster.topic(name, self._deadline(), Operation.READ))

    def offsets(self, topic: str, time_ms: int | None = None) -> dict[int, FoundOffsets]:
        return self._call(
            lambda: await_stable_offsets(self._cluster, topic, self._deadline(), time_ms=time_ms)
        )

    def catalog(self, feed: str) -> Catalog | None:
        found = self._call(lambda: CatalogReader(self._cluster, feed).read(self._deadline()))
        return None if found is None else found.catalog

    def event_reading(self, info: TopicInfo) -> EventReading | None:
        if self._as_stored:
            return None
        return self._call(lambda: event_reading(self._session, info, self._deadline()))

    def feed_notes(self, feed: str) -> FeedNotes:
        return self._call(lambda: feed_notes(self._cluster, feed, self._deadline()))

    def registry(self, *, is_needed: bool = True) -> Payloads:
        if not is_needed:
            self._call(self._payloads.load_if_visible)
        elif not self._has_registry:
            self._call(self._payloads.load)
            self._has_registry = True
        return self._payloads

    def chunks(
        self, info: TopicInfo, ranges: Ranges, *, is_counted: bool = True
    ) -> Iterator[ScanChunk[FetchedBatch]]:
        chunks = scan(self._cluster, info, ranges, self._deadline, next_stored)
        self._scans.append(chunks)
        self._total += is_counted * sum(map(len, ranges.values()))

        async def following() -> ScanChunk[FetchedBatch] | None:
            chunk = await anext(chunks, None)
            if chunk is not None and is_counted and self._on_progress is not None:
                self._read += len(chunk.offsets)
                await call(discard_result, self._on_progress, self._read, self._total)
            return chunk

        ahead = self._begin(following)
        while (chunk := ahead.result()) is not None:
            ahead = self._begin(following)  # so the loop receives while this thread decodes
            yield chunk
