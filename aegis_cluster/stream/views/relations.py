"""Keeps the parts (relational operators) of a materialized view up to date, as DuckDB tables.

All parts follow one rule: find the rows that a change may concern, compute these rows again, and
pass on the difference. A part's table has its columns `c0`, `c1`, …, then what it needs to find its
rows, and an `id` that identifies each of them. Its *delta* is a second table with the rows that the
last change has removed or added, and their weight `w` of -1 or 1.

A table is sorted by the column by which its rows are looked up. That is its index, since DuckDB
skips the row groups whose least and greatest values rule a key out.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable, Sequence
from functools import lru_cache
from itertools import count
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.stream.views.syntax import quoted

if TYPE_CHECKING:
    from duckdb import Statement

ROW_GROUP_SIZE: Final = 16_384
"""The rows of a row group. A lookup reads one group for each key. DuckDB keeps 256 KiB in memory
for each group with deleted rows."""
UNSORTED_ROWS: Final = 8_000
"""A table is sorted again once it has changed by this many rows and half its size. That also frees
the space of deleted rows."""
PARSED_MAX: Final = 64
"""The number of parsed statements that a view or a table keeps."""


class Tables:
    """Runs the statements of one view, and describes queries without running them.

    prefix: is in the names of all its tables.
    """

    def __init__(self, connection: Any, prefix: str) -> None:
        self.connection = connection
        self._prefix = prefix
        self._numbers = count()
        self._parsed = lru_cache(PARSED_MAX)(connection.extract_statements)

    def parsed(self, text: str) -> str | Statement:
        """Return a statement that each change repeats, so that DuckDB parses it only once."""
        statement, *more = self._parsed(text)
        return text if more else statement  # PIVOT becomes several statements

    def new_name(self) -> str:
        return f"{self._prefix}r{next(self._numbers)}"

    def drop_all(self, *, but: Collection[str] = ()) -> None:
        """Drop its tables and views.

        but: the prefixes of those to keep.
        """
        found = self.ask(
            "SELECT 'VIEW', view_name FROM duckdb_views() WHERE NOT internal"
            " UNION ALL SELECT 'TABLE', table_name FROM duckdb_tables()"
        )
        for kind, name in found:
            if self._prefix in name and not any(prefix in name for prefix in but):
                self.run(f"DROP {kind} {quoted(name)}")
        self._numbers = count()

    def ask(self, query: str | Statement) -> list[Any]:
        return [*self.connection.execute(query).fetchall()]

    def run(self, statement: str | Statement) -> int:
        """Return the number of rows that a statement has written, or the one that it selects."""
        rows = self.ask(statement)
        return rows[0][0] if rows else 0

    def store(self, name: str, query: str) -> int:
        """Keep the rows of a query until the next change. Returns their number."""
        return self.run(self.parsed(f"CREATE OR REPLACE TEMPORARY TABLE {name} AS {query}"))

    def types(self, query: str) -> list[Any]:
        return [*self.connection.sql(query).types]

    def names(self, query: str) -> list[str]:
        return [*self.connection.sql(query).columns]


class Change(NamedTuple):
    """Queries for the stored rows that are outdated, and for those that take their place.

    may_repeat: whether these may be the same rows.
    """

    stale: str
    fresh: str
    may_repeat: bool = True


class Relation(ABC):
    """A part of a view.

    width: the number of its columns.
    note: tells the user why the part is not fully incremental; empty if it is.
    sorted_by: the column by which its rows are looked up, if there is one.
    is_written: whether its table has its last delta.
    """

    note = ""
    sorted_by = ""

    def __init__(self, tables: Tables, width: int, inputs: Iterable[Relation]) -> None:
        self.tables = tables
        self.name = tables.new_name()
        self.delta = f"{self.name}_delta"
        self.width = width
        self.inputs = [*inputs]
        self._comparable: dict[str, list[str]] = {}
        self.size = 0
        self.is_written = True
        self._unsorted = 0

    @abstractmethod
    def everything(self) -> str:
        """Return a query for all its rows, without their ids."""

    def change(self, changed: Collection[Relation]) -> Change:
        """Return what follows from the deltas of these relations."""
        return Change(f"FROM {self.name}", self.everything())

    def needs_table(self, source: Relation) -> bool:
        """Whether an input has to store its rows for it."""
        return True

    def give_up_table(self) -> None:
        """Compute rows whenever they are read, if it can. Most kinds cannot."""
        return

    def look_up_by(self, column: str) -> None:
        """Note that rows are looked up by a column. Only the first such column counts."""
        self.sorted_by = self.sorted_by or column

    def rows(self) -> str:
        """Return what reads its present rows in a FROM."""
        return self.name

    @property
    def columns(self) -> list[str]:
        return numbered("c", self.width)

    def create(self) -> None:
        """Create its tables, and bind the statements for a change of all inputs. The rows of an
        earlier run stay."""
        self.tables.run(f"CREATE TABLE IF NOT EXISTS {self.name} AS {self._with_ids()} LIMIT 0")
        self.tables.store(self.delta, f"SELECT *, 1 AS w FROM {self.name} LIMIT 0")
        stored = f"SELECT * EXCLUDE (id) FROM {self.name}"
        for name, kind in zip(self.tables.names(stored), self.tables.types(stored), strict=True):
            # One month equals 30 days, and yet they are different results.
            self._comparable[name] = [name, f"{name}::VARCHAR"][: 1 + ("INTERVAL" in str(kind))]
        if self.inputs:
            self.tables.types(self._delta_for(self.inputs))

    def fill(self) -> None:
        """Compute all rows from those of the inputs."""
        self._replace(self._sorted(self._with_ids()))
        self._unsorted = 0

    def counts(self) -> list[int]:
        """Return what it needs beside its table, to continue after a restart."""
        return [self.size, self._unsorted]

    def restore(self, counts: Sequence[int]) -> None:
        self.size, self._unsorted = counts[:2]

    def _with_ids(self) -> str:
        return f"SELECT *, nextval('ids') AS id FROM ({self.everything()})"

    def refresh(self, changed: Collection[Relation]) -> bool:
        """Compute its delta from those of these relations. Returns whether that has rows."""
        self.is_written = not self.tables.store(self.delta, self._delta_for(changed))
        return not self.is_written

    def write(self) -> None:
        """Apply the last delta to its table, unless that is done."""
        if not self.is_written:
            self.is_written = True
            self._apply()

    def _delta_for(self, changed: Collection[Relation]) -> str:
        stale, fresh, may_repeat = self.change(changed)
        delta = (
            f"SELECT *, -1 AS w FROM ({stale}) UNION ALL SELECT *, nextval('ids'), 1 FROM ({fresh})"
        )
        return self._without_repeats(delta, self._comparable) if may_repeat else delta

    def _without_repeats(self, delta: str, columns: Iterable[str]) -> str:
        """Leave out the rows that a delta both removes and adds."""
        same = ", ".join(term for name in columns for term in self._comparable[name])
        return (
            f"FROM ({delta}) QUALIFY row_number() OVER (PARTITION BY {same}, w)"
            f" <= w * sum(w) OVER (PARTITION BY {same})"
        )

    def _apply(self) -> None:
        delta = self.delta
        same = "own.id = other.id AND other.w < 0"
        if column := self.sorted_by:
            same += f" AND own.{column} IS NOT DISTINCT FROM other.{column}"
        removed = self.tables.run(f"DELETE FROM {self.name} own USING {delta} other WHERE {same}")
        rows = self._sorted(f"SELECT * EXCLUDE (w) FROM {delta} WHERE w > 0")
        added = self.tables.run(f"INSERT INTO {self.name} {rows}")
        self.size += added - removed
        self._unsorted += max(added, removed)

    def _sorted(self, query: str) -> str:
        return f"FROM ({query}) ORDER BY {self.sorted_by}" if self.sorted_by else query

    @property
    def needs_sorting(self) -> bool:
        return self._unsorted > self.size // 2 + UNSORTED_ROWS

    def sort(self) -> None:
        """Sort its table again. This takes checkpoints."""
        # DuckDB cannot spill its marks of deleted rows, yet a sort counts on their memory.
        # A plain copy needs little, and frees them.
        if self.tables.run(f"SELECT coalesce(max(rowid) >= count(*), true) FROM {self.name}"):
            self._replace(f"FROM {self.name}")
            self.tables.run("CHECKPOINT")
        self._sort_rows()
        self.tables.run("CHECKPOINT")
        self._unsorted = 0

    def _sort_rows(self) -> None:
        self._replace(self._sorted(f"FROM {self.name}"))

    def _replace(self, query: str) -> None:
        self.size = self.tables.run(f"CREATE OR REPLACE TABLE {self.name} AS {query}")


class RecomputedQuery(Relation):
    """Any query, which is computed again after each change."""

    def __init__(
        self, tables: Tables, query: str, inputs: Iterable[Relation], reason: str = ""
    ) -> None:
        super().__init__(tables, len(tables.types(query)), inputs)
        self._query = query
        self.note = f"recomputed, because of {reason}" if self.inputs else ""

    def everything(self) -> str:
        for source in self.inputs:
            source.rows()  # its query names their tables, which may be behind until then
        return f"FROM ({self._query}) AS q({', '.join(self.columns)})"


class Union(Relation):
    """The rows of all its inputs. It stores the id that each comes from."""

    sorted_by = "origin"

    def __init__(self, tables: Tables, inputs: Sequence[Relation]) -> None:
        super().__init__(tables, inputs[0].width, inputs)

    def everything(self) -> str:
        return self._rows(source.rows() for source in self.inputs)

    def _rows(self, sources: Iterable[str]) -> str:
        return " UNION ALL ".join(
            f"SELECT {', '.join(self.columns)}, id AS origin FROM {source}" for source in sources
        )

    def change(self, changed: Collection[Relation]) -> Change:
        # An unchanged input still has a say in the types.
        added = (f"{source.delta} WHERE w > 0 AND {source in changed}" for source in self.inputs)
        ids = " UNION ALL ".join(
            f"SELECT id FROM {source.delta}" for source in self.inputs if source in changed
        )
        stale = f"FROM {self.name} WHERE origin IN ({ids})"
        return Change(stale, self._rows(added), may_repeat=False)


def numbered(prefix: str, total: int) -> list[str]:
    return [f"{prefix}{number}" for number in range(total)]


def renamed(source: str, names: Sequence[str], *more: str) -> str:
    """Return a query for a relation's columns under these names, and for further columns."""
    columns = [f"c{number} AS {quoted(name)}" for number, name in enumerate(names)]
    return f"SELECT {', '.join([*columns, *more])} FROM {source}"


def in_order(last: Relation) -> list[Relation]:
    """Return a relation and all that it reads, each after its inputs."""
    found: dict[Relation, None] = {}

    def add(relation: Relation) -> None:
        if relation not in found:
            for each in relation.inputs:
                add(each)
            found[relation] = None

    add(last)
    return [*found]
