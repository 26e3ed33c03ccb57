"""Writes the rows of a table sink's pages, and finds those that the database rejects."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from aegis_cluster.databases.errors import ErrorCategory, classify, sqlstate_of, wrap_error
from aegis_cluster.errors import Misuse, SourceError
from aegis_cluster.stream.sinks.managed_tables import ManagedTables, default_key
from aegis_cluster.stream.sinks.rejections import Change, Rejection
from aegis_cluster.stream.sinks.table_checks import require_windows
from aegis_cluster.stream.sinks.table_sink import WINDOW_COLUMNS, key_columns

if TYPE_CHECKING:
    from aegis_cluster.cdc.targets.rows import RowWriter
    from aegis_cluster.stream.sinks.targets import Row, SinkTarget
    from aegis_cluster.stream.sinks.write_table_step import WriteTableStep


class KeyMismatch(Exception):
    """A stored key does not fit the key columns of its table."""

    def __init__(self, error: Misuse) -> None:
        self.error = error


class CurrentChange(NamedTuple):
    """The change that is being written by itself, and its row with all columns."""

    change: Change
    row: Row


class PageWriter:
    """Writes pages within one transaction.

    current: after an error, the change that has caused it, if that is known.
    rejections: the changes that were skipped.
    """

    def __init__(
        self, target: SinkTarget, rows: RowWriter, tables: ManagedTables, application_id: str
    ) -> None:
        self._target = target
        self._rows = rows
        self._tables = tables
        self._application = application_id
        self._changes_by_key: dict[str, Change] = {}
        self.current: CurrentChange | None = None
        self.rejections: list[Rejection] = []
        self.written_steps: set[WriteTableStep] = set()

    def write(
        self, step: WriteTableStep, page: bytes, failure_id_of: Callable[[Row], str] | None
    ) -> None:
        """Write one page. Raises `KeyMismatch`.

        failure_id_of: if given, each change is written by itself, and gets its id from its key.
        """
        changes = step.changes_in(page)
        names = self._key_names(step, changes[0][0])
        key_names = [name for name in names if not (step.is_windowed and name in WINDOW_COLUMNS)]
        rows = [_with_key_columns(key_names, key, row) for key, row in changes]
        unique = self._tables.unique_key(step, names)
        convert = self._target.fit_table(step.sink, rows, unique, step.expected(key_names))
        self._tables.allow_long_keys(step, (key for key, row in changes if row is not None))
        write = partial(self._write_row, step, names, convert)
        # Deletes come first, since they may free the values of a unique column.
        for is_delete in (True, False):
            for row, (key, value) in zip(rows, changes, strict=True):
                if (value is None) is not is_delete:
                    continue
                if failure_id_of is None:
                    write(row, is_delete)
                    continue
                columns = {name: row[name] for name in names}
                change = Change(step, failure_id_of(columns), key, value)
                if not self._write_alone(change, row, partial(write, row, is_delete)):
                    # A skipped row is absent, so its last value must not stay.
                    self._failure_of(partial(write, columns, is_delete=True))
        self.written_steps.add(step)

    def write_last(self, table: str, row: Mapping[str, Any], key: Mapping[str, Any]) -> None:
        """Write a row that conflicts with others in any order."""
        change = self._changes_by_key[repr((table, key))]
        self._write_alone(change, dict(row), partial(self._rows.upsert, table, row, key))

    def _key_names(self, step: WriteTableStep, key: Any) -> Sequence[str]:
        sink = step.sink
        more = WINDOW_COLUMNS if step.is_windowed else ()
        table_key = self._target.key_of(sink.table)
        if step.is_windowed:
            require_windows(self._target, sink.table, self._application)
        key_names = default_key(len(key)) if isinstance(key, tuple) else ["key"]
        return sink.key or table_key or [*key_names, *more]

    def _write_row(
        self,
        step: WriteTableStep,
        key_names: Sequence[str],
        convert: Callable[[Row], Row],
        row: Row,
        is_delete: bool,
    ) -> None:
        table = step.sink.table
        may_be_incomplete = step.may_be_incomplete(row)
        row = convert(row)
        if may_be_incomplete and self._target.has_row(table, {n: row[n] for n in key_names}):
            return
        if self.current is not None:
            self.current = CurrentChange(self.current.change, row)
        if is_delete:
            self._rows.delete(table, row, is_exact=True)
            return
        key = {name: row[name] for name in key_names}
        if self._tables.is_hashed(table):
            self._rows.delete(table, key)
            self._rows.insert(table, row)
            return
        self._rows.upsert(table, row, key)
        if self.current is not None:
            self._changes_by_key[repr((table, key))] = self.current.change

    def _write_alone(self, change: Change, row: Row, write: Callable[[], None]) -> bool:
        """Write one change. Return False if the change is rejected and skipped. Raises the error of
        one that may not be skipped."""
        self.current = CurrentChange(change, row)
        error = self._failure_of(write)
        if error is not None and change.step.view and change.row is None and _is_bad_value(error):
            error = None  # no row has a key that the table cannot hold
        if error is not None:
            if not change.may_be_skipped:
                raise error
            why = error if isinstance(error, SourceError) else wrap_error(error, self._target.name)
            self.rejections.append(Rejection(change, why))
        self.current = None
        return error is None

    def _failure_of(self, write: Callable[[], None]) -> Exception | None:
        """Write a row, or undo that and return its error. Raises errors that no row has caused."""
        self._target.execute("SAVEPOINT aegis_change", ())
        try:
            write()
            self._target.execute("RELEASE aegis_change", ())  # which sends the row
        except Exception as error:
            if classify(error) is not ErrorCategory.ROW:
                self.current = None
                raise
            self._target.execute("ROLLBACK TO aegis_change", ())
            self._target.execute("RELEASE aegis_change", ())
            return error
        return None


def _with_key_columns(key_names: Sequence[str], key: Any, row: Row | None) -> Row:
    known = {name: row[name] for name in key_names if row and row.get(name) is not None}
    try:
        columns = key_columns(key_names, key, known)
    except Misuse as error:
        raise KeyMismatch(error) from None
    return columns | (row or {}) | columns


def _is_bad_value(error: Exception) -> bool:
    return isinstance(error, ValueError) or sqlstate_of(error).startswith("22")
