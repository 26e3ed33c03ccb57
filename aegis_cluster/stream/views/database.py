"""Holds the tables of one view in DuckDB: takes changes of captured rows, and gives those of the
result. Its methods block; one caller at a time may use them."""

from __future__ import annotations

import logging
import re
import shutil
import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from tempfile import mkdtemp
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import duckdb
import pyarrow as pa

from aegis_cluster.basics.text.hints import listed
from aegis_cluster.limits import STREAM_PAGE_ROWS
from aegis_cluster.query.trees import SETTINGS, nodes_in, sentence_of
from aegis_cluster.stream.event_time import moment_of
from aegis_cluster.stream.tables.specs import ROW
from aegis_cluster.stream.views import clock, syntax
from aegis_cluster.stream.views.compiler import Compiler, point_to
from aegis_cluster.stream.views.relations import Captured, Relation, Tables, in_order
from aegis_cluster.stream.views.scopes import Source
from aegis_cluster.stream.views.values import Incoming, Outgoing

if TYPE_CHECKING:
    from aegis_cluster.schemas.catalog import Catalog
    from aegis_cluster.stream.tables.specs import View

LOG = logging.getLogger(__name__)
_OWN_NAME: Final = re.compile(r"#r\d+")

Columns = tuple[tuple[Incoming, ...], ...]
"""Those of each table that a view reads."""
Page = list[tuple[int, dict[str, Any]]]
"""Rows with their weights: -1 for one that is removed, 1 for one that is added."""


class ViewError(Exception):
    """A query does not fit its tables, or fails at their values."""


class Bound(NamedTuple):
    """A view that fits its tables. notes: where its work does not follow the change."""

    columns: Sequence[Outgoing]
    notes: Sequence[str]


def columns_of(view: View, catalog: Catalog) -> Columns | None:
    """Return None if the catalog lacks a table."""
    found = [catalog.named(table) for table in view.tables]
    if any(len(tables) != 1 for tables in found):
        return None
    return tuple(
        tuple(Incoming.of(catalog.connector, column) for column in table.columns)
        for (table,) in found
    )


@lru_cache(maxsize=256)
def bound(view: View, columns: Columns) -> Bound:
    """Check a view without any rows. Raises `ViewError`."""
    database = ViewDatabase(view, columns)
    try:
        names = [column.name for column in database.results]
        for name in view.key:
            if name not in names:
                others = listed(name, names).removesuffix(".")
                raise ViewError(f"It has no column {name!r} for its key; {others}")
        if not view.key and ROW in names:
            raise ViewError(f"Its key is called {ROW}; rename that column, or give it as key=")
        return Bound(database.results, database.notes)
    finally:
        database.close()


def needed(view: View, columns: Columns) -> Columns:
    """Return the columns that a view may read, and at least one of each table."""
    if (names := view.columns) is None:
        return columns
    return tuple(
        tuple(it for it in table if it.name.lower() in names) or (Incoming("", "BIGINT"),)
        for table in columns
    )


