"""Compares the rows built from a feed, and every copy by a mirror, with the database."""

from __future__ import annotations

from decimal import Decimal
from typing import TYPE_CHECKING, Any

from chaos.cdc.feed_tables import FeedTables, counted, difference

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from chaos.cdc.feed_tables import Row


class Judge:
    """Has the final tables of the database, and compares the feed and the copies with them."""

    def __init__(self, tables: Mapping[str, list[Row]], once: frozenset[str] = frozenset()) -> None:
        self.feed_tables = FeedTables(once)
        self._columns = {table: [*rows[0]] for table, rows in tables.items() if rows}
        self._rows = counted(tables, self._columns)
        self._plain = counted(_plain(tables), self._columns)

    @property
    def rows(self) -> int:
        """The number of rows in the database."""
        return sum(rows.total() for rows in self._rows.values())

    def feed_differs(self) -> list[str]:
        """A sentence for each table that differs in the feed, as far as it was read."""
        return difference(self.feed_tables.tables(self._columns), self._rows)

    def copy_differs(self, tables: Mapping[str, Iterable[Row]]) -> list[str]:
        """A sentence for each table that differs in a copy."""
        return difference(counted(_plain(tables), self._columns), self._plain)


def _plain(tables: Mapping[str, Iterable[Row]]) -> dict[str, list[Row]]:
    """Convert values to types that every copy's database has."""
    return {
        table: [{name: _plain_value(value) for name, value in row.items()} for row in rows]
        for table, rows in tables.items()
    }


def _plain_value(value: Any) -> Any:
    if isinstance(value, Decimal):
        return str(value)
    return value.isoformat() if hasattr(value, "isoformat") else value
