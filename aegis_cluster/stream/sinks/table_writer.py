"""Applies the changes of table sinks, in numbered batches ("pages"), to one target database.

The database's table of offsets has the number of pages from each task, and the *history* that these
belong to. A new history, as after a reset, begins with an empty table, except for the rows that
cannot be computed again.
A step is a sink's operator in one task, and its log is its stored pages. The table of a view is
written again from the view's stored rows whenever it cannot be continued.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote
from weakref import WeakKeyDictionary

from aegis_cluster.cdc.names import quoted
from aegis_cluster.cdc.targets.postgres import PostgresTarget
from aegis_cluster.cdc.targets.rows import RowWriter, is_conflict
from aegis_cluster.cdc.targets.sqlite import SQLiteTarget
from aegis_cluster.cdc.targets.target import OFFSETS, PLACEHOLDER
from aegis_cluster.databases.address import SEARCH_PATH, Address
from aegis_cluster.databases.errors import ErrorCategory, classify, sqlstate_of, wrap_error
from aegis_cluster.errors import Misuse, ProcessingFailed, SourceError, SourceUnavailable
from aegis_cluster.host.loop_thread import in_thread_to_end
from aegis_cluster.ids import TopicPartition
from aegis_cluster.limits import MIB
from aegis_cluster.stream.common.advice import RESET_CAVEAT
from aegis_cluster.stream.common.failure_ids import how_to_skip, result_id
from aegis_cluster.stream.event_time import moment_of
from aegis_cluster.stream.sinks import managed_tables, sql_types
from aegis_cluster.stream.sinks.rejections import Change, OnRejected, Rejection
from aegis_cluster.stream.sinks.table_sink import WINDOW_COLUMNS, key_columns
from aegis_cluster.stream.sinks.write_table_step import NeedsAllTasks
from aegis_cluster.stream.stores.state import NO_TIME, key_bytes

if TYPE_CHECKING:
    from aegis_cluster.cdc.targets.target import Target
    from aegis_cluster.databases.positions import RecentWrites
    from aegis_cluster.stream.sinks.table_sink import TableSink
    from aegis_cluster.stream.sinks.write_table_step import WriteTableStep

Confirm = Callable[[TopicPartition], Awaitable[None]]
"""A function that raises `MemberFenced` unless this worker still has a partition."""

LOG = logging.getLogger(__name__)
HISTORY: Final = -1
"""Takes the place of a partition's number in the table of offsets."""
_ALL_ROWS: Final = -1
"""Takes the place of a page's number while a table is written again."""


class _Restart(Exception):
    """The transaction has to begin again, with a finding about each of some steps."""

    def __init__(self, step: WriteTableStep, finding: Any) -> None:
        self.steps = {step: finding}


class _Mismatch(_Restart):
    """The log of a step does not go on at the history and number that the database has."""


class _Lost(SourceError):
    """The database lacks pages that cannot be written again."""


class _Rewrite(_Restart):
    """The table of a view needs all rows again. The finding is whether to empty it first."""


