"""Holds the tables of one view in DuckDB: takes changes of its inputs, and gives those of the
result. Its methods block; one caller at a time may use them."""

from __future__ import annotations

import logging
import re
import shutil
import weakref
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import lru_cache
from pathlib import Path
from tempfile import mkdtemp
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import duckdb
import pyarrow as pa

from aegis_cluster.basics.text.hints import listed
from aegis_cluster.errors import StorageFailed
from aegis_cluster.host import owners
from aegis_cluster.limits import STREAM_PAGE_ROWS
from aegis_cluster.query.trees import SETTINGS, nodes_in, sentence_of
from aegis_cluster.stream.event_time import moment_of
from aegis_cluster.stream.stores.state import split_key
from aegis_cluster.stream.tables.specs import ROW
from aegis_cluster.stream.views import clock, syntax
from aegis_cluster.stream.views.compiler import Compiler, point_to
from aegis_cluster.stream.views.inputs import TableInput
from aegis_cluster.stream.views.relations import Relation, Tables, in_order
from aegis_cluster.stream.views.scopes import Source
from aegis_cluster.stream.views.sources import SourceRows
from aegis_cluster.stream.views.values import Incoming, Outgoing
from aegis_cluster.wire.values import pack, unpack
from aegis_cluster.wire.view_topics import header_of

if TYPE_CHECKING:
    from aegis_cluster.stream.tables.base import Replaced
    from aegis_cluster.stream.tables.specs import View
    from aegis_cluster.stream.views.inputs import Input

LOG = logging.getLogger(__name__)
GROUP_ROWS: Final = 16_384
"""The rows of a row group. A lookup reads one group for each key. DuckDB keeps 256 KiB in memory
for each group with deleted rows."""
LISTED_KEYS: Final = 500
"""Up to so many keys of a join skip row groups one by one, and more only by their range."""
_SLOW_OPTIMIZERS: Final = "statistics_propagation,compressed_materialization,common_subplan"
"""They take a quarter of the time of a small change."""
_OWN_NAME: Final = re.compile(r"#r\d+|\.#messages")
_OF_THE_MACHINE: Final = (duckdb.OutOfMemoryException, duckdb.IOException)
_CLOCK: Final = TableInput((Incoming(clock.COLUMN, "TIMESTAMPTZ"),))


class Result(NamedTuple):
    """A row of a view.

    weight: -1 if it is removed, 1 if it is added.
    texts: its value for the view's topic.
    """

    weight: int
    row: dict[str, Any]
    texts: bytes


Page = list[Result]


class ViewError(Exception):
    """A query does not fit its tables, or fails at their values."""


class Bound(NamedTuple):
    """A view that fits its tables.

    way: how it follows changes, in words.
    """

    columns: Sequence[Outgoing]
    way: str


@lru_cache(maxsize=256)
def bound(view: View, columns: tuple[tuple[Incoming, ...], ...]) -> Bound:
    """Check a view without any rows. Raises `ViewError`.

    columns: those of each input.
    """
    database = ViewDatabase(view, [*map(TableInput, columns)])
    try:
        return Bound(database.results, "; ".join(database.notes) or "incremental")
    finally:
        database.close()


