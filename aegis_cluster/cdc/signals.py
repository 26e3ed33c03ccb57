"""Leaves out of a feed of views the rows and columns that these do not read.

Some views only need to know that a table has changed. For such a table the feed gets a truncate for
each transaction, or for each part of one that is read in several batches, and its catalog says so.
The control topic lists these tables, and the columns of the others, so that a table is read again
as soon as more of it is needed.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from aegis_cluster.cdc.control_topic import load, store
from aegis_cluster.cdc.envelope import RowChange, with_columns
from aegis_cluster.errors import AegisError, SourceError
from aegis_cluster.schemas.catalog import ONLY_SIGNALS

if TYPE_CHECKING:
    from aegis_cluster.cdc.envelope import Change
    from aegis_cluster.cdc.snapshot_notes import NotedSnapshots
    from aegis_cluster.cdc.source import SourceBatch
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.schemas.catalog import Catalog, CatalogTable


class Needs(NamedTuple):
    """What the readers of a feed need now. Tables are given by their full names.

    signals: the tables whose rows they do not need.
    columns: those that they need of a table; all if it is not listed.
    """

    signals: Collection[str] = ()
    columns: Mapping[str, frozenset[str]] = {}


SignalChoice = Callable[["Catalog"], Needs]
SIGNALS: Final = "signals"
"""The kind of the message in the control topic."""
POLL_S = 1.0


class _StoredSignals(msgspec.Struct):
    tables: frozenset[str] = frozenset()
    columns: dict[str, frozenset[str]] = {}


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
        self._columns: dict[str, frozenset[str]] = {}
        self._narrowed: dict[str, frozenset[str]] = {}
        """The same, for the tables that have other columns too."""
        self._stored = _StoredSignals()
        self._unemptied: frozenset[str] = frozenset()
        """Tables whose earlier rows or columns the feed's readers may still keep."""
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
        self._stored = stored or _StoredSignals()
        self._lacking = self._stored.tables
        self._columns = self._narrowed = self._stored.columns
        self.choose_tables()

    async def save(self) -> None:
        """Call it before a batch is sent."""
        async with self._saving:
            with self._lock:
                now = _StoredSignals(self._lacking, self._columns)
            if now != self._stored:
                columns = {table: sorted(names) for table, names in now.columns.items()}
                payload = {"tables": sorted(now.tables), "columns": columns}
                await store(
                    self._engine, SIGNALS, self._feed, payload if now.tables or columns else None
                )
                self._stored = now

    def choose_tables(self, catalog: Catalog | None = None) -> None:
        """Choose the tables and columns again, by a new catalog or the last one."""
        with self._lock:
            self._catalog = catalog = catalog or self._catalog
            if catalog is None:
                return
            needs = self._choose(catalog) if self._choose else Needs()
            chosen = {*needs.signals}
            self._unemptied |= chosen - self._lacking
            self._lacking |= chosen
            self._chosen &= chosen
            self._chosen |= chosen
            self._choose_columns(catalog, needs.columns)
            if self._lacking or self._narrowed:
                tables = tuple(map(self._as_in_feed, catalog.tables))
                catalog = msgspec.structs.replace(catalog, tables=tables)
            self._publish(catalog)

    def _choose_columns(self, catalog: Catalog, needed: Mapping[str, frozenset[str]]) -> None:
        narrowed = {}
        for table in catalog.tables:
            name = table.full_name
            present = frozenset(column.name for column in table.columns)
            before, now = (present & each.get(name, present) for each in (self._columns, needed))
            if now != present:
                narrowed[name] = now
            if table.is_partitioned or table.obstacle:
                continue
            if now - before:
                self._lacking |= {name}
            elif before - now:
                self._unemptied |= {name}
        self._columns = {**needed}
        self._narrowed = narrowed

    def _as_in_feed(self, table: CatalogTable) -> CatalogTable:
        if (names := self._narrowed.get(table.full_name)) is not None:
            columns = tuple(column for column in table.columns if column.name in names)
            table = msgspec.structs.replace(table, columns=columns, all_columns=table.columns)
        if table.full_name in self._lacking:
            table = msgspec.structs.replace(table, obstacle=table.obstacle or ONLY_SIGNALS)
        return table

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
            columns = self._columns.get(table)
            with suppress(SourceError):  # a table that is captured again is read again
                await snapshots.take(table, empties=True)
            with self._lock:
                if self._columns.get(table) == columns:
                    self._unemptied -= {table}
                    self._lacking -= (owed & {table}) - self._chosen
        if owed:
            self.choose_tables()

    def reduced(self, batch: SourceBatch) -> SourceBatch:
        """Return a batch with a signal for the last change of each chosen table and transaction,
        and with the needed columns of the others."""
        narrowed = self._narrowed
        if not (self._chosen or narrowed):
            return batch
        kept: list[Change] = []
        signalled = set[object]()
        for change in reversed(batch.changes):
            if change.is_last:
                signalled.clear()
            if (name := change.source.full_name) not in self._chosen:
                kept.append(with_columns(change, narrowed[name]) if name in narrowed else change)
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
