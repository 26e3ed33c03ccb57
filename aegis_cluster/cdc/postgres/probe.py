"""Reads PostgreSQL's tables for a verification, in the same way as a snapshot does."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Generator, Iterator, Sequence
from typing import TYPE_CHECKING

from aegis_cluster.cdc.envelope import SNAPSHOT_OP
from aegis_cluster.cdc.postgres.connection import connect_reader, query_runner
from aegis_cluster.cdc.postgres.publication import Publication
from aegis_cluster.cdc.postgres.rows import TransactionFields, parse_copy_line
from aegis_cluster.cdc.postgres.snapshot import unseen
from aegis_cluster.cdc.postgres.system_catalog import SystemCatalog
from aegis_cluster.cdc.postgres.table_reader import Altered, TableReader, key_of
from aegis_cluster.cdc.verify.probe import ALTERED, SourceInspector, SourceTable, Unreadable

if TYPE_CHECKING:
    from aegis_cluster.cdc.envelope import Change
    from aegis_cluster.cdc.events import ChangeSource
    from aegis_cluster.cdc.postgres.basis import Name
    from aegis_cluster.cdc.postgres.options import Options
    from aegis_cluster.cdc.postgres.snapshot import SnapshotTable


class PostgresInspector(SourceInspector):
    """Read-only access to the captured tables. `opened` gets the connections, to close them."""

    def __init__(self, options: Options, opened: contextlib.ExitStack) -> None:
        control, self._reading = (
            opened.enter_context(contextlib.closing(connect_reader(options.dsn))) for _ in range(2)
        )
        self._ask = query_runner(control)
        publication = Publication(self._ask, options.slot)
        publication.load()
        self._system_catalog = SystemCatalog(
            self._ask, options.database, options.feed, options.tables,
            publication, {},
        )  # fmt: skip
        self._oids: dict[Name, int] = {}

    def tables(self) -> list[SourceTable]:
        """See `SourceInspector`."""
        tables = self._system_catalog.read_tables()
        self._oids = {name: table.basis.oid for name, table in tables.items()}
        estimates = dict(self._ask("SELECT oid, reltuples::int8 FROM pg_class WHERE reltuples > 0"))
        return [
            SourceTable(
                self._system_catalog.source(name), tuple(table.basis.named), table.basis.key,
                estimates.get(table.basis.oid),
            )
            for name, table in tables.items()
        ]  # fmt: skip

    def wants(self, source: ChangeSource) -> bool:
        """See `SourceInspector`."""
        return self._system_catalog.is_wanted((source.schema, source.table))

    def sees(self, table: SourceTable, given: str, *, insist: bool) -> bool:
        """See `SourceInspector`."""
        # All transactions that the feed has must be visible to queries.
        return not unseen(self._ask, map(int, given.split()))

    def chunks(self, table: SourceTable, rows_max: int) -> Generator[Sequence[Change] | None]:
        """See `SourceInspector`."""
        reader = TableReader(self._reading, self._ask, self._system_catalog, rows_max)
        target = reader.target(self._oids.get(table.name, 0), table.name, None)
        try:
            for lines in (_chunks if target.key else _whole)(reader, target):
                change = target.rows.change
                moment = TransactionFields(0, time.time_ns() // 1_000_000, None)
                rows = (
                    change(SNAPSHOT_OP, (0, 0), moment, None, parse_copy_line(row))
                    for row in lines or ()
                )
                yield None if lines is None else [*rows]
        except Altered:
            raise Unreadable(ALTERED) from None


def _chunks(reader: TableReader, target: SnapshotTable) -> Iterator[list[bytes] | None]:
    while True:
        with reader.locked(target, ()) as seen:
            lines = None if seen is None else reader.chunk(target, None)
        if lines == []:
            return
        if lines is not None:
            target.after = key_of(target, lines[-1])
            reader.adapt(target, lines)
        yield lines


def _whole(reader: TableReader, target: SnapshotTable) -> Iterator[list[bytes] | None]:
    while True:
        with reader.locked(target, ()) as seen:
            if seen is not None:
                yield from reader.pages(target)
                return
        yield None
