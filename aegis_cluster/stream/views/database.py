"""Holds the tables of a task's views in one file of DuckDB.

DuckDB writes no WAL for this file, so it changes only by a checkpoint, which is atomic. `save`
takes one, with the positions of all inputs in it. After a crash the file is as it was last saved.

Its methods block; one caller at a time may use them.

A plan keeps one view's result, as relations: the parts of its query, each with a table.
"""

from __future__ import annotations

import shutil
from collections.abc import Collection, Mapping, Sequence
from contextlib import closing, suppress
from functools import lru_cache
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from weakref import WeakValueDictionary

import duckdb
import msgspec

from aegis_cluster import versions
from aegis_cluster.host import owners
from aegis_cluster.query.trees import SETTINGS
from aegis_cluster.stream.views.failures import FileFailed, explained
from aegis_cluster.stream.views.failures import ViewError as ViewError
from aegis_cluster.stream.views.inputs import TableInput
from aegis_cluster.stream.views.query_plan import PlanState, QueryPlan
from aegis_cluster.stream.views.relations import ROW_GROUP_SIZE, Relation, Tables
from aegis_cluster.stream.views.sources import ArrowSlot, SharedTable, TableState
from aegis_cluster.stream.views.values import InputColumn, OutputColumn, literal

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.stream.tables.specs import View
    from aegis_cluster.stream.views.input_log import LogPosition
    from aegis_cluster.stream.views.inputs import Input

LISTED_KEYS: Final = 500
"""Up to so many keys of a join skip row groups one by one, and more only by their range."""
_UNSAFE_OPTIMIZERS: Final = "row_group_pruner,statistics_propagation,partitioned_execution"
"""Optimizers that draw conclusions from the statistics of row groups, which include deleted rows.
With the first, DuckDB 2.0 answers `ORDER BY … LIMIT` wrongly once a saved top row is deleted."""
_SLOW_OPTIMIZERS: Final = "compressed_materialization,common_subplan"
"""Optimizers that cost a small change more time than they save."""
_FREED_BYTES_KEPT: Final = "32MiB"
"""DuckDB gives larger amounts back to the system, so that a sort leaves no peak behind."""
_LAYOUT: Final = 2
"""Raise this number when stored values change their meaning. A file with another is rebuilt."""
_WRITER: Final = f"aegis-cluster {versions.PROGRAM}, layout {_LAYOUT}, DuckDB {duckdb.__version__}"
_BY_PATH: Final[WeakValueDictionary[Path, ViewDatabase]] = WeakValueDictionary()
"""A process can open a file only once. Since a worker locks its folder, an earlier database of the
same path belongs to one that was abandoned."""

Examples = dict[str, list[tuple[int, int]]]
"""For each topic of a view, the ranges of the messages from which its columns were inferred."""


class BoundView(NamedTuple):
    """A view that fits its tables.

    way: how it follows changes, in words.
    """

    columns: Sequence[OutputColumn]
    way: str


@lru_cache(maxsize=256)
def bind_view(view: View, columns: tuple[tuple[InputColumn, ...], ...]) -> BoundView:
    """Check a view without any rows. Raises `ViewError`.

    columns: those of each input.
    """
    with closing(ViewDatabase()) as database:
        inputs = [
            (database.table(str(at), TableInput(declared)), declared)
            for at, declared in enumerate(columns)
        ]
        plan = database.plan(view, inputs)
        return BoundView(plan.results, "; ".join(plan.notes) or "incremental")


class _Saved(msgspec.Struct):
    """The saved states of a file's tables, by the prefixes of their names.

    writer: another one may compile or hash in another way.
    next_id: for the rows of relations.
    """

    writer: str = _WRITER
    next_id: int = 1
    tables: dict[str, TableState] = {}
    plans: dict[str, PlanState] = {}
    examples: Examples = {}