class TableWriter:
    """One connection to a database.

    recent: the pages that the worker has written last.
    on_rejected: gets the rows that a transaction leaves out, before it commits.
    """

    def __init__(
        self,
        place: Address,
        application_id: str,
        histories: Mapping[str, int],
        recent: RecentWrites[bytes],
        on_rejected: OnRejected,
    ) -> None:
        self._on_rejected = on_rejected
        self._application = application_id
        self._histories = histories
        self._recent = recent
        self._target = target_of(place)
        self._rows = RowWriter(self._target)
        self._is_open = False
        self._next = 0
        self._confirmed: dict[WriteTableStep, object] = {}
        """The state that the database had for a step, before the group confirmed its task."""
        self._again: dict[WriteTableStep, list[tuple[range, bytes]]] = {}
        """The pages that the database has lost."""
        self._changed: set[WriteTableStep] = set()
        """The steps whose rows this transaction has written."""
        self._one_by_one = False
        self._at: tuple[Change, dict[str, Any]] | None = None
        """The change that is being written one by one, with all its columns."""
        self._checks_at_once = False
        """Whether deferred constraints are checked with each row."""
        self._by_key: dict[str, Change] = {}
        """The changes that were written one by one, by table and key columns."""
        self._rejected: list[Rejection] = []
        self._reported: set[str] = set()
        self._rewrites: dict[WriteTableStep, bool] = {}
        """The arguments of each `_Rewrite` of this write."""
        self._hashed: dict[str, bool] = {}
        """For the tables of views, whether they have a `hashed_key`."""
        self._migrated: dict[str, object] = {}
        """The columns and key (`shape`) for which each table was checked, on this connection."""
        self._absent: WeakKeyDictionary[WriteTableStep, int] = WeakKeyDictionary()
        """How many rows a table has lacked although all were written, as a trigger may cause."""

    def close(self) -> None:
        self._is_open = False
        self._hashed = {}
        self._migrated = {}
        self._target.close()

    async def write(self, steps: Sequence[WriteTableStep], confirm: Confirm) -> bool:
        """Write all pages that the database lacks, in one transaction. Returns whether it had lost
        some. Raises `SourceUnavailable`, `ProcessingFailed`, and the errors of `confirm`."""
        try:
            await self._write(steps, confirm)
        except (SourceError, Misuse) as error:
            failed = [self._at[0].step] if self._at else steps
            names = ", ".join(sorted({step.node.name for step in failed}))
            where = await in_thread_to_end(partial(self._after_failure, error))
            text = f"{names} cannot write to {self._target.name}. {error}{where}"
            skip = {"skip": self._at[0].failure_id} if self._at else {}
            raise ProcessingFailed(text, step=failed[0].node.name, **skip) from error
        for step in steps:
            step.written = step.end
        again = self._again
        self._again = {}
        return bool(again)

    def _after_failure(self, error: Exception) -> str:
        """Return where a rejected row is, and how to go on."""
        column = None
        with suppress(SourceError, SourceUnavailable), closing(self):
            if isinstance(error, _Lost) and error.details:
                with ExitStack() as transaction:  # so that a reset may empty the table
                    self._begin(transaction)
                    self._target.move_offset(
                        error.details["key"], HISTORY, error.details["history"]
                    )
            elif self._at is not None and isinstance(self._target, PostgresTarget):
                column = self._target.unfit_column(self._at[0].step.sink.table, self._at[1])
        if self._at is None:
            return ""
        change = self._at[0]
        place = f"the column {column} of " if column else ""
        advice = "Alter the table" + (
            ", or correct the row" if change.step.view else " and start again"
        )
        return (
            f" See {place}{Rejection(change, error)}. {advice}."
            f" {how_to_skip(self._application, change.failure_id)}"
        )

    async def _write(self, steps: Sequence[WriteTableStep], confirm: Confirm) -> None:
        in_any_order = False
        self._confirmed = {}
        self._again = {}
        self._one_by_one = False
        self._checks_at_once = False
        self._reported = set()
        self._rewrites = {}
        while True:
            self._at = None
            self._by_key = {}
            self._rejected = []
            try:
                return await self._transact(steps, in_any_order)
            except _Mismatch as mismatch:  # a successor of this worker may have gone on
                for step, found in mismatch.steps.items():
                    await confirm(step.context.source)
                    self._confirmed[step] = found
                    self._find_lost(step, *found)
            except _Rewrite as rewrite:
                self._rewrites |= rewrite.steps
            except SourceError as error:
                if not in_any_order and is_conflict(error):
                    in_any_order = True
                elif classify(error) is ErrorCategory.ROW and not self._one_by_one:
                    self._one_by_one = True
                    in_any_order = True  # or a passing conflict would count as a rejection
                elif self._is_deferred(error) and not self._checks_at_once:
                    self._checks_at_once = True
                else:
                    raise

    def _is_deferred(self, error: SourceError) -> bool:
        """Whether a constraint has rejected the commit, instead of a row."""
        is_postgres = isinstance(self._target, PostgresTarget)
        return is_postgres and self._at is None and classify(error) is ErrorCategory.ROW

    def _find_lost(self, step: WriteTableStep, history: int | None, number: int) -> None:
        is_same = history == self._histories.get(step.node.name, 0)
        # A step stores the pages from `first` to `end`; the database had those before `written`.
        lost = range(number if is_same else 0, max(step.first, step.written))
        if not step.is_rejected and (pages := self._recent.covering(_writer_of(step), lost)):
            self._again[step] = pages
            LOG.warning("Table %s has lost commits, which are written again.", step.sink.table)

    def _first_of(self, step: WriteTableStep) -> int:
        """Return the number of the first page that can be written."""
        again = self._again.get(step)
        return again[0][0].start if again else max(step.first, step.written)

    def _pages(self, step: WriteTableStep) -> Iterator[tuple[int, bytes]]:
        if step.view is not None and step in self._rewrites:
            yield from ((_ALL_ROWS, page) for page in step.pages_of(step.view.stored_rows()))
            return
        yield from ((span.start, page) for span, page in self._again.get(step, ()))
        for number in range(max(step.first, step.written), step.end):
            if page := step.page(number):  # later changes may have replaced all of its own
                self._recent.add(_writer_of(step), range(number, number + 1), page, len(page))
                yield number, page

    async def _transact(self, steps: Sequence[WriteTableStep], in_any_order: bool) -> None:
        """Run the transaction in a thread. Only the event loop may read the tasks' state."""
        try:
            with ExitStack() as transaction:
                order = ExitStack()
                calls: list[Callable[[], None]] = [partial(self._begin, transaction)]
                calls.append(partial(self._choose_order, transaction, order, in_any_order))
                size = 0
                for place, step in enumerate(steps, 1):
                    calls.append(partial(self._check_ahead, step, steps[place:]))
                    for number, page in self._pages(step):
                        calls.append(partial(self._apply, step, number, page))
                        if (size := size + len(page)) >= MIB:
                            await in_thread_to_end(partial(_call_all, calls, transaction))
                            calls = []
                            size = 0
                    calls.append(partial(self._finish, step))
                calls.append(order.close)
                if self._one_by_one:
                    await in_thread_to_end(partial(_call_all, calls, transaction))
                    calls = []
                    await self._report()
                await in_thread_to_end(partial(_call_all, [*calls, transaction.close], transaction))
        except BaseException:
            self.close()
            raise

    async def _report(self) -> None:
        if new := [left for left in self._rejected if left.change.failure_id not in self._reported]:
            await self._on_rejected(new)
            self._reported.update(left.change.failure_id for left in new)

    def _begin(self, transaction: ExitStack) -> None:
        if not self._is_open:
            self._target.open()
            self._is_open = True
        transaction.enter_context(self._target.transaction(f"sink:{self._application}"))

    def _choose_order(self, transaction: ExitStack, order: ExitStack, in_any_order: bool) -> None:
        transaction.enter_context(order)
        if self._checks_at_once:
            self._target.execute("SET CONSTRAINTS ALL IMMEDIATE", ())
        if in_any_order:
            write_last = self._write_last if self._one_by_one else None
            order.enter_context(self._rows.in_any_order(write_last))

    def _key(self, sink: TableSink) -> str:
        return _key_of(self._target, sink, self._application)

    def _check_ahead(self, step: WriteTableStep, later: Sequence[WriteTableStep]) -> None:
        """As `_check`, but one restart serves all later tables of the task that need the same."""
        try:
            self._check(step)
        except _Restart as restart:
            for other in (other for other in later if other.context is step.context):
                try:
                    self._check(other)
                except _Restart as further:
                    if type(further) is type(restart):
                        restart.steps |= further.steps
            raise

    def _check(self, step: WriteTableStep) -> None:
        """Find the task's next page for the database, and check that its log goes on there."""
        offsets = offsets_of(self._target, step.sink, self._application)
        history = self._histories.get(step.node.name, 0)
        before = offsets.pop(HISTORY, None)
        self._next = offsets.get(step.context.source.partition, 0)
        is_dropped = offsets and self._target.key_of(step.sink.table) is None
        is_in_log = self._first_of(step) <= self._next <= step.end
        may_be_outdated = step not in self._rewrites and self._is_unchecked(step)
        if may_be_outdated and managed_tables.other_key(self._target, step.sink) is not None:
            raise _Rewrite(step, True)
        if before != history or is_dropped or not is_in_log:
            if self._confirmed.get(step) != (before, self._next):
                raise _Mismatch(step, (before, self._next))
            has_gap = self._first_of(step) or before == history
            if step.can_rewrite and (has_gap or step in self._rewrites):
                self._begin_rewrite(step, history, is_new=before is None)
                return
            self._begin_history(step, before, history)
        if step in self._rewrites:
            self._begin_rewrite(step, history, is_new=False)
        else:
            self._drop_columns(step)

    def _is_unchecked(self, step: WriteTableStep) -> bool:
        """Whether the table of a view may have the key or the columns of an earlier query."""
        return step.may_migrate and self._migrated.get(step.sink.table) != step.shape

    def _drop_columns(self, step: WriteTableStep, *more: str) -> None:
        if self._is_unchecked(step):
            kept = [*step.shape.fields, *step.sink.key]
            managed_tables.drop_columns(self._target, step.sink.table, [*step.columns, *more], kept)
            self._migrated[step.sink.table] = step.shape

    def _begin_rewrite(self, step: WriteTableStep, history: int, *, is_new: bool) -> None:
        """Prepare the table of a view for all its rows.

        is_new: the database does not know that table as the application's.
        """
        target = self._target
        table = step.sink.table
        if is_new and has_rows(target, table) and not step.sink.keep_rows:
            raise foreign_rows(target, table, self._application)
        if step not in self._rewrites:
            text = "Table %s is not where the application has left it, and is written again."
            LOG.warning(text, table)
            raise _Rewrite(step, not is_new)
        old_key = managed_tables.other_key(target, step.sink) if step.may_migrate else None
        if (self._rewrites[step] and not step.sink.keep_rows) or old_key is not None:
            target.empty([table])
        if old_key is not None:
            managed_tables.change_key(target, step.sink, step.expected(step.sink.key))
        self._create_if_known(step)
        self._drop_columns(step, *(old_key or ()))
        target.move_offset(self._key(step.sink), HISTORY, history)
        self._next = _ALL_ROWS

    def _unique_key(self, step: WriteTableStep, names: Sequence[str]) -> Sequence[str]:
        """Return the columns on which its table needs a unique constraint."""
        table = step.sink.table
        if step.view is not None and table not in self._hashed:
            self._hashed[table] = managed_tables.hashed_key(self._target, table) is not None
        return () if self._hashed.get(table) else names

    def _allow_long_keys(self, step: WriteTableStep, keys: Iterable[Any]) -> None:
        target = self._target
        table = step.sink.table
        if step.view is None or not isinstance(target, PostgresTarget) or self._hashed[table]:
            return
        is_long = any(len(key_bytes(key)) > managed_tables.KEY_BYTES_MAX for key in keys)
        if is_long and managed_tables.is_created(target, table):
            managed_tables.index_by_hashes(target, table, step.sink.key)
            self._hashed[table] = True

    def _begin_history(self, step: WriteTableStep, before: int | None, history: int) -> None:
        target = self._target
        table = step.sink.table
        self._next = 0
        is_foreign = before is None and has_rows(target, table)
        if self._first_of(step) or before == history or (is_foreign and step in self._again):
            raise _Lost(
                f"Table {table} is not where the application has left it: it was dropped, or the"
                " database or the cluster was replaced or restored. Stop the workers, and run"
                f" `aegis stream reset {self._application}`, which computes the table again."
                f" {RESET_CAVEAT}",
                **({"key": self._key(step.sink), "history": history} if before is None else {}),
            )
        if is_foreign and not step.sink.keep_rows:
            raise foreign_rows(target, table, self._application)
        if before is not None and not step.may_empty and has_rows(target, table):
            # Emptying the table has to wait for the rows of the other workers.
            raise NeedsAllTasks(step)
        self._create_if_known(step)
        if before is not None:
            _delete_results(target, step)
            delete = f"DELETE FROM {target.named(OFFSETS)} WHERE feed = {PLACEHOLDER}"
            target.execute(delete, [self._key(step.sink)])
        target.move_offset(self._key(step.sink), HISTORY, history)

    def _create_if_known(self, step: WriteTableStep) -> None:
        """Create the table before its first row, which may never come."""
        sink = step.sink
        shape = step.shape
        names = sink.key or self._target.key_of(sink.table) or _default_names(len(shape.key or ()))
        expected = step.expected(names)
        is_described = shape.is_whole or shape.value is not None
        unique = self._unique_key(step, names)
        if (
            is_described
            and names
            and all(expected.get(column) and expected[column].connector for column in names)
        ):
            sql_types.fitted(self._target, sink, [], unique, expected, more=[*expected])
        elif sink.key and {*sink.key} <= sink.columns.keys():
            sql_types.fitted(self._target, sink, [], sink.key, expected)

    def _key_names(self, step: WriteTableStep, key: Any) -> Sequence[str]:
        sink = step.sink
        more = WINDOW_COLUMNS if step.is_windowed else ()
        there = self._target.key_of(sink.table)
        if step.is_windowed:
            require_windows(self._target, sink.table, self._application)
        key_names = _default_names(len(key)) if isinstance(key, tuple) else ["key"]
        return sink.key or there or [*key_names, *more]

    def _apply(self, step: WriteTableStep, number: int, data: bytes) -> None:
        if number < self._next:
            return
        target = self._target
        table = step.sink.table
        page = step.changes_in(data)
        names = self._key_names(step, page[0][0])
        key_names = [name for name in names if not (step.is_windowed and name in WINDOW_COLUMNS)]
        rows = []
        for key, row in page:
            known = {name: row[name] for name in key_names if row and row.get(name) is not None}
            try:
                columns = key_columns(key_names, key, known)
            except Misuse:
                if step.may_migrate and step not in self._rewrites:  # it is an earlier query's key
                    raise _Rewrite(step, True) from None
                raise
            rows.append(columns | (row or {}) | columns)
        unique = self._unique_key(step, names)
        convert = sql_types.converter(target, step.sink, rows, unique, step.expected(key_names))
        self._allow_long_keys(step, (key for key, row in page if row is not None))

        def write(row: dict[str, Any], *, is_delete: bool) -> None:
            may_be_incomplete = step.may_be_incomplete(row)
            row = convert(row)
            if may_be_incomplete and _has_row(target, table, {name: row[name] for name in names}):
                return
            if self._at is not None:
                self._at = self._at[0], row
            if is_delete:
                self._rows.delete(table, row, is_exact=True)
                return
            columns = {name: row[name] for name in names}
            if self._hashed.get(table):
                self._rows.delete(table, columns)
                self._rows.insert(table, row)
                return
            self._rows.upsert(table, row, columns)
            if self._at is not None:
                self._by_key[repr((table, columns))] = self._at[0]

        # Deletes come first, since they may free the values of a unique column.
        for is_delete in (True, False):
            for row, (key, value) in zip(rows, page, strict=True):
                if (value is None) is not is_delete:
                    continue
                if not self._one_by_one:
                    write(row, is_delete=is_delete)
                    continue
                columns = {name: row[name] for name in names}
                history = self._histories.get(step.node.name, 0)
                failure_id = result_id(_writer_of(step), history, number, columns)
                change = Change(step, failure_id, key, value)
                if not self._write_alone(change, row, partial(write, row, is_delete=is_delete)):
                    # A skipped row is absent, so its last value must not stay.
                    self._failure_of(partial(write, columns, is_delete=True))
        target.move_offset(self._key(step.sink), step.context.source.partition, number + 1)
        self._changed.add(step)

    def _write_last(self, table: str, row: Mapping[str, Any], key: Mapping[str, Any]) -> None:
        """Write a row that conflicts with others in any order."""
        change = self._by_key[repr((table, key))]
        self._write_alone(change, dict(row), partial(self._rows.upsert, table, row, key))

    def _write_alone(self, change: Change, row: dict[str, Any], write: Callable[[], None]) -> bool:
        """Write one change. Return False if the change is rejected and skipped. Raises the error of
        one that may not be skipped."""
        self._at = change, row
        error = self._failure_of(write)
        if error is not None and change.step.view and change.row is None and _is_bad_value(error):
            error = None  # no row has a key that the table cannot hold
        if error is not None:
            if not change.may_be_skipped:
                raise error
            why = error if isinstance(error, SourceError) else wrap_error(error, self._target.name)
            self._rejected.append(Rejection(change, why))
        self._at = None
        return error is None

    def _failure_of(self, write: Callable[[], None]) -> Exception | None:
        """Write a row, or undo that and return its error. Raises errors that no row has caused."""
        self._target.execute("SAVEPOINT aegis_change", ())
        try:
            write()
            self._target.execute("RELEASE aegis_change", ())  # which sends the row
        except Exception as error:
            if classify(error) is not ErrorCategory.ROW:
                self._at = None
                raise
            self._target.execute("ROLLBACK TO aegis_change", ())
            self._target.execute("RELEASE aegis_change", ())
            return error
        return None

    def _finish(self, step: WriteTableStep) -> None:
        if step in self._rewrites:
            self._target.move_offset(self._key(step.sink), step.context.source.partition, step.end)
        if step in self._changed and step.shape.is_typed:
            sql_types.retype(self._target, step.sink, step.shape.fields)
        self._changed.discard(step)
        if step.rows_to_count:
            self._count_rows(step, step.rows_to_count)

    def _count_rows(self, step: WriteTableStep, wanted: int) -> None:
        """Raise `_Rewrite` if something else has deleted rows from the table of a view."""
        table = step.sink.table
        ((count,),) = self._target.ask(f"SELECT count(*) FROM {self._target.named(table)}")
        if step in self._rewrites:
            self._absent[step] = wanted - count
            return
        may_skip = step.context.on_error != "stop" or step.context.skips
        if wanted - count > max(0, self._absent.get(step, 0)) and not (may_skip and count):
            text = "Table %s has only %s of its %s rows, so they are written again."
            LOG.warning(text, table, f"{count:,}", f"{wanted:,}")
            raise _Rewrite(step, False)