class ViewDatabase:
    """Its methods raise `ViewError`; after that it can only be closed."""

    def __init__(self, view: View, columns: Columns) -> None:
        self._view = view
        if view.refresh_ms:
            columns = *columns, (Incoming(clock.COLUMN, "TIMESTAMPTZ"),)
        self._columns = columns
        spill = mkdtemp(prefix="aegis-view-")
        self._remove_spill = weakref.finalize(self, shutil.rmtree, spill, ignore_errors=True)
        settings = {**SETTINGS, "threads": 1, "temp_directory": spill}
        self._connection = duckdb.connect(config=settings)
        self._connection.execute("SET TimeZone = 'UTC'; SET enable_external_access = false")
        self._tables = Tables(self._connection)
        self._captured = [Captured(self._tables, [it.kind for it in each]) for each in columns]
        self._waiting: set[Captured] = set()
        self._places = 0
        self._is_filled = False
        self._has_failed = False
        """Whether a part has failed at a value, so that the query runs as a whole."""
        with _explained():
            for captured in self._captured:
                captured.create()
            self._compile()

    def close(self) -> None:
        self._connection.close()
        self._remove_spill()

    @property
    def notes(self) -> list[str]:
        return [*dict.fromkeys(it.note for it in self._relations if it.note)]

    def _compile(self) -> None:
        queries = {name: syntax.query_of(text) for name, text in self._view.queries}
        reason = ""
        if self._has_failed:
            reason = "a value that fails"
        elif any(it.get("class") == "COLLATE" for it in nodes_in([*queries.values()])):
            reason = "COLLATE"  # it holds across the parts of a query, but not across tables
        compiler = Compiler(self._tables, only_whole=reason)
        paths = [*([self._view.feed, table] for table in self._view.tables), [clock.TABLE]]
        for path, captured, columns in zip(paths, self._captured, self._columns, strict=False):
            names = [column.name or "#none" for column in columns]
            name = compiler.define(".".join(path), Source(captured, names))
            for query in queries.values():
                point_to(query, path, name)
        for view in [*queries]:
            source = compiler.source(queries.pop(view))
            name = compiler.define(view, source)
            for query in queries.values():
                point_to(query, [view], name)
        self._relations = [it for it in in_order(source.relation) if it not in self._captured]
        self._result = source.relation
        types = self._tables.types(f"FROM {self._result.name}")
        spelled = {name.lower(): name for name in self._view.key}
        names = [spelled.get(name.lower(), name) for name in source.columns]
        self.results = [*map(Outgoing.of, names, types)]

    # ---- changes

    def add(self, side: int, keys: Sequence[bytes], rows: Sequence[Any]) -> None:
        """Collect changes of a table: for each encoded key its new row, or None."""
        captured, columns = self._captured[side], self._columns[side]
        with _explained():
            arrays = [it.array([row and row.get(it.name) for row in rows]) for it in columns]
            arrays.append(pa.array(keys, pa.binary()))
            arrays.append(pa.array([row is not None for row in rows], pa.bool_()))
            arrays.append(pa.array(range(self._places, self._places + len(keys)), pa.int64()))
            names = [*captured.columns, "key", "is_there", "place"]
            self._connection.from_arrow(pa.table(arrays, names)).insert_into(captured.inbox)
        self._places += len(keys)
        self._waiting.add(captured)

    def set_time(self, now_ms: int) -> None:
        """Collect a change of the clock, for a view that uses it."""
        self.add(len(self._view.tables), [b""], [{clock.COLUMN: moment_of(now_ms)}])

    def refresh(self) -> tuple[bool, Iterator[Page]]:
        """Bring the result up to date. Returns whether these are all of its rows, or else how they
        have changed, with the removed ones first."""
        with _explained():
            changed = self._take_changes()
            try:
                is_whole = self._follow(changed)
            except duckdb.Error as error:
                # The query itself may never look at the value at which a part has failed.
                if self._has_failed:
                    raise
                self._has_failed = True
                self._is_filled = False
                self._compile()
                is_whole = self._follow(changed)
                text = "View %s is recomputed at each change until its next start. %s"
                LOG.warning(text, self._view.queries[-1][0], sentence_of(error))
        if is_whole:
            return True, self._pages(f"(SELECT *, 1 AS w FROM {self._result.name})")
        if self._result not in changed:
            return False, iter(())
        return False, self._pages(f"{self._result.delta} ORDER BY w")

    def _take_changes(self) -> set[Relation]:
        changed: set[Relation] = set()
        for captured in self._waiting:
            if not self._is_filled:
                captured.fill()
            elif captured.refresh(()):
                changed.add(captured)
            captured.empty_inbox()
        self._waiting = set()
        return changed

    def _follow(self, changed: set[Relation]) -> bool:
        """Add the relations that change to the set. Returns whether all were computed anew."""
        is_first, self._is_filled = not self._is_filled, True
        for relation in self._relations:
            if is_first:
                relation.fill()
            elif not changed.isdisjoint(relation.inputs) and relation.refresh(changed):
                changed.add(relation)
        return is_first

    def _pages(self, source: str) -> Iterator[Page]:
        names = [result.name for result in self.results]
        selected = ", ".join(map(Outgoing.selected, self.results, self._result.columns))
        with _explained():
            query = self._connection.sql(f"SELECT w, {selected} FROM {source}")
            for batch in query.to_arrow_reader(STREAM_PAGE_ROWS):
                weights, *arrays = batch.columns
                rows = zip(*map(Outgoing.values, self.results, arrays), strict=True)
                named = (dict(zip(names, row, strict=True)) for row in rows)
                yield [*zip(weights.to_pylist(), named, strict=True)]


@contextmanager
def _explained() -> Iterator[None]:
    try:
        yield
    except (duckdb.Error, ValueError, OverflowError, RecursionError, pa.ArrowException) as error:
        raise ViewError(_OWN_NAME.sub("", sentence_of(error)).rstrip(".!")) from error
