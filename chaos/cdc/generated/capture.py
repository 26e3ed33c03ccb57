"""Runs a connector on an embedded engine, kills it, and reads its feed as any subscriber would."""

from __future__ import annotations

import asyncio
import logging
import sys
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Final
from unittest.mock import patch

from aegis_cluster import Offset, SubscribeConfig, TopicConfig
from aegis_cluster.basics.concurrency.backoff import Backoff
from aegis_cluster.cdc import CDCEngine, Insert
from aegis_cluster.cdc.envelope import change_from
from aegis_cluster.errors import TopicNotFound
from chaos.cdc.feed_tables import FeedTables
from chaos.cdc.generated.statements import MARKS

if TYPE_CHECKING:
    from collections.abc import Iterator

    from aegis_cluster import StreamingEngine
    from aegis_cluster.cdc.source import SourceBatch
    from aegis_cluster.client.read.subscriber import Subscriber
    from chaos.cdc.generated.statements import Database

FEED: Final = "feed"
_PACKAGE: Final = "aegis_cluster.cdc."
POLL_S: Final = 0.03
INTERVALS: Final = {
    "engine": {"FIRST_READ_S": 0.1},
    "pace": {"GATHER_S_MAX": 0.01},
    "source_thread": {"IDLE_S": 0.03},
    "mysql.reader": {"MARK_S": 0.2, "QUIET_S": 0.05, "WATCH_S": 0.2},
    "mysql.snapshots": {"REST_S": 0.02},
    "postgres.chunks": {"ALTER_S": 0.05},
    "postgres.reader": {"GUARD_S": 0.1},
    "postgres.table_watch": {"CATALOG_INTERVAL_S": 0.2},
    "sqlite.source": {"IDLE_S": 0.03, "QUIET_S": 0.05, "TRIM_S": 0.2},
}
"""Intervals of connectors by module, shortened so that a run takes seconds rather than minutes."""
PAUSES: Final = Backoff(0.02, 0.2)


@contextmanager
def hurried() -> Iterator[None]:
    """Shorten the intervals and the pauses between attempts of all connectors that are imported."""
    with ExitStack() as patches:
        # PyMySQL loads them for each connection, which takes longer than all else, and checks none.
        patches.enter_context(patch("ssl.SSLContext.load_default_certs"))
        for name, module in list(sys.modules.items()):
            if name.startswith(_PACKAGE):
                shorter = INTERVALS.get(name.removeprefix(_PACKAGE), {})
                for constant, value in list(vars(module).items()):
                    if constant in shorter or isinstance(value, Backoff):
                        patches.enter_context(
                            patch.object(module, constant, shorter.get(constant, PAUSES))
                        )
        yield


class Warnings(logging.Handler):
    """Collects what the product warns of."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.texts: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.texts.append(record.getMessage())


class Capture:
    """One feed, with at most one connector at a time."""

    def __init__(
        self, engine: StreamingEngine, database: Database, partitions: int, on_lost_slot: str
    ) -> None:
        self.on_lost_slot = on_lost_slot
        self.feed_tables = FeedTables(with_schemas=True)
        self.mark = 0
        """The highest mark in the feed."""
        self.news = 0
        """The number of changes in the feed that are not marks."""
        self.failure: Exception | None = None
        """What has stopped the connector."""
        self._engine, self._database, self._partitions = engine, database, partitions
        self._cdc: CDCEngine | None = None
        self._running: asyncio.Task[None] | None = None
        self._batches_left: int | None = None
        self._subscriber: Subscriber | None = None

    @property
    def is_running(self) -> bool:
        return self._running is not None and not self._running.done()

    @property
    def is_idle(self) -> bool:
        """Whether the connector says that the feed has everything."""
        state = self._cdc.state if self._cdc and self.is_running else None
        return state is not None and state.role == "running" and state.is_current

    @property
    def state(self) -> str:
        return repr(self._cdc and self._cdc.state)

    def start(self) -> None:
        """Start a connector, unless one runs or the last one has failed."""
        self._batches_left = None
        if not self.is_running and self.failure is None:
            self._running = asyncio.create_task(self._run())

    def kill_after(self, batches: int) -> None:
        """Kill the connector when it has read so many batches, while it sends the last of them."""
        self._batches_left = batches

    async def kill(self) -> None:
        """Kill the connector wherever it is."""
        if self._running is not None:
            self._running.cancel()
            await asyncio.wait([self._running])

    async def _run(self) -> None:
        source = self._database.source(self.on_lost_slot)
        read, running = source.read, asyncio.current_task()

        async def read_and_count() -> SourceBatch:
            if self._batches_left == 0 and running is not None:
                self._batches_left = None
                running.cancel()
            batch = await read()
            if self._batches_left and (batch.changes or batch.mark):
                self._batches_left -= 1
            return batch

        source.read = read_and_count  # type: ignore[method-assign]
        self._cdc = CDCEngine(self._engine, source, topic=TopicConfig(partitions=self._partitions))
        try:
            async with self._cdc:
                await self._cdc.stopped()
        except Exception as error:  # noqa: BLE001 - the trial judges it
            self.failure = error

    async def read(self) -> None:
        """Apply the changes that arrive within a moment."""
        try:
            await self._read()
        except TopicNotFound:
            if self.news or self.mark:  # a rejected first start may delete only an empty feed
                raise
            if self._subscriber is not None:
                await self._subscriber.close()
                self._subscriber = None
            await asyncio.sleep(POLL_S)

    async def _read(self) -> None:
        if self._subscriber is None:
            if self._cdc is None or self._cdc.state is None:  # the feed may not exist yet
                await asyncio.sleep(POLL_S)
                return
            reading = SubscribeConfig(start=Offset.EARLIEST)
            self._subscriber = await self._engine.subscribe(FEED, reading).__aenter__()
        while messages := await self._subscriber.poll(5_000, timeout=POLL_S):
            for change in filter(None, map(change_from, messages)):
                self.feed_tables.add(change)
                if change.source.table != MARKS:
                    self.news += 1
                elif isinstance(change, Insert):
                    self.mark = max(self.mark, change.new_row["id"])

    async def close(self) -> None:
        await self.kill()
        if self._subscriber is not None:
            await self._subscriber.close()
