"""Keeps the rows that SQL views read: each table once, and for each view the columns it names.

Changes are *staged*, and then paired with the rows that they replace. These pairs give each view
its delta. They are written to the table when it is next read, which is often after the commit.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from itertools import pairwise
from math import isqrt
from typing import TYPE_CHECKING, Any, Final

import msgspec
import pyarrow as pa

from aegis_cluster.stream.event_time import moment_of
from aegis_cluster.stream.views.input_log import LogPosition
from aegis_cluster.stream.views.inputs import identified, part_number, with_part_numbers
from aegis_cluster.stream.views.relations import ROW_GROUP_SIZE, Relation, Tables

if TYPE_CHECKING:
    from duckdb import Statement

    from aegis_cluster.stream.views.inputs import Input
    from aegis_cluster.stream.views.values import InputColumn

_OWN_COLUMNS: Final = "misfits VARCHAR, sequence BIGINT, part UBIGINT, number BIGINT, name VARCHAR"
"""The last three identify a row: its table or partition, its key as a number or hash, or text."""
_SAMPLES_PER_RANGE: Final = 100
_NO_CHANGES: Final = pa.table({"sequence": pa.array([], pa.int64())})
_SAME_ROW: Final = (
    "own.number = other.number AND own.part = other.part"
    " AND own.name IS NOT DISTINCT FROM other.name"
)


class ArrowSlot:
    """Lets the statements of a connection read one Arrow table after the other, as `changes`.

    DuckDB keeps some hundred bytes for each object that it is given, so it gets only this one.
    """

    NAME: Final = "changes"

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._table = _NO_CHANGES
        connection.register(self.NAME, self)

    def __arrow_c_schema__(self) -> Any:
        return self._table.schema.__arrow_c_schema__()

    def __arrow_c_stream__(self, requested_schema: Any = None) -> Any:
        return self._table.__arrow_c_stream__(requested_schema)

    def run_over(self, table: Any, statement: str | Statement) -> list[Any]:
        self._table = table
        try:
            return [*self._connection.execute(statement).fetchall()]
        finally:
            self._table = _NO_CHANGES


class TableState(msgspec.Struct):
    """The saved state of a `SharedTable`."""

    position: LogPosition
    version: int
    misfit_rows: int
    # The numbers of all rows and of unsorted rows.
    counts: list[int]


class SharedTable(Relation):
    """The rows of a captured table or a topic.

    Each has the `sequence` number of its last change, and that of its first as its `id`. `misfits`
    lists for each column the text that does not fit its type, if any does not.

    end: the sequence number of the next change to stage.
    pairs: for a FROM, the last changes, each beside the row that it replaces.
    saved: the position in the input's change log that the DuckDB file has reached.
    version: rises by 1 with each delta, and by more with any other change.
    has_had_rows: whether the file may have traces of its rows.
    """

    def __init__(
        self, tables: Tables, slot: ArrowSlot, given: Input, state: TableState | None
    ) -> None:
        super().__init__(tables, len(given.columns), ())
        self._slot = slot
        self.input = given
        self.pairs = self._paired = f"{self.name}_pairs"
        self._staged = f"{self.name}_staged"
        self.staged_rows = 0
        self._added = 0
        self._removed = 0
        self._is_appended = False
        self.saved = LogPosition()
        self.end = 0
        self.version = 0
        self.misfit_rows = 0
        kinds = (column.kind for column in given.columns)
        typed = [f"{name} {kind}" for name, kind in zip(self.columns, kinds, strict=True)]
        definition = ", ".join([*typed, _OWN_COLUMNS])
        tables.run(f"CREATE TABLE IF NOT EXISTS {self.name} ({definition}, id BIGINT)")
        tables.run(f"CREATE OR REPLACE TEMP TABLE {self._staged} ({definition}, is_deleted BOOL)")
        if state is not None:
            self.saved = state.position
            self.end = state.position.sequence
            self.version = state.version
            self.misfit_rows = state.misfit_rows
            self.restore(state.counts)
        self.has_had_rows = self.size > 0

    def state_at(self, position: LogPosition) -> TableState:
        assert position.sequence == self.end
        self.write()
        return TableState(position, self.version, self.misfit_rows, self.counts())

    def everything(self) -> str:
        return f"SELECT * EXCLUDE (id) FROM {self.rows()}"

    # ---- changes

    def clear(self) -> None:
        """Delete all rows, to follow the log from its start."""
        self._keep_only("false")
        self._empty_stage()
        self.saved = LogPosition()
        self.end = 0

    def stage(self, changes: Any) -> None:
        """Collect the next changes of its log."""
        truncated = {}
        if "part" in changes.column_names and changes["key"].null_count:
            truncates = changes.filter(changes["key"].is_null()).to_pylist()
            truncated = {part_number(row["part"]): row["sequence"] for row in truncates}
            changes = changes.filter(changes["key"].is_valid())
        converted, query = self.input.converted(changes)
        self._slot.run_over(converted, self.tables.parsed(f"INSERT INTO {self._staged} {query}"))
        self.staged_rows += len(changes)
        self.has_had_rows |= len(changes) > 0
        if truncated:
            void = (f"(part = {part} AND sequence < {at})" for part, at in truncated.items())
            self.tables.run(f"DELETE FROM {self._staged} WHERE {' OR '.join(void)}")
            self._keep_only(" AND ".join(f"part <> {part}" for part in truncated))

    def _keep_only(self, condition: str) -> None:
        """Views are computed again after this, so it needs no delta."""
        self._replace(f"FROM {self.rows()} WHERE {condition}")
        self.misfit_rows = self.tables.run(f"SELECT count(misfits) FROM {self.name}")
        self.version += 2

    def apply(self, end: int) -> None:
        """Make a delta of the staged changes.

        end: the sequence number after them.
        """
        self.end = end
        if not self.staged_rows:
            return
        self._is_appended = self.staged_rows >= ROW_GROUP_SIZE and self._has_rising_keys()
        self.pairs = self._pair_new_rows() if self._is_appended else self._pair_changes()
        ((self._removed, self._added, misfits),) = self.tables.ask(
            "SELECT count(place), count(*) FILTER (NOT is_deleted),"
            f" count(misfits) - count(old_misfits) FROM {self.pairs}"
        )
        self.size += self._added - self._removed
        self._unsorted += max(self._added, self._removed)
        self.misfit_rows += misfits
        self.version += 1
        self.is_written = False

    def _has_rising_keys(self) -> bool:
        """Whether each staged change has a higher key than all rows before it, as in a snapshot.
        Such changes replace no row."""
        last = f"(SELECT max(number) FROM {self.rows()})"
        steps = f"SELECT number, lag(number) OVER () AS previous FROM {self._staged}"
        falls = f"FROM ({steps}) WHERE number <= coalesce(previous, {last})"
        return not self.tables.ask(f"{falls} LIMIT 1")

    def _pair_new_rows(self) -> str:
        """Take the stage as it is, since a copy would only add nulls."""
        self.tables.run(
            f"DROP TABLE IF EXISTS {self._paired};"
            f" ALTER TABLE {self._staged} RENAME TO {self._paired}"
        )
        self.tables.store(self._staged, f"FROM {self._paired} LIMIT 0")
        return f"({self._beside_stored(self._paired, 'LIMIT 0')})"

    def _pair_changes(self) -> str:
        latest = self._staged
        if self.staged_rows > 1:
            repeated = (
                f"SELECT part, number, name, max(sequence) AS last FROM {self._staged}"
                " GROUP BY ALL HAVING count(*) > 1"
            )
            is_replaced = f"{_SAME_ROW} AND own.sequence < other.last"
            latest = f"(FROM {self._staged} own ANTI JOIN ({repeated}) other ON {is_replaced})"
        candidates = f"SEMI JOIN {self._staged} USING (number)"
        self.tables.store(self._paired, self._beside_stored(latest, candidates))
        return self._paired

    def _beside_stored(self, changes: str, candidates: str) -> str:
        """Return a query for changes, each with the rowid (`place`) and the values of its old row.

        candidates: a clause that narrows down the stored rows.
        """
        stored = f"SELECT own.rowid AS place, own.* FROM {self.rows()} own {candidates}"
        old = "".join(f", other.{name} AS old_{name}" for name in (*self.columns, "misfits"))
        return (
            f"SELECT own.*, coalesce(other.id, own.sequence) AS id, other.place{old}"
            f" FROM {changes} own LEFT JOIN ({stored}) other ON {_SAME_ROW}"
        )

    def _empty_stage(self) -> None:
        self.tables.store(self._staged, f"FROM {self._staged} LIMIT 0")
        self.staged_rows = 0

    def rows(self) -> str:
        self.write()
        return self.name

    def _apply(self) -> None:
        self._empty_stage()
        if self._removed:
            places = f"SELECT place FROM {self.pairs} WHERE place IS NOT NULL"
            self.tables.run(f"DELETE FROM {self.name} WHERE rowid IN ({places})")
        if self._added:
            self._insert_added()

    def _insert_added(self) -> None:
        names = ", ".join([*self.columns, "misfits, sequence, part, number, name, id"])
        rows = f"SELECT {names} FROM {self.pairs} WHERE NOT is_deleted"
        if self._is_appended and self._added >= self._rows_per_range:  # they need no later sort
            self._insert_by_range(self.name, rows, self._key_ranges(self._paired, self._added))
            self._unsorted -= self._added
        else:
            is_worth_sorting = self._added > ROW_GROUP_SIZE and not self.needs_sorting
            order = f" ORDER BY {self.sorted_by or 'number'}" * is_worth_sorting
            self.tables.run(f"INSERT INTO {self.name} {rows}{order}")

    def _sort_rows(self) -> None:
        """Rows are looked up both by their keys and by a column. So each range of keys is sorted by
        that column, and either lookup reads about the square root of all row groups. Sorting one
        range at a time also takes little memory."""
        copy = f"{self.name}_sorted"
        self.tables.run(f"CREATE OR REPLACE TABLE {copy} AS FROM {self.name} LIMIT 0")
        self._insert_by_range(copy, f"FROM {self.name}", self._key_ranges(self.name, self.size))
        self.tables.run(f"DROP TABLE {self.name}; ALTER TABLE {copy} RENAME TO {self.name}")

    def _insert_by_range(self, target: str, query: str, ranges: list[tuple[int, int]]) -> None:
        for low, high in ranges:
            rows = f"FROM ({query}) WHERE number BETWEEN {low} AND {high}"
            self.tables.run(f"INSERT INTO {target} {rows} ORDER BY {self.sorted_by or 'number'}")

    @property
    def _rows_per_range(self) -> int:
        return self.size // (isqrt(self.size // ROW_GROUP_SIZE) or 1) or 1

    def _key_ranges(self, table: str, size: int) -> list[tuple[int, int]]:
        """Return the first and the last `number` of ranges that have about equally many rows."""
        ranges = size // self._rows_per_range or 1
        step = size // (ranges * _SAMPLES_PER_RANGE) + 1
        query = f"SELECT number FROM {table} WHERE rowid % {step} = 0 ORDER BY number"
        sample = [number for (number,) in self.tables.ask(query)]
        starts = {-(2**63), *sample[_SAMPLES_PER_RANGE::_SAMPLES_PER_RANGE], 2**63}
        return [(start, end - 1) for start, end in pairwise(sorted(starts))]

    # ---- single rows

    def versions(self, keys: Collection[tuple[str, str]]) -> list[int]:
        """Return the sequence numbers of the last rows with these parts and keys, also of those
        that a staged change deletes."""
        wanted = pa.Table.from_pylist([{"part": part, "key": key} for part, key in keys])
        if not len(wanted):
            return []
        rows = " UNION ALL ".join(
            f"SELECT part, number, name, sequence FROM {source} own"
            f" SEMI JOIN wanted other ON {_SAME_ROW}"
            for source in (self.rows(), f"(FROM {self._staged} WHERE NOT is_deleted)")
        )
        found = self._slot.run_over(
            with_part_numbers(wanted).append_column("row", wanted["key"]),
            f"WITH wanted AS MATERIALIZED ({identified()})"
            f" SELECT max(sequence) FROM ({rows}) GROUP BY part, number, name",
        )
        return [number for (number,) in found]

    def live(self, start: int, end: int) -> Any:
        """Return an array with those of these sequence numbers that its rows have."""
        query = f"SELECT sequence FROM {self.rows()} WHERE sequence >= {start} AND sequence < {end}"
        return self.tables.connection.sql(query).to_arrow_table()["sequence"].combine_chunks()

    def misfit(self, columns: Sequence[InputColumn]) -> tuple[int, InputColumn, str] | None:
        """Return the sequence number, the column and the text of a value that does not fit."""
        for column in columns if self.misfit_rows else ():
            text = f"json_extract_string(misfits, {self.input.columns.index(column)})"
            for number, found in self.tables.ask(
                f"SELECT sequence, {text} FROM {self.rows()}"
                f" WHERE misfits IS NOT NULL AND {text} IS NOT NULL LIMIT 1"
            ):
                return number, column, found
        return None


class SourceRows(Relation):
    """Some columns of a shared table, as the first relation of a view.

    version: that of the table which the view has followed.
    """

    def __init__(self, tables: Tables, table: SharedTable, wanted: Sequence[InputColumn]) -> None:
        super().__init__(tables, len(wanted), ())
        self.table = table
        self.wanted = wanted
        self.version = -2
        shared = [f"c{table.input.columns.index(column)}" for column in wanted]
        self._shared = dict(zip(self.columns, shared, strict=True))
        tables.run(f"CREATE TEMP VIEW {self.name} AS {self.rows_where('true')}")
        tables.store(self.delta, f"SELECT *, 1 AS w FROM {self.name} LIMIT 0")

    def rows_where(self, condition: str) -> str:
        return f"SELECT {self._selected('')} FROM {self.table.rows()} WHERE {condition}"

    def _selected(self, prefix: str) -> str:
        columns = [f"{prefix}{shared} AS {name}" for name, shared in self._shared.items()]
        return ", ".join([*columns, "id"])

    def everything(self) -> str:
        return f"SELECT * EXCLUDE (id) FROM {self.rows()}"

    def rows(self) -> str:
        self.table.write()
        return self.name

    def look_up_by(self, column: str) -> None:
        self.table.look_up_by(self._shared.get(column, ""))

    @property
    def can_follow(self) -> bool:
        return self.table.version - self.version <= 1

    def fill(self) -> None:
        self.version = self.table.version

    def refresh(self, changed: Collection[Relation]) -> bool:
        if self.version == self.table.version:
            return False
        self.version = self.table.version
        pairs = zip(self._shared.values(), self.wanted, strict=True)
        differs = " OR ".join(column.differs(name, f"old_{name}") for name, column in pairs)
        removed = f"place IS NOT NULL AND (is_deleted OR {differs})"
        added = f"NOT is_deleted AND (place IS NULL OR {differs})"
        delta = (
            f"SELECT {self._selected('old_')}, -1 AS w FROM {self.table.pairs} WHERE {removed}"
            f" UNION ALL SELECT {self._selected('')}, 1 FROM {self.table.pairs} WHERE {added}"
        )
        return bool(self.tables.store(self.delta, delta))


class ClockRow(Relation):
    """The time, as a table of one row."""

    def __init__(self, tables: Tables) -> None:
        super().__init__(tables, 1, ())
        self._now_ms = 0
        self._is_moved = False
        self.create()

    def move(self, now_ms: int) -> None:
        self._now_ms = now_ms
        self._is_moved = True

    def everything(self) -> str:
        return f"SELECT TIMESTAMPTZ '{moment_of(self._now_ms).isoformat()}' AS c0"

    def counts(self) -> list[int]:
        return [*super().counts(), self._now_ms]

    def restore(self, counts: Sequence[int]) -> None:
        super().restore(counts)
        self._now_ms = counts[-1]

    def refresh(self, changed: Collection[Relation]) -> bool:
        is_moved = self._is_moved
        self._is_moved = False
        return is_moved and super().refresh(changed)
