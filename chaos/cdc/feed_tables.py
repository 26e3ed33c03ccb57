"""Builds the rows of tables from a feed, and compares them with the database.

The idea: later changes replace the row with the same key; rows of tables without a key are counted.
It also looks for errors on the way: a position that comes twice in a partition, or a transaction
that changes two rows of a table in which it may change only one.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.cdc.events import Delete, Insert, Truncate, Update
from aegis_cluster.cdc.values import UNCHANGED

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from aegis_cluster.cdc.events import ChangeEvent

    Row = Mapping[str, Any]
    Columns = Mapping[str, Sequence[str]]
    """The present columns of each table."""

Rows = Counter[str]
"""The number of times that each row exists, by its values with their types."""
PROBLEMS_MAX: Final = 20


def row_text(row: Row) -> str:
    """A row as text, in which 1, 1.0 and True differ."""
    return repr(sorted((name, type(value).__name__, value) for name, value in row.items()))


def counted(tables: Mapping[str, Iterable[Row]], columns: Columns) -> dict[str, Rows]:
    """The rows of tables, reduced to their present columns. Empty tables are left out."""
    found = {
        table: Counter(row_text(_as_now(row, columns.get(table))) for row in rows)
        for table, rows in tables.items()
    }
    return {table: rows for table, rows in found.items() if rows}


def _as_now(row: Row, columns: Sequence[str] | None) -> Row:
    """A row with the present columns; a column that it did not have is None."""
    return row if columns is None else {name: row.get(name) for name in columns}


def _whole(row: Row, before: Row) -> Row:
    """A row with its unchanged values, which the change left out."""
    if UNCHANGED not in row.values():
        return row
    return {
        name: before.get(name, value) if value is UNCHANGED else value
        for name, value in row.items()
    }


class _Keyless:
    """Counts the rows of a table without a key. A count is negative if a deletion comes before its
    insertion."""

    def __init__(self) -> None:
        self.counts = Counter[str]()
        self.rows: dict[str, Row] = {}

    def add(self, row: Row, count: int) -> None:
        text = row_text(row)
        if count < 0 and not self.counts[text]:
            text = self._like(row) or text
        self.rows.setdefault(text, row)
        self.counts[text] += count
        if not self.counts[text]:
            del self.counts[text], self.rows[text]

    def _like(self, row: Row) -> str | None:
        """Find a row that is equal except for columns that it had at another time."""
        for text, known in self.rows.items():
            if self.counts[text] > 0 and all(known.get(name) == row[name] for name in row):
                return text
        return None


class FeedTables:
    """Builds tables from changes, which must come in the order of each partition.

    once: the tables in which a transaction changes at most one row. with_schemas: tables are
    called as in `public.users`.
    """

    def __init__(self, once: frozenset[str] = frozenset(), *, with_schemas: bool = False) -> None:
        self.problems: list[str] = []
        self.changes = 0
        self.snapshot_rows = 0
        self._once, self._with_schemas = once, with_schemas
        self._positions: dict[int, tuple[int, int]] = {}
        self._rows: dict[tuple[str, int], dict[str, Row]] = defaultdict(dict)
        self._keyless: dict[tuple[str, int], _Keyless] = defaultdict(_Keyless)
        self._keys: dict[str, Row] = {}
        self._deleted: Row = {}
        """The row that was deleted last. If its key has changed, the next insert continues it."""
        self._by: set[tuple[str, str]] = set()

    def add(self, change: ChangeEvent) -> None:
        """Apply a change."""
        self.changes += 1
        self.snapshot_rows += change.is_snapshot
        position, partition = tuple(change.position), change.partition
        if position <= self._positions.get(partition, (-1, -1)):
            self._problem(f"position {position} of partition {partition} is not above the last")
        self._positions[partition] = (position[0], position[1])
        table = change.source.full_name if self._with_schemas else change.source.table
        if change.transaction_id is not None and table in self._once:
            if (change.transaction_id, table) in self._by:
                self._problem(f"transaction {change.transaction_id} changes {table} twice")
            self._by.add((change.transaction_id, table))
        self._apply((table, partition), change)

    def _apply(self, place: tuple[str, int], change: ChangeEvent) -> None:
        if isinstance(change, Truncate):
            self._rows.pop(place, None)
            self._keyless.pop(place, None)
            return
        if not change.key:
            if isinstance(change, (Update, Delete)):
                self._keyless[place].add(change.old_row or {}, -1)
            if isinstance(change, (Insert, Update)):
                self._keyless[place].add(change.new_row, 1)
            return
        rows, key = self._rows[place], row_text(change.key)
        if isinstance(change, (Insert, Update)):
            before = self._deleted if isinstance(change, Insert) else rows.get(key, {})
            rows[key], self._keys[key] = _whole(change.new_row, before), change.key
        else:
            self._deleted = rows.pop(key, {})  # it is missing if the snapshot has not read it yet

    def rows(self) -> dict[str, list[tuple[Row, Row]]]:
        """The present rows of each table, each after its key, which is empty if it has none."""
        tables: dict[str, list[tuple[Row, Row]]] = defaultdict(list)
        for (table, _), rows in self._rows.items():
            tables[table] += [(self._keys[key], row) for key, row in rows.items()]
        for (table, _), keyless in self._keyless.items():
            tables[table] += [({}, keyless.rows[text]) for text in keyless.counts.elements()]
        return tables

    def tables(self, columns: Columns | None = None) -> dict[str, Rows]:
        """The present rows of each table according to the feed, reduced to the present columns.
        Empty tables are left out."""
        columns = columns or {}
        found: dict[str, Rows] = defaultdict(Counter)
        for (table, _), rows in self._rows.items():
            found[table].update(counted({table: rows.values()}, columns).get(table, {}))
        for (table, _), keyless in self._keyless.items():
            for text, count in keyless.counts.items():
                row = _as_now(keyless.rows[text], columns.get(table))
                found[table][row_text(row)] += count
        return {table: rows for table, rows in found.items() if rows}

    def _problem(self, what: str) -> None:
        if len(self.problems) < PROBLEMS_MAX:
            self.problems.append(what)


def difference(feed: Mapping[str, Rows], database: Mapping[str, Rows]) -> list[str]:
    """A sentence for each table that differs."""
    said = []
    for table in sorted(feed.keys() | database.keys()):
        ours, theirs = feed.get(table, Counter()), database.get(table, Counter())
        if ours != theirs:
            more, fewer = ours - theirs, theirs - ours
            said.append(
                f"{table}: {more.total()} rows too many and {fewer.total()} missing; for"
                f" example {next(iter(more), '-')} and {next(iter(fewer), '-')}"
            )
    return said