class ViewDatabase:
    """The tables of a view. Its methods raise `ViewError`; after that it can only be closed.

    parent: where it makes the folder for its files; None: among the temporary files.
    memory_bytes: the limit for DuckDB, which keeps the rest in these files.
    """

    def __init__(
        self,
        view: View,
        inputs: Sequence[Input],
        parent: Path | None = None,
        memory_bytes: int | None = None,
    ) -> None:
        self._view = view
        self._inputs = [*inputs, _CLOCK] if view.refresh_ms else inputs
        self._time: bytes | None = None
        self._is_filled = False
        self._has_failed = False
        """Whether a part has failed at a value, so that the query runs as a whole."""
        with _explained():
            self._open(parent, memory_bytes)
        try:
            with _explained():
                self._tables = Tables(self._connection)
                kinds = ([column.kind for column in it.columns] for it in self._inputs)
                self._sources = [SourceRows(self._tables, each) for each in kinds]
                self._compile()
            self._check_key()
        except BaseException:
            self.close()
            raise

    def _open(self, parent: Path | None, memory_bytes: int | None) -> None:
        if parent is not None:
            owners.make_folders(parent)
        self.folder = Path(mkdtemp(prefix="aegis-view-", dir=parent))
        self._remove_files = weakref.finalize(self, shutil.rmtree, self.folder, ignore_errors=True)
        owners.give(self.folder)
        settings = {**SETTINGS, "threads": 1, "temp_directory": str(self.folder / "spill")}
        if memory_bytes is not None:
            settings["memory_limit"] = f"{memory_bytes} bytes"
        self._connection = duckdb.connect(config=settings)
        if parent is not None:
            path = str(self.folder / "tables.duckdb").replace("'", "''")
            self._connection.execute(
                f"ATTACH '{path}' (ROW_GROUP_SIZE {GROUP_ROWS}, RECOVERY_MODE 'no_wal_writes');"
                " USE tables; PRAGMA disable_checkpoint_on_shutdown"
            )
        self._connection.execute(
            f"SET dynamic_or_filter_threshold = {LISTED_KEYS}; SET TimeZone = 'UTC';"
            f" SET disabled_optimizers = '{_SLOW_OPTIMIZERS}'; SET enable_progress_bar = false;"
            " SET enable_external_access = false"
        )

    def _check_key(self) -> None:
        names = [column.name for column in self.results]
        for name in self._view.key:
            if name not in names:
                others = listed(name, names).removesuffix(".")
                raise ViewError(f"It has no column {name!r} for its key; {others}")
        if not self._view.key and ROW in names:
            raise ViewError(f"Its key is called {ROW}; rename that column, or give it as key=")

    def close(self) -> None:
        self._connection.close()
        self._remove_files()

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
        paths = [*(source.path for source in self._view.sources), [clock.TABLE]]
        for path, rows, given in zip(paths, self._sources, self._inputs, strict=False):
            names = [column.name or "#none" for column in given.columns]
            name = compiler.define(".".join(path), Source(rows, names))
            for query in queries.values():
                point_to(query, path, name)
        for view in [*queries]:
            source = compiler.source(queries.pop(view))
            name = compiler.define(view, source)
            for query in queries.values():
                point_to(query, [view], name)
        self._result = source.relation
        self._relations = [it for it in in_order(self._result) if it not in self._sources]
        needed = {each for it in self._relations for each in it.inputs if it.needs_table(each)}
        for relation in self._relations:
            if relation not in needed:
                relation.give_up_table()
        types = self._tables.types(
            f"SELECT {', '.join(self._result.columns)} FROM {self._result.name}"
        )
        spelled = {name.lower(): name for name in self._view.key}
        names = [spelled.get(name.lower(), name) for name in source.columns]
        self.results = [*map(Outgoing.of, names, types)]
        self.header = header_of([*zip(names, map(str, types), strict=True)])

    # ---- changes

    def load(self, side: int, rows: Mapping[bytes, Any]) -> None:
        """Add rows of an input by their encoded keys, before the first `refresh`."""
        if rows:
            with self._naming_bad_row(side, rows):
                self._load(side, rows)

    def _load(self, side: int, rows: Mapping[bytes, Any]) -> None:
        with _explained():
            arrays = self._inputs[side].arrays([*rows.values()])
            self._sources[side].load([*arrays, pa.array(rows, pa.binary())])

    def add(self, side: int, changes: Sequence[Replaced]) -> None:
        """Collect changes of an input."""
        given = self._inputs[side]
        stored = {name: old for name, old, _ in reversed(changes)}
        removed = {}
        added = {}
        for name, new in {name: new for name, _, new in changes}.items():
            old = None if (data := stored[name]) is None else unpack(data)
            if old is None or new is None or given.differs(old, new):
                if old is not None:
                    removed[name] = old
                if new is not None:
                    added[name] = new
        if removed or added:
            with self._naming_bad_row(side, added), _explained():
                arrays = given.arrays([*removed.values(), *added.values()])
                arrays.append(pa.array([*removed, *added], pa.binary()))
                arrays.append(pa.array([-1] * len(removed) + [1] * len(added), pa.int32()))
                self._sources[side].add(arrays)

    @contextmanager
    def _naming_bad_row(self, side: int, rows: Mapping[bytes, Any]) -> Iterator[None]:
        """DuckDB converts whole columns, so its errors name no row of a captured table."""
        try:
            yield
        except ViewError:
            if rows and isinstance(self._inputs[side], TableInput):
                self._fail_at_bad_row(side, [*rows.items()])
            raise

    def _fail_at_bad_row(self, side: int, rows: Sequence[tuple[bytes, Any]]) -> None:
        """Bisect. What this loads does no harm, since the database is closed after an error."""
        try:
            self._load(side, dict(rows))
        except ViewError as error:
            if len(rows) == 1:
                key, _ = split_key(rows[0][0])
                table = ".".join(self._view.sources[side].path)
                raise ViewError(f"{error}, in row {key!r:.80} of {table}") from error
            middle = len(rows) // 2
            self._fail_at_bad_row(side, rows[:middle])
            self._fail_at_bad_row(side, rows[middle:])

    def set_time(self, now_ms: int) -> None:
        """Collect a change of the clock, for a view that uses it."""
        row = {clock.COLUMN: moment_of(now_ms)}
        self.add(len(self._view.sources), [(b"", self._time, row)])
        self._time = pack(row)

    def refresh(self) -> tuple[bool, Iterator[Page]]:
        """Bring the result up to date. Returns whether these are all of its rows, or else how they
        have changed: in the order of their keys, and with the removed ones first."""
        with _explained():
            changed = self._take_changes()
            try:
                is_whole = self._follow(changed)
            except duckdb.Error as error:
                # The query itself may never look at the value at which a part has failed.
                if self._has_failed or isinstance(error, _OF_THE_MACHINE):
                    raise
                self._has_failed = True
                self._is_filled = False
                self._compile()
                is_whole = self._follow(changed)
                text = "View %s is recomputed at each change until its next start. %s"
                LOG.warning(text, self._view.queries[-1][0], sentence_of(error))
        if is_whole:
            return True, self._pages(self._result.delta)
        if self._result not in changed:
            return False, iter(())
        names = [result.name for result in self.results]
        order = [*(f"c{names.index(name)}" for name in self._view.key), "w"]
        return False, self._pages(f"{self._result.delta} ORDER BY {', '.join(order)}")

    def _take_changes(self) -> set[Relation]:
        if self._is_filled:
            return {source for source in self._sources if source.refresh(())}
        for source in self._sources:
            source.fill()
        return set()

    def _follow(self, changed: set[Relation]) -> bool:
        """Add the relations that change to the set. Returns whether all were computed anew; then
        the result's delta has all rows."""
        if self._is_filled:
            for relation in self._relations:
                if not changed.isdisjoint(relation.inputs) and relation.refresh(changed):
                    changed.add(relation)
            return False
        for relation in self._relations:
            relation.fill()
        self._tables.store(self._result.delta, f"SELECT *, 1 AS w FROM {self._result.rows()}")
        self._is_filled = True
        return True

    def _pages(self, source: str) -> Iterator[Page]:
        names = [result.name for result in self.results]
        columns = self._result.columns
        selected = ", ".join(map(Outgoing.selected, self.results, columns))
        texts = f"encode(to_json([{', '.join(f'{it}::VARCHAR' for it in columns)}])::VARCHAR)"
        with _explained():
            query = self._connection.sql(f"SELECT w, {texts}, {selected} FROM {source}")
            for batch in query.to_arrow_reader(STREAM_PAGE_ROWS):
                weights, values, *arrays = batch.columns
                rows = zip(*map(Outgoing.values, self.results, arrays), strict=True)
                named = (dict(zip(names, row, strict=True)) for row in rows)
                yield [*map(Result, weights.to_pylist(), named, values.to_pylist())]


@contextmanager
def _explained() -> Iterator[None]:
    """Raises `ViewError`, and `StorageFailed` for what no other row or query would mend."""
    try:
        yield
    except duckdb.OutOfMemoryException as error:
        raise StorageFailed("A view needs more memory than it has. Raise view_memory.") from error
    except (duckdb.IOException, OSError) as error:
        raise StorageFailed(f"The files of a view cannot be used: {sentence_of(error)}") from error
    except (duckdb.Error, ValueError, OverflowError, RecursionError, pa.ArrowException) as error:
        raise ViewError(_OWN_NAME.sub("", sentence_of(error)).rstrip(".!")) from error
