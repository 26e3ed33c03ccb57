"""Creates the tables of sinks, and keeps those of views in step with their queries.

The rule it protects: what a user has added to a table stays, and so do its readers' privileges.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from aegis_cluster.cdc.names import quoted
from aegis_cluster.databases.errors import error_line, is_driver_error, is_unavailable

if TYPE_CHECKING:
    from aegis_cluster.stream.sinks.table_sink import TableSink
    from aegis_cluster.stream.sinks.targets import SinkTarget
    from aegis_cluster.stream.sinks.write_table_step import WriteTableStep

LOG = logging.getLogger(__name__)


class ManagedTables:
    """The tables of one target. All changes are made within the caller's transaction."""

    def __init__(self, target: SinkTarget) -> None:
        self._target = target
        self._is_hashed: dict[str, bool] = {}
        self._checked_shapes: dict[str, object] = {}
        self._absent_rows: WeakKeyDictionary[WriteTableStep, int] = WeakKeyDictionary()
        """How many rows a table has lacked although all were written, as a trigger may cause."""

    def clear_cache(self) -> None:
        """Forget the tables' definitions, whose changes a rollback may have undone."""
        self._is_hashed = {}
        self._checked_shapes = {}

    def create_if_known(self, step: WriteTableStep) -> None:
        """Create the table before its first row, which may never come."""
        sink = step.sink
        shape = step.shape
        names = sink.key or self._target.key_of(sink.table) or default_key(len(shape.key or ()))
        expected = step.expected(names)
        has_known_columns = shape.is_whole or shape.value is not None
        has_typed_key = all(expected.get(name) and expected[name].connector for name in names)
        unique = self.unique_key(step, names)
        if has_known_columns and names and has_typed_key:
            self._target.fit_table(sink, [], unique, expected, more=[*expected])
        elif sink.key and {*sink.key} <= sink.columns.keys():
            self._target.fit_table(sink, [], sink.key, expected)

    # ---- long keys

    def is_hashed(self, table: str) -> bool:
        """Whether `unique_key` has found hash indexes in the place of a unique constraint."""
        return self._is_hashed.get(table, False)

    def unique_key(self, step: WriteTableStep, names: Sequence[str]) -> Sequence[str]:
        """Return the columns on which a step's table needs a unique constraint."""
        table = step.sink.table
        if step.view is not None and table not in self._is_hashed:
            self._is_hashed[table] = self._target.hashed_key(table) is not None
        return () if self.is_hashed(table) else names

    def allow_long_keys(self, step: WriteTableStep, keys: Iterable[Any]) -> None:
        table = step.sink.table
        if step.view is not None and not self.is_hashed(table):
            self._is_hashed[table] = self._target.hash_key_if_long(step.sink, keys)

    # ---- after an edit of a view's query

    def has_outdated_key(self, step: WriteTableStep) -> bool:
        return self._may_be_outdated(step) and self._outdated_key(step.sink) is not None

    def prepare_rewrite(self, step: WriteTableStep, *, empty: bool) -> None:
        """Give the table of a view its present key and columns, before it gets all rows again."""
        sink = step.sink
        old_key = self._outdated_key(sink) if step.may_migrate else None
        if (empty and not sink.keep_rows) or old_key is not None:
            self._target.empty([sink.table])
        if old_key is not None:
            LOG.info("Table %s gets the key (%s).", sink.table, ", ".join(sink.key))
            self._target.replace_key(sink, step.expected(sink.key))
        self.create_if_known(step)
        self.drop_outdated_columns(step, old_key or ())

    def drop_outdated_columns(self, step: WriteTableStep, old_key: Sequence[str] = ()) -> None:
        """Drop the columns that a sink has added to its table, and no longer has."""
        if not self._may_be_outdated(step):
            return
        target = self._target
        table = step.sink.table
        if target.is_managed(table):
            written = dict.fromkeys([*step.columns, *old_key, *target.marked_columns(table)])
            kept = {*map(target.spelled, [*step.shape.fields, *step.sink.key])}
            outdated = [name for name in written if target.spelled(name) not in kept]
            for column in target.present(table, outdated) if outdated else ():
                self._drop_or_clear(table, column)
        self._checked_shapes[table] = step.shape

    def _may_be_outdated(self, step: WriteTableStep) -> bool:
        return step.may_migrate and self._checked_shapes.get(step.sink.table) != step.shape

    def _outdated_key(self, sink: TableSink) -> list[str] | None:
        """Return the key of a table that the sink has created, unless that is its present one."""
        target = self._target
        if not target.is_managed(sink.table):
            return None
        key = target.managed_key(sink.table)
        return None if {*map(target.spelled, key)} == {*map(target.spelled, sink.key)} else key

    def _drop_or_clear(self, table: str, column: str) -> None:
        """Drop a column, or set it to NULL if something of the user's depends on it."""
        target = self._target
        target.execute("SAVEPOINT aegis_column", ())
        try:
            target.drop_column(table, column)
            LOG.info("Table %s no longer has the column %s.", table, column)
        except Exception as error:
            if not is_driver_error(error) or is_unavailable(error):
                raise
            target.execute("ROLLBACK TO aegis_column", ())
            name = quoted(column)
            clear = f"UPDATE {target.named(table)} SET {name} = NULL WHERE {name} IS NOT NULL"
            target.execute(clear, ())
            text = "Table %s keeps the column %s, with nulls: %s."
            LOG.warning(text, table, column, error_line(error))
        target.execute("RELEASE aegis_column", ())

    # ---- rows that others have deleted

    def has_lost_rows(self, step: WriteTableStep, wanted: int, *, is_rewritten: bool) -> bool:
        """Count the rows of a view's table, and warn if something else has deleted some."""
        table = step.sink.table
        ((count,),) = self._target.ask(f"SELECT count(*) FROM {self._target.named(table)}")
        if is_rewritten:
            self._absent_rows[step] = wanted - count
            return False
        may_skip = step.context.on_error != "stop" or step.context.skips
        if wanted - count <= max(0, self._absent_rows.get(step, 0)) or (may_skip and count):
            return False
        text = "Table %s has only %s of its %s rows, so they are written again."
        LOG.warning(text, table, f"{count:,}", f"{wanted:,}")
        return True


def default_key(count: int) -> list[str]:
    """Return the names of the key's columns, for a sink that gives none."""
    return ["key"] if count == 1 else [f"key_{n + 1}" for n in range(count)]