class ViewDatabase:
    """The tables of some views. Its methods raise `ViewError` or `StorageFailed`.

    path: that of its file, which it replaces if that is of no use; None: it stays in memory.
    memory_bytes: the limit for DuckDB, which keeps the rest in files.
    """

    def __init__(self, path: Path | None = None, memory_bytes: int | None = None) -> None:
        self._path = path
        self._memory_bytes = memory_bytes
        self._tables: dict[str, SharedTable] = {}
        self._plans: dict[str, QueryPlan] = {}
        self._connection: Any = None
        if path is not None:
            if earlier := _BY_PATH.get(path):
                earlier.close()
            _BY_PATH[path] = self
        saved = None
        if path is not None and path.exists():
            with suppress(FileFailed, ViewError), explained():
                saved = self._open()
        self.is_restored = saved is not None
        self._saved = saved or _Saved()
        with explained():
            if saved is None:
                self.destroy()
                self._open()
            self._prepare()

    def _open(self) -> _Saved | None:
        settings = {**SETTINGS, "threads": 1, "temp_directory": ""}
        if self._memory_bytes is not None:
            settings["memory_limit"] = f"{self._memory_bytes} bytes"
        if self._path is not None:
            owners.make_folders(self._path.parent)
            shutil.rmtree(self._spill, ignore_errors=True)
            settings["temp_directory"] = str(self._spill)
        self._connection = duckdb.connect(config=settings)
        # Runs the statements that belong to no single view or input.
        self._own = Tables(self._connection, "")
        if self._path is not None:
            options = f"ROW_GROUP_SIZE {ROW_GROUP_SIZE}, RECOVERY_MODE 'no_wal_writes'"
            self._own.run(
                "PRAGMA disable_checkpoint_on_shutdown; SET checkpoint_threshold = '1000TB';"
                f" ATTACH {literal(str(self._path))} AS tables ({options}); USE tables"
            )
            # Under root, hand the file to the owner of its directory.
            owners.give(self._path)
        self._own.run("CREATE TABLE IF NOT EXISTS saved (state BLOB)")
        for (data,) in self._own.ask("FROM saved"):
            saved = msgspec.msgpack.decode(data, type=_Saved)
            return saved if saved.writer == _WRITER else None
        return None

    def _prepare(self) -> None:
        self._own.run(
            f"SET dynamic_or_filter_threshold = {LISTED_KEYS}; SET TimeZone = 'UTC';"
            f" SET disabled_optimizers = '{_UNSAFE_OPTIMIZERS},{_SLOW_OPTIMIZERS}';"
            " SET enable_progress_bar = false; SET enable_external_access = false;"
            f" SET allocator_bulk_deallocation_flush_threshold = '{_FREED_BYTES_KEPT}';"
            f" CREATE TEMPORARY SEQUENCE ids START {self._saved.next_id}"
        )
        # Statements read Arrow tables through this one registered object.
        self._slot = ArrowSlot(self._connection)
        self._forget_state()

    @property
    def _spill(self) -> Path:
        assert self._path is not None
        return self._path.with_suffix(".spill")

    def close(self) -> None:
        """Give up all changes since the last `save`."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def destroy(self) -> None:
        """Close it, and delete its file."""
        self.close()
        if self._path is not None:
            self._path.unlink(missing_ok=True)

    # ---- what it holds

    @property
    def examples(self) -> Examples:
        """The examples that were saved, until `keep_only`."""
        return self._saved.examples

    def table(self, name: str, given: Input) -> SharedTable:
        """Return the table with the columns of an input; an empty one if there is none."""
        prefix = _prefix("t", name, given.columns)
        if prefix not in self._tables:
            with explained():
                tables = Tables(self._connection, prefix)
                state = self._saved.tables.get(prefix)
                self._tables[prefix] = SharedTable(tables, self._slot, given, state)
        self._tables[prefix].input = given
        return self._tables[prefix]

    def plan(
        self, view: View, inputs: Sequence[tuple[SharedTable, Sequence[InputColumn]]]
    ) -> QueryPlan:
        """Return the plan of a view over some columns of its tables."""
        read = [(table.name, columns) for table, columns in inputs]
        prefix = _prefix("v", view.queries, view.sources, view.key, bool(view.refresh_ms), read)
        if prefix not in self._plans:
            state = self._saved.plans.get(prefix)
            if state is None:
                with explained():
                    Tables(self._connection, prefix).drop_all()
            self._plans[prefix] = QueryPlan(self._connection, prefix, view, inputs, state)
        return self._plans[prefix]

    def keep_only(self, tables: Collection[SharedTable], plans: Collection[QueryPlan]) -> None:
        """Drop all other tables, also those of earlier runs."""
        self._tables = {name: table for name, table in self._tables.items() if table in tables}
        self._plans = {name: plan for name, plan in self._plans.items() if plan in plans}
        self._saved = _Saved()
        with explained():
            self._own.drop_all(but=["saved", ArrowSlot.NAME, *self._tables, *self._plans])

    # ---- its file

    def _relations(self) -> list[Relation]:
        # A plan without a checksum has no result.
        plans = (plan for plan in self._plans.values() if plan.checksum is not None)
        return [
            *self._tables.values(),
            *(relation for plan in plans for relation in plan.relations),
        ]

    @property
    def is_written(self) -> bool:
        return all(relation.is_written for relation in self._relations())

    def write(self) -> None:
        """Apply the deltas that no result has had to wait for."""
        for relation in self._relations():
            relation.write()

    @property
    def needs_sorting(self) -> bool:
        return any(relation.needs_sorting for relation in self._relations())

    def save(self, positions: Mapping[SharedTable, LogPosition], examples: Examples) -> None:
        """Write its tables to its file, and sort those that need it.

        positions: for each table, that of its last change, which has to be committed.
        """
        with explained():
            self.write()
            if self.needs_sorting:
                self._note_state(positions, examples)  # sorting takes checkpoints, too
                for relation in self._relations():
                    if relation.needs_sorting:
                        relation.sort()
            self._note_state(positions, examples)
            self._own.run("CHECKPOINT")
            self._forget_state()
        for table, position in positions.items():
            table.saved = position

    def _note_state(self, positions: Mapping[SharedTable, LogPosition], examples: Examples) -> None:
        saved = _Saved(next_id=self._own.run("SELECT nextval('ids')"), examples=examples)
        saved.tables = {
            name: table.state_at(positions[table]) for name, table in self._tables.items()
        }
        saved.plans = {name: state for name, plan in self._plans.items() if (state := plan.state())}
        self._forget_state()
        self._connection.execute("INSERT INTO saved VALUES (?)", [msgspec.msgpack.encode(saved)])

    def _forget_state(self) -> None:
        """Let a checkpoint that DuckDB might take by itself leave a file that is of no use."""
        self._own.run("CREATE OR REPLACE TABLE saved (state BLOB)")


def _prefix(kind: str, *parts: object) -> str:
    return f"{kind}{blake2b(repr(parts).encode(), digest_size=8).hexdigest()}_"
