"""Runs a source's database calls in a thread of its own, so that no query blocks an event loop.

A source captures a database's changes for a topic, the feed. Each change has a rising position.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar

import msgspec

from aegis_cluster.basics.concurrency.tasks import Tasks
from aegis_cluster.cdc.source import SourceBatch
from aegis_cluster.errors import AegisError, ConfigError, SourceUnavailable
from aegis_cluster.host import system

if TYPE_CHECKING:
    from aegis_cluster.cdc.checks import CaptureCheck
    from aegis_cluster.cdc.consistency import ConsistentPoint
    from aegis_cluster.cdc.names import Tables
    from aegis_cluster.cdc.progress import SnapshotProgress
    from aegis_cluster.cdc.source import BatchBoundary

IDLE_S: Final = 0.5
"""A `read` without changes returns after this time, in seconds."""
WATCH_S: Final = 0.25
"""The interval between checks whether the server is shutting down, in seconds."""
AGAIN_S: Final = 0.02
"""The interval between checks whether the feed has recorded a requested snapshot, in seconds."""


class Database(Protocol):
    """An open database. Only the source's thread uses it, except for `progress`."""

    def read(self) -> SourceBatch | None:
        """Return the next batch, or None if there is none yet."""

    def progress(self) -> SnapshotProgress | None:
        """See `Source.progress`. Any thread may call it."""

    def consistency(self) -> ConsistentPoint | None:
        """Describe the point after the last whole transaction that `read` has returned. None: it
        is not known which tables are complete there."""

    def log_end(self) -> Any:
        """Return a place in the log after all transactions that are committed now."""

    def room_after(self, end: Any, count: int) -> BatchBoundary | None:
        """Set `count` positions aside, if all changes up to a `log_end` were returned, no
        transaction is partly returned, and no table waits to be read. Otherwise return None."""

    def close(self) -> None: ...


class LogReader(Database, Protocol):
    """Reads the log of changes that a server keeps."""

    @property
    def is_busy(self) -> bool:
        """Whether rows of a snapshot are still to be read."""

    def is_left(self) -> bool:
        """Whether the server is shutting down. It waits for its readers, so this closes them."""

    def ask_for(self, table: str, *, empties: bool = False) -> Any:
        """Request a snapshot of a table. Returns the argument for `has_asked`. Raises `SourceError`
        for a table that is not captured."""

    def has_asked(self, asked: Any) -> bool:
        """Whether the feed has recorded a requested snapshot, which then survives any crash."""


L = TypeVar("L", bound=LogReader)
T = TypeVar("T")


class SourceThread[D: Database]:
    """The base of all sources: a name, a thread, and a database that the thread uses."""

    def __init__(self, name: str) -> None:
        self._name = name
        self.on_tables: Callable[[Tables], None] = lambda _: None
        """See `Source.on_tables`."""
        self.warnings: dict[str, str] = {}
        """Problems that last, by subject. The connector shows them in its state and metrics."""
        self.signal_tables: set[str] = set()
        """The full names of the tables of which a snapshot needs only one row; see `signals`."""
        self.is_for_views = False
        """Whether `tables` may name what cannot be captured. Views check their tables themselves,
        and their database may compute them."""
        self.is_checkpoint_wanted: Callable[[], bool] = lambda: False
        """Whether a `read` without changes should return soon. The connector replaces it."""
        self._thread: ThreadPoolExecutor | None = None
        self._database: D | None = None

    @property
    def name(self) -> str:
        """The name of the feed's topic."""
        return self._name

    def progress(self) -> SnapshotProgress | None:
        """See `Source.progress`."""
        return None if self._database is None else self._database.progress()

    def check(self, on_tables: Callable[[Tables], None]) -> Iterator[CaptureCheck]:
        """Check the database on a connection of its own, without writing. This blocks.

        on_tables: gets the tables, if they can be read.

        Raises `SourceError`, `SourceUnavailable`.
        """
        try:
            yield from self._checks(on_tables)
        except Exception as error:
            if (explained := self._explained(error)) is None:
                raise
            raise explained from error

    def _checks(self, on_tables: Callable[[Tables], None]) -> Iterator[CaptureCheck]:
        return iter(())

    async def consistency(self) -> ConsistentPoint | None:
        """See `Database.consistency`. Call it between two `read`s."""
        return await self._run(self._opened().consistency)

    async def log_end(self) -> Any:
        """See `Database.log_end`."""
        return await self._run(self._opened().log_end)

    async def room_after(self, end: Any, count: int) -> BatchBoundary | None:
        """See `Database.room_after`. Call it between two `read`s."""
        return await self._run(lambda: self._opened().room_after(end, count))

    async def close(self) -> None:
        """See `Source.close`."""
        thread = self._thread
        self._thread = None
        if thread is None:
            return

        def end() -> None:
            database = self._database
            self._database = None
            if database is not None:
                with contextlib.suppress(Exception):  # the server may be gone
                    database.close()

        try:
            with contextlib.suppress(Exception):  # the server may be gone
                await self._interrupt()
        finally:  # the database is closed even if this call is cancelled
            ending = asyncio.get_running_loop().run_in_executor(thread, end)
            thread.shutdown(wait=False)
        await asyncio.shield(ending)

    async def _interrupt(self) -> None:
        """Interrupt the thread's current call, if it may take long."""

    async def _begin(self, start: Callable[[], None]) -> None:
        """Create the thread and open the database in it. `start` sets `_database` first, so that it
        is closed even if this call is cancelled."""
        self._thread = ThreadPoolExecutor(1, thread_name_prefix=f"cdc {self._name}")
        await self._run(start)

    def _opened(self) -> D:
        if self._database is None:
            raise SourceUnavailable("This source is not open.")
        return self._database

    async def _run(self, work: Callable[[], T]) -> T:
        """Call a function in the thread. `_explained` converts the driver's errors."""
        if self._thread is None:
            raise SourceUnavailable("This source is not open.")
        try:
            return await asyncio.get_running_loop().run_in_executor(self._thread, work)
        except Exception as error:
            explained = self._explained(error)
            if explained is None:
                raise
            raise explained from error

    def _explained(self, error: Exception) -> AegisError | None:
        """Return the `AegisError` for a driver's error, or None for any other error."""
        raise NotImplementedError


