"""Reads the tables of MySQL and MariaDB without row locks, to verify their captured copies."""

from __future__ import annotations

import json
import time
from collections.abc import Generator, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.cdc.envelope import SNAPSHOT_OP, RowChange
from aegis_cluster.cdc.mysql.connection import (
    BUSY,
    CATALOG_WAIT_S,
    NO_SUCH_TABLE,
    connect,
    drop,
    fetch_rows,
    import_driver,
    is_mariadb,
    literal,
)
from aegis_cluster.cdc.mysql.gtids import UNKNOWN_GTID_SET
from aegis_cluster.cdc.mysql.progress import LogPosition
from aegis_cluster.cdc.mysql.schema import Schema
from aegis_cluster.cdc.mysql.scope import scope_of
from aegis_cluster.cdc.mysql.tables import ColumnTypeMismatch, TableReader
from aegis_cluster.cdc.source import CHUNK_BYTES
from aegis_cluster.cdc.verify.probe import ALTERED, SourceInspector, SourceTable, Unreadable

if TYPE_CHECKING:
    import contextlib

    from aegis_cluster.cdc.envelope import Change
    from aegis_cluster.cdc.events import ChangeSource
    from aegis_cluster.cdc.mysql.connection import Address
    from aegis_cluster.cdc.table_choice import TableChoice

_LOCKED: Final = frozenset({1205, 1213})
"""The server's error codes for a lock timeout and a deadlock."""
ROWS_AT_FIRST: Final = 200


class MySQLInspector(SourceInspector):
    """Read-only access to the captured tables. `opened` gets the connections, to close them."""

    def __init__(
        self, address: Address, name: str, choice: TableChoice, opened: contextlib.ExitStack
    ) -> None:
        self._control = connect(address)
        opened.callback(drop, self._control)
        fetch_rows(self._control, f"SET SESSION lock_wait_timeout = {CATALOG_WAIT_S}")
        reading = connect(address)
        locking = connect(address)
        opened.callback(drop, reading)
        opened.callback(drop, locking)
        self._reader = TableReader(reading, locking)
        self._scope = scope_of(self._control, address, name, choice)
        self._schema = Schema(self._control, self._scope, lambda _: None)

    def tables(self) -> list[SourceTable]:
        """See `SourceInspector`."""
        self._schema.read_catalog()
        return [
            SourceTable(self._scope.source(name), table.names, table.key, table.rows)
            for name, table in self._schema.captured.items()
        ]

    def wants(self, source: ChangeSource) -> bool:
        """See `SourceInspector`."""
        return bool(self._scope.wanted([source.full_name]))

    def sees(self, table: SourceTable, given: str, *, insist: bool) -> bool:
        """Whether queries see all transactions up to `given`, a log position with its GTIDs.

        MySQL without GTIDs needs a lock (`insist`), which waits for the table's writers.
        """
        at, gtids = json.loads(given)
        if not is_mariadb(self._control):
            ((mode,),) = fetch_rows(self._control, "SELECT @@GLOBAL.gtid_mode")
            if mode == "ON" and gtids != UNKNOWN_GTID_SET:
                sql = f"SELECT GTID_SUBSET({literal(gtids)}, @@GLOBAL.gtid_executed)"
                return fetch_rows(self._control, sql) == [("1",)]
            if not insist:
                return False
        described = self._schema.captured.get(table.source.full_name)
        if described is None:
            return True  # `chunks` reports it
        try:
            with self._reader.snapshot(described) as position:
                return position >= LogPosition(*at)
        except import_driver().MySQLError as error:
            if error.args[0] not in BUSY | NO_SUCH_TABLE:
                raise
            return False

    def chunks(self, table: SourceTable, rows_max: int) -> Generator[Sequence[Change] | None]:
        """See `SourceInspector`."""
        described = self._schema.captured.get(table.source.full_name)
        after = None
        limit = min(ROWS_AT_FIRST, rows_max)
        is_begun = False
        while described is not None:
            try:
                if not table.key:
                    for chunk in _cut(table, self._reader.rows(described), rows_max):
                        is_begun = True
                        yield chunk
                    return
                rows = list(self._reader.rows(described, after=after, limit=limit))
            # A value does not fit its column's type, so the table was probably altered.
            except ColumnTypeMismatch:
                break
            except import_driver().MySQLError as error:
                if error.args[0] not in BUSY | NO_SUCH_TABLE:
                    raise
                if is_begun or error.args[0] not in _LOCKED:
                    break
                yield None
                continue
            if not rows:
                return
            chunks = list(_cut(table, iter(rows), rows_max))
            yield from chunks
            after = rows[-1][1]
            limit = min(4 * limit, rows_max)
            if len(chunks) > 1:  # the rows are large
                limit = len(chunks[0])
        raise Unreadable(ALTERED)


def _cut(
    table: SourceTable, rows: Iterator[tuple[dict[str, Any], Any]], rows_max: int
) -> Iterator[list[RowChange]]:
    """Yield rows as changes, in chunks of a limited size."""
    chunk: list[RowChange] = []
    size = 0
    now_ms = time.time_ns() // 1_000_000
    for row, _ in rows:
        key = {name: row[name] for name in table.key}
        chunk.append(RowChange(table.source, SNAPSHOT_OP, (0, 0), now_ms, key, None, row))
        size += sum(len(value) for value in row.values() if isinstance(value, (str, bytes)))
        if len(chunk) >= rows_max or size > CHUNK_BYTES:
            yield chunk
            chunk = []
            size = 0
    if chunk:
        yield chunk