def target_of(place: Address) -> PostgresTarget | SQLiteTarget:
    if place.is_postgres:
        return PostgresTarget(place.place, schema=place.schema or SEARCH_PATH, triggers=True)
    return SQLiteTarget(place.place)


def _key_of(target: Target, sink: TableSink, application_id: str) -> str:
    return offsets_key(target.spelled(sink.table), application_id)


def offsets_key(table: str, application_id: str) -> str:
    """Return the name of a sink's offsets. No CDC topic has a colon in its name."""
    return f"sink:{quote(table, safe='')}/{application_id}"


def offsets_of(target: Target, sink: TableSink, application_id: str) -> dict[int, int]:
    """Return a sink's offsets by partition. Raises `SourceError` if its table is another's."""
    key = _key_of(target, sink, application_id)
    is_missing = isinstance(target, SQLiteTarget) and target.key_of(OFFSETS) is None
    offsets = {} if is_missing else target.offsets(key.partition("/")[0])
    if others := {name for name, _ in offsets} - {key}:
        other = min(others)
        raise SourceError(
            f"Table {sink.table} belongs to {other.partition('/')[2]!r}. To take it over, stop"
            f" that application, empty the table, and run: DELETE FROM"
            f" {target.named(OFFSETS)} WHERE feed = '{other}'"
        )
    return {number: offset for (_, number), offset in offsets.items()}


