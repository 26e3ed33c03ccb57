"""Keeps the parts of a view up to date, each as a table of DuckDB.

All parts follow one rule: find the stored rows that a change may concern, compute these rows again,
and pass on the difference. A part's table has its columns `c0`, `c1`, …, then what it needs to find
its rows, and an `id` that no row has had before. Its *delta* is a second table with the rows that
the last change has removed or added, and their weight `w` of -1 or 1.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable, Sequence
from itertools import count
from typing import Any, Final, NamedTuple

from aegis_cluster.stream.views.syntax import quoted

GARBAGE_ROWS: Final = 100_000
"""DuckDB keeps deleted rows in memory. A table is copied once it has this many more of them than
it has rows."""


class Tables:
    """Runs statements on the connection of one view, and describes queries without running them."""

    def __init__(self, connection: Any) -> None:
        self.connection = connection
        self._numbers = count()

    def new_name(self) -> str:
        return f"r{next(self._numbers)}"

    def run(self, statement: str) -> int:
        """Return the number of rows that a statement has written."""
        rows = self.connection.execute(statement).fetchall()
        return rows[0][0] if rows else 0

    def store(self, name: str, query: str) -> int:
        return self.run(f"CREATE OR REPLACE TABLE {name} AS {query}")

    def types(self, query: str) -> list[Any]:
        return [*self.connection.sql(query).types]

    def names(self, query: str) -> list[str]:
        return [*self.connection.sql(query).columns]


class Change(NamedTuple):
    """Queries for the stored rows that are outdated, and for those that take their place.
    may_repeat: whether these may be the same rows."""

    stale: str
    fresh: str
    may_repeat: bool = True


class Relation(ABC):
    """A part of a view. width: the number of its columns. note: for `plan`, unless its work follows
    the change."""

    note = ""

    def __init__(self, tables: Tables, width: int, inputs: Iterable[Relation]) -> None:
        self.tables = tables
        self.name = tables.new_name()
        self.delta = f"{self.name}_delta"
        self.width = width
        self.inputs = [*inputs]
        self._comparable = ""
        self._size = 0
        self._garbage = 0
        self._last_id = 0

    @abstractmethod
    def everything(self) -> str:
        """Return a query for all its rows, without their ids."""

    def change(self, changed: Collection[Relation]) -> Change:
        """Return what follows from the deltas of these relations."""
        return Change(f"FROM {self.name}", self.everything())

    @property
    def columns(self) -> list[str]:
        return numbered("c", self.width)

    def create(self) -> None:
        """Create its tables without rows, and bind the statements for a change of all inputs."""
        self.tables.store(self.name, f"{self._with_ids()} LIMIT 0")
        self.tables.store(self.delta, f"SELECT *, 1 AS w FROM {self.name}")
        stored = f"SELECT * EXCLUDE (id) FROM {self.name}"
        types = dict(zip(self.tables.names(stored), self.tables.types(stored), strict=True))
        # One month equals 30 days, and yet they are different results.
        texts = [f"{name}::VARCHAR" for name, kind in types.items() if "INTERVAL" in str(kind)]
        self._comparable = ", ".join([*types, *texts])
        if self.inputs:
            self.tables.types(self._delta_for(self.inputs))

    def fill(self) -> None:
        """Compute all rows from those of the inputs."""
        self._size = self._last_id = self.tables.run(f"INSERT INTO {self.name} {self._with_ids()}")

    def _with_ids(self) -> str:
        return f"SELECT *, row_number() OVER () AS id FROM ({self.everything()})"

    def refresh(self, changed: Collection[Relation]) -> bool:
        """Follow the deltas of these relations. Returns whether it has changed."""
        if not self.tables.store(self.delta, self._delta_for(changed)):
            return False
        self._apply_delta()
        return True

    def _delta_for(self, changed: Collection[Relation]) -> str:
        stale, fresh, may_repeat = self.change(changed)
        delta = (
            f"SELECT *, -1 AS w FROM ({stale}) UNION ALL"
            f" SELECT *, {self._last_id} + row_number() OVER (), 1 FROM ({fresh})"
        )
        if not may_repeat:
            return delta
        return (
            f"FROM ({delta}) QUALIFY row_number() OVER (PARTITION BY {self._comparable}, w)"
            f" <= w * sum(w) OVER (PARTITION BY {self._comparable})"
        )

    def _apply_delta(self) -> None:
        totals = (
            f"SELECT count(*) FILTER (w < 0), count(*) FILTER (w > 0), max(id) FROM {self.delta}"
        )
        ((removed, added, last_id),) = self.tables.connection.execute(totals).fetchall()
        if removed:
            ids = f"SELECT id FROM {self.delta} WHERE w < 0"
            self.tables.run(f"DELETE FROM {self.name} WHERE id IN ({ids})")
        if added:
            rows = f"SELECT * EXCLUDE (w) FROM {self.delta} WHERE w > 0"
            self.tables.run(f"INSERT INTO {self.name} {rows}")
        self._last_id = max(self._last_id, last_id)
        self._size += added - removed
        self._garbage += removed
        if self._garbage > self._size + GARBAGE_ROWS:
            self.tables.store(self.name, f"FROM {self.name}")
            self._garbage = 0


class Captured(Relation):
    """The rows of a captured table, by their encoded keys. Changes are collected in its *inbox*, of
    which the last one of each key counts."""

    def __init__(self, tables: Tables, types: Sequence[str]) -> None:
        super().__init__(tables, len(types), ())
        self.inbox = f"{self.name}_inbox"
        columns = [f"{name} {kind}" for name, kind in zip(self.columns, types, strict=True)]
        more = ["key BLOB", "is_there BOOLEAN", "place BIGINT"]
        tables.run(f"CREATE TABLE {self.inbox} ({', '.join([*columns, *more])})")

    def everything(self) -> str:
        return f"SELECT * EXCLUDE (is_there, place) FROM {self.inbox}"

    def change(self, changed: Collection[Relation]) -> Change:
        return Change(
            f"FROM {self.name} SEMI JOIN {self.inbox} USING (key)",
            f"{self.everything()} WHERE is_there"
            f" AND place IN (SELECT max(place) FROM {self.inbox} GROUP BY key)",
            may_repeat=False,
        )

    def empty_inbox(self) -> None:
        self.tables.store(self.inbox, f"FROM {self.inbox} LIMIT 0")


class Whole(Relation):
    """Any query, which is computed again after each change."""

    def __init__(
        self, tables: Tables, query: str, inputs: Iterable[Relation], reason: str = ""
    ) -> None:
        super().__init__(tables, len(tables.types(query)), inputs)
        self._query = query
        self.note = f"recomputed, because of {reason}" if self.inputs else ""

    def everything(self) -> str:
        return f"FROM ({self._query}) AS q({', '.join(self.columns)})"


class Union(Relation):
    """The rows of all its inputs. It stores the input and the id that each comes from."""

    def __init__(self, tables: Tables, inputs: Sequence[Relation]) -> None:
        super().__init__(tables, inputs[0].width, inputs)

    def everything(self) -> str:
        return self._rows(it.name for it in self.inputs)

    def _rows(self, sources: Iterable[str]) -> str:
        return " UNION ALL ".join(
            f"SELECT {', '.join(self.columns)}, {side} AS side, id AS origin FROM {source}"
            for side, source in enumerate(sources)
        )

    def change(self, changed: Collection[Relation]) -> Change:
        # An unchanged input still has a say in the types.
        added = (f"{it.delta} WHERE w > 0 AND {it in changed}" for it in self.inputs)
        removed = " UNION ALL ".join(
            f"SELECT {side} AS side, id AS origin FROM {it.delta}"
            for side, it in enumerate(self.inputs)
            if it in changed
        )
        stale = f"FROM {self.name} SEMI JOIN ({removed}) USING (side, origin)"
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
