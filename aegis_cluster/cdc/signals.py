"""Leaves out the rows of tables whose readers only need to know that they have changed.

For such a table the feed gets a truncate for each transaction, or for each part of one that is read
in several batches, and its catalog says so. The control topic lists these tables, so that one is
read again as soon as its rows are needed.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Final

import msgspec

from aegis_cluster.cdc.control_topic import load, store
from aegis_cluster.cdc.envelope import RowChange
from aegis_cluster.errors import AegisError, SourceError
from aegis_cluster.schemas.catalog import ONLY_SIGNALS

if TYPE_CHECKING:
    from aegis_cluster.cdc.envelope import Change
    from aegis_cluster.cdc.snapshot_notes import NotedSnapshots
    from aegis_cluster.cdc.source import SourceBatch
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.schemas.catalog import Catalog

SignalChoice = Callable[["Catalog"], Collection[str]]
"""Gives the full names of the tables whose rows are not needed now."""
SIGNALS: Final = "signals"
"""The kind of the message in the control topic."""
POLL_S = 1.0


class _StoredSignals(msgspec.Struct):
    tables: frozenset[str] = frozenset()


class SignalTables:
    """The tables of one connector that give only signals. The source's thread calls
    `choose_tables`.

    chosen: their full names, which the source shares.
    publish: gets each catalog as it is in the feed.
    """

    def __init__(
        self,
        engine: StreamingEngine,
        feed: str,
        choose: SignalChoice | None,
        chosen: set[str],
        publish: Callable[[Catalog], None],
    ) -> None:
        self._engine = engine
        self._feed = feed
        self._choose = choose
        self._chosen = chosen
        self._publish = publish
        self._catalog: Catalog | None = None
        self._lacking: frozenset[str] = frozenset()
        """The tables of which the feed may lack rows."""
        self._stored: frozenset[str] = frozenset()
        self._unemptied: frozenset[str] = frozenset()
        """Chosen tables whose earlier rows the feed's readers may still keep."""
        self._lock = threading.Lock()
        self._saving = asyncio.Lock()

    @property
    def owed(self) -> frozenset[str]:
        """The tables whose rows are needed, and whose snapshots are not requested yet."""
        with self._lock:
            return self._lacking - self._chosen

    async def load(self) -> None:
        """Call it before the source opens."""
        stored = await load(self._engine, SIGNALS, self._feed, _StoredSignals)
        self._lacking = self._stored = stored.tables if stored else frozenset()
        self.choose_tables()

    async def save(self) -> None:
        """Call it before a batch is sent."""
        async with self._saving:
            if (lacking := self._lacking) != self._stored:
                payload = {"tables": sorted(lacking)} if lacking else None
                await store(self._engine, SIGNALS, self._feed, payload)
                self._stored = lacking

    def choose_tables(self, catalog: Catalog | None = None) -> None:
        """Choose the tables again, by a new catalog or the last one."""
        with self._lock:
            self._catalog = catalog = catalog or self._catalog
            if catalog is None:
                return
            chosen = {*self._choose(catalog)} if self._choose else set()
            self._unemptied |= chosen - self._lacking
            self._lacking |= chosen
            self._chosen &= chosen
            self._chosen |= chosen
            if not self._lacking:
                self._publish(catalog)
                return
            tables = tuple(
                msgspec.structs.replace(table, obstacle=table.obstacle or ONLY_SIGNALS)
                if table.full_name in self._lacking
                else table
                for table in catalog.tables
            )
            self._publish(msgspec.structs.replace(catalog, tables=tables))

    async def follow(self, snapshots: NotedSnapshots, *, is_new: bool) -> None:
        """Have tables emptied and read again whenever their choice changes.

        is_new: the feed has no records, so nothing has to be emptied.
        """
        if is_new:
            self._unemptied = frozenset()
        while self._choose or self._lacking:
            with suppress(AegisError):  # the next round tries again
                await self._read_again(snapshots)
            await asyncio.sleep(POLL_S)
            self.choose_tables()

    async def _read_again(self, snapshots: NotedSnapshots) -> None:
        owed = self.owed
        for table in sorted(owed | self._unemptied):
            with suppress(SourceError):  # a table that is captured again is read again
                await snapshots.take(table, empties=True)
            with self._lock:
                self._unemptied -= {table}
                self._lacking -= (owed & {table}) - self._chosen
        if owed:
            self.choose_tables()

    def reduced(self, batch: SourceBatch) -> SourceBatch:
        """Return a batch with a signal for the last change of each chosen table and transaction."""
        if not self._chosen:
            return batch
        kept: list[Change] = []
        signalled = set[object]()
        for change in reversed(batch.changes):
            if change.is_last:
                signalled.clear()
            if change.source.full_name not in self._chosen:
                kept.append(change)
            elif change.source not in signalled:
                signalled.add(change.source)
                kept.append(self._signal(change))
        return replace(batch, changes=kept[::-1])

    def _signal(self, change: Change) -> RowChange:
        envelope = msgspec.json.decode(change.record_value(self._feed, change.ts_ms))
        return RowChange(
            change.source,
            "t",
            change.position,
            change.ts_ms,
            None,
            transaction_id=envelope.get("source", {}).get("txId"),
            is_last=change.is_last,
        )
