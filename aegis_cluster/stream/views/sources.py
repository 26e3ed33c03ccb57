"""Keeps the rows that a view reads, as the first of its relations.

A change comes with the row that it replaces, so its delta needs no look at the table. It waits in a
log until another relation reads that table, which many changes never make necessary.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any, Final

import pyarrow as pa

from aegis_cluster.stream.views.relations import Relation, Tables

WAITING_ROWS: Final = 100_000
"""A log is also applied once it has this many rows, and an eighth as many as the table."""


class SourceRows(Relation):
    """The rows of a captured table or a topic. Their ids are their encoded keys.

    types: those of its columns.
    """

    def __init__(self, tables: Tables, types: Sequence[str]) -> None:
        super().__init__(tables, len(types), ())
        self._log = f"{self.name}_log"
        self._logged = 0
        self._pages = 0
        self._first_page = 0
        """The number of the log's first page that no delta has had."""
        columns = [f"{name} {kind}" for name, kind in zip(self.columns, types, strict=True)]
        tables.run(f"CREATE TABLE {self.name} ({', '.join(columns)}, id BLOB)")
        tables.store(self.delta, f"SELECT *, 1 AS w FROM {self.name}")
        tables.store(self._log, f"SELECT *, 0::BIGINT AS page FROM {self.delta}")

    def everything(self) -> str:
        return f"SELECT * EXCLUDE (id) FROM {self.rows()}"

    def load(self, arrays: Sequence[Any]) -> None:
        """Add rows before `fill`.

        arrays: the columns, and the ids.
        """
        self._append(self.name, arrays)

    def fill(self) -> None:
        self.rows()
        self._sort()

    def add(self, arrays: Sequence[Any]) -> None:
        """Collect changes, with at most one removed and one added row for each id.

        arrays: the columns, the ids, and the weights.
        """
        self._append(self._log, [*arrays, pa.repeat(self._pages, len(arrays[0]))])
        self._logged += len(arrays[0])
        self._pages += 1

    def _append(self, table: str, arrays: Sequence[Any]) -> None:
        names = [*map(str, range(len(arrays)))]
        self.tables.connection.from_arrow(pa.table(arrays, names)).insert_into(table)

    def refresh(self, changed: Collection[Relation]) -> bool:
        first = self._first_page
        self._first_page = self._pages
        if first == self._pages:
            return False
        has_changed = bool(self.tables.store(self.delta, self._difference(first)))
        if self._logged > self._size // 8 + WAITING_ROWS:
            self.rows()
        return has_changed

    def rows(self) -> str:
        if self._logged:
            net = f"{self.name}_net"
            self.tables.store(net, self._difference(0))
            self.tables.store(self._log, f"FROM {self._log} LIMIT 0")
            self._logged = self._pages = self._first_page = 0
            self._apply(net)
        return self.name

    def _difference(self, first: int) -> str:
        """Return a query for the delta from a page of the log to its end. Of the changes of one id,
        only the first can remove a row that was there before, and only the last add one."""
        changes = f"FROM {self._log} WHERE page >= {first}"
        if first + 1 == self._pages:
            return f"SELECT * EXCLUDE (page) {changes}"
        place = "2 * page + (w > 0)::INTEGER"
        ends = f"SELECT id, min({place}) AS first, max({place}) AS last {changes} GROUP BY id"
        return (
            f"SELECT own.* EXCLUDE (page) FROM ({changes}) own JOIN ({ends}) USING (id)"
            f" WHERE {place} = CASE WHEN w < 0 THEN first ELSE last END"
        )
