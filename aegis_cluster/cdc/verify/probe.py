"""Reads the live tables beside the connector, with connections and a thread of its own."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Generator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, TypeVar

from aegis_cluster.basics.concurrency.backoff import Backoff, RetryDelays
from aegis_cluster.cdc.source import CHUNK_ROWS_MAX
from aegis_cluster.errors import Misuse
from aegis_cluster.host import system

if TYPE_CHECKING:
    from aegis_cluster.cdc.envelope import Change
    from aegis_cluster.cdc.events import ChangeSource
    from aegis_cluster.errors import AegisError

T = TypeVar("T")
BLOCKED_S: Final = 30.0
"""The longest time for which a locked table is tried again."""
ALTERED: Final = "The table was altered while it was compared; verify it again."
_AGAIN: Final = Backoff(0.05, 5.0)


class SourceTable(NamedTuple):
    """A captured table.

    key: its key's columns; empty: its changes have no key.
    estimate: the approximate number of its rows; None: unknown.
    """

    source: ChangeSource
    columns: tuple[str, ...]
    key: tuple[str, ...]
    estimate: int | None = None

    @property
    def name(self) -> tuple[str, str]:
        """Schema and table."""
        return self.source.schema, self.source.table


class Unreadable(Exception):
    """A table cannot be read to its end. The argument says why."""


class SourceInspector(Protocol):
    """An open database, which is only read. One thread uses it."""

    def tables(self) -> list[SourceTable]:
        """Return the captured tables as they are now."""

    def wants(self, source: ChangeSource) -> bool:
        """Whether a table of this name is to be captured, if it exists."""

    def sees(self, table: SourceTable, given: str, *, insist: bool) -> bool:
        """Whether readers of a table see all transactions that the feed had at a checkpoint: a
        server writes a commit to its log before others see it.

        insist: take a short lock if nothing else shows that.
        """

    def chunks(self, table: SourceTable, rows_max: int) -> Generator[Sequence[Change] | None]:
        """Yield all rows as a snapshot has them, without positions; None while the table is locked.
        A table without a key is read as of one moment. Raises `Unreadable`."""


class InspectorThread:
    """A thread for calls that block, and the things that it has opened.

    explained: returns the error to raise in the place of a driver's, or None.
    """

    def __init__(self, name: str, explained: Callable[[Exception], AegisError | None]) -> None:
        self._thread = ThreadPoolExecutor(1, thread_name_prefix=f"cdc verify {name}")
        self._explained = explained
        self.opened = contextlib.ExitStack()
        """Is closed in the thread, after its last call. Only the thread adds to it."""

    async def run(self, work: Callable[..., T], *arguments: Any) -> T:
        """Call a function in the thread."""
        try:
            return await asyncio.get_running_loop().run_in_executor(self._thread, work, *arguments)
        except Exception as error:
            explained = self._explained(error)
            if explained is None:
                raise
            raise explained from error

    async def paced(
        self, chunks: Generator[Sequence[T] | None], rows_per_second: int
    ) -> AsyncIterator[Sequence[T]]:
        """Yield the chunks that the thread reads, with pauses that keep to a rate. Raises
        `Unreadable` if it gets only None for too long."""
        await self.run(self.opened.callback, chunks.close)
        pauses = RetryDelays(_AGAIN)
        read_at = system.monotonic()
        while (chunk := await self.run(next, chunks, _END)) is not _END:
            if chunk is None:
                if system.monotonic() > read_at + BLOCKED_S:
                    await self.run(chunks.close)
                    raise Unreadable(f"It was locked for {BLOCKED_S:g} s.")
                await pauses.wait()
                continue
            yield chunk
            await asyncio.sleep(
                max(0.0, read_at + len(chunk) / rows_per_second - system.monotonic())
            )
            pauses.reset()
            read_at = system.monotonic()

    async def aclose(self) -> None:
        """Close what the thread has opened, even if this call is cancelled."""
        ending = asyncio.get_running_loop().run_in_executor(self._thread, self.opened.close)
        self._thread.shutdown(wait=False)
        with contextlib.suppress(Exception):  # the server may be gone
            await asyncio.shield(ending)


_END: Final[Any] = object()


def chunk_rows(rows_per_second: int) -> int:
    """Return the size of a chunk, so that a low rate is kept within each second, too."""
    return max(1, min(CHUNK_ROWS_MAX, rows_per_second // 5))


class SourceTables:
    """Runs a source's `SourceInspector` (probe) in a thread; an async context manager."""

    def __init__(self, source: Any, rows_per_second: int) -> None:
        if not hasattr(source, "probe"):
            raise Misuse(f"A {type(source).__name__} cannot be verified.")
        self._source = source
        self._rate = rows_per_second
        self._worker = InspectorThread(source.name, source._explained)  # noqa: SLF001
        self._probe: SourceInspector

    async def __aenter__(self) -> SourceTables:
        """Connect. Raises `SourceError`, `SourceUnavailable`."""

        def connect() -> None:
            self._probe = self._source.probe(self._worker.opened)

        try:
            await self._worker.run(connect)
        except BaseException:
            await self._worker.aclose()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._worker.aclose()

    async def tables(self) -> list[SourceTable]:
        """See `SourceInspector.tables`."""
        return await self._worker.run(self._probe.tables)

    def wants(self, source: ChangeSource) -> bool:
        """See `SourceInspector.wants`."""
        return self._probe.wants(source)

    async def sees(self, table: SourceTable, given: str, *, insist: bool) -> bool:
        """See `SourceInspector.sees`.

        insist: also try again for `BLOCKED_S`.
        """
        pauses = RetryDelays(_AGAIN)
        until = system.monotonic() + BLOCKED_S
        while not await self._worker.run(lambda: self._probe.sees(table, given, insist=insist)):
            if not insist or system.monotonic() > until:
                return False
            await pauses.wait()
        return True

    def chunks(self, table: SourceTable) -> AsyncIterator[Sequence[Change]]:
        """See `SourceInspector.chunks`."""
        return self._worker.paced(self._probe.chunks(table, chunk_rows(self._rate)), self._rate)