def has_rows(target: Target, table: str) -> bool:
    is_there = target.key_of(table) is not None
    return is_there and bool(target.ask(f"SELECT 1 FROM {target.named(table)} LIMIT 1"))


def foreign_rows(target: Target, table: str, application_id: str) -> SourceError:
    return SourceError(
        f"Table {table} has rows that {application_id} has not written, and that would stay. Name"
        " another table, keep them with keep_rows=True, or, if nothing else uses the table, run:"
        f" DELETE FROM {target.named(table)}"
    )


def require_windows(target: PostgresTarget | SQLiteTarget, table: str, application_id: str) -> None:
    """Raise `SourceError` for a table in which the results of windows would replace each other."""
    key = target.key_of(table)
    if key and not any(WINDOW_COLUMNS[0] in each for each in target.unique_keys(table)):
        raise SourceError(
            f"Table {table} has one row for each ({', '.join(key)}), but each window has its own"
            f" result. Drop it and run `aegis stream reset {application_id}`, or add"
            f" {' and '.join(WINDOW_COLUMNS)} to its key. To keep only the last window of each key,"
            f" call to_table() before the sink. {RESET_CAVEAT}"
        )


def _delete_results(target: PostgresTarget | SQLiteTarget, step: WriteTableStep) -> None:
    """Delete the rows of the earlier history that will be computed again."""
    table = step.sink.table
    if step.sink.keep_rows or step.kept_before == NO_TIME:
        return
    if step.kept_before is None:
        LOG.info(
            "%s empties table %s, to compute it again.", step.context.topology.application_id, table
        )
        target.empty([table])
    elif has_rows(target, table):
        start = WINDOW_COLUMNS[0]
        first = {start: moment_of(step.kept_before)}
        convert = sql_types.converter(target, step.sink, [first], ())
        (placeholder,), values = target.bound(table, convert(first))
        delete = f"DELETE FROM {target.named(table)} WHERE {start} >= {placeholder}"
        target.execute(delete, values)


def _has_row(target: Target, table: str, key: Mapping[str, Any]) -> bool:
    known = {name: value for name, value in key.items() if value is not None}
    placeholders, values = target.bound(table, known)
    equal = (f"{quoted(name)} = {it}" for name, it in zip(known, placeholders, strict=True))
    nulls = (f"{quoted(name)} IS NULL" for name in key if name not in known)
    where = " AND ".join([*equal, *nulls])
    return bool(target.ask(f"SELECT 1 FROM {target.named(table)} WHERE {where}", *values))


def _is_bad_value(error: Exception) -> bool:
    return isinstance(error, ValueError) or sqlstate_of(error).startswith("22")


def _writer_of(step: WriteTableStep) -> tuple[str, TopicPartition]:
    return step.node.name, step.context.source


def _call_all(calls: list[Callable[[], None]], transaction: ExitStack) -> None:
    """An error rolls the transaction back in this thread, since that may block, too."""
    with ExitStack() as on_error:
        on_error.push(transaction)
        for call in calls:
            call()
        on_error.pop_all()


def _default_names(count: int) -> list[str]:
    return ["key"] if count == 1 else [f"key_{n + 1}" for n in range(count)]