class LogSource(SourceThread[L]):
    """A source whose server keeps a log of changes, which may be lost."""

    def __init__(self, name: str, on_lost_slot: str) -> None:
        if on_lost_slot not in ("stop", "snapshot"):
            raise ConfigError(
                f"on_lost_slot = {on_lost_slot!r}; allowed: 'stop', 'snapshot'.", key="on_lost_slot"
            )
        super().__init__(name)
        self.may_start_over = on_lost_slot == "snapshot"
        self._tasks = Tasks(lambda _: None)  # the next `read` has the same error
        self._has_more = True

    async def _begin(self, start: Callable[[], None]) -> None:
        await super()._begin(start)
        self._tasks.start(self._watch(self._opened()))

    async def _watch(self, database: L) -> None:
        """Disconnect from a server that is shutting down, even while the feed is unavailable and
        nothing is read."""
        with contextlib.suppress(SourceUnavailable):
            while True:
                await asyncio.sleep(WATCH_S)
                if await self._run(database.is_left):
                    return

    async def _interrupt(self) -> None:
        self._tasks.cancel()

    async def read(self) -> SourceBatch:
        """See `Source.read`."""
        database = self._opened()
        until = system.monotonic() + IDLE_S
        while True:
            batch = await self._run(database.read)
            if batch is not None or system.monotonic() >= until:
                batch = batch or SourceBatch(more=database.is_busy)
                self._has_more = batch.more
                return batch
            if self.is_checkpoint_wanted() and not database.is_busy:
                return SourceBatch(more=self._has_more)  # so short a silence says nothing new

    def without_keys(self, batch: SourceBatch, tables: Collection[str]) -> SourceBatch:
        """Return a batch whose marks have no key of these tables, which are then read from their
        beginning after a crash."""

        def cleared(mark: bytes | None) -> bytes | None:
            if not mark:
                return mark
            *values, chunk = msgspec.msgpack.decode(mark)
            is_hidden = chunk is not None and self._table_of(chunk) in tables
            return msgspec.msgpack.encode([*values, None]) if is_hidden else mark

        return replace(batch, mark=cleared(batch.mark), tail=cleared(batch.tail))

    def _table_of(self, chunk: Sequence[Any]) -> str:
        """Return the full name of the table in the last value of a mark."""
        raise NotImplementedError

    async def snapshot(self, table: str) -> None:
        """See `Source.snapshot`."""
        await self._request(table, empties=False)

    async def rebuild(self, table: str) -> None:
        """Like `snapshot`, after a truncate."""
        await self._request(table, empties=True)

    async def _request(self, table: str, *, empties: bool) -> None:
        database = self._opened()
        asked = await self._run(lambda: database.ask_for(table, empties=empties))
        while not database.has_asked(asked):  # the source's thread sets no event
            if self._database is not database:
                raise SourceUnavailable(f"The connection was lost before {table} was noted.")
            await asyncio.sleep(AGAIN_S)
