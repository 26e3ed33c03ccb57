"""Applies the changes of table sinks, in numbered pages, to one target database.

A new history, as after a reset, begins with an empty table, except for the rows that cannot be
computed again. The table of a view is written again from the view's stored rows whenever it cannot
be continued.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from enum import IntEnum, auto
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.cdc.targets.rows import RowWriter, is_conflict
from aegis_cluster.cdc.targets.target import OFFSETS, PLACEHOLDER
from aegis_cluster.databases.errors import ErrorCategory, classify
from aegis_cluster.errors import Misuse, ProcessingFailed, SourceError, SourceUnavailable
from aegis_cluster.host.loop_thread import in_thread_to_end
from aegis_cluster.ids import TopicPartition
from aegis_cluster.limits import MIB
from aegis_cluster.stream.common.failure_ids import how_to_skip, result_id
from aegis_cluster.stream.event_time import moment_of
from aegis_cluster.stream.sinks.managed_tables import ManagedTables
from aegis_cluster.stream.sinks.page_writer import KeyMismatch, PageWriter
from aegis_cluster.stream.sinks.rejections import OnRejected, Rejection
from aegis_cluster.stream.sinks.table_checks import (
    HISTORY,
    foreign_rows,
    lost_position,
    offsets_key,
    offsets_of,
)
from aegis_cluster.stream.sinks.table_sink import WINDOW_COLUMNS
from aegis_cluster.stream.sinks.targets import SinkTarget, target_of
from aegis_cluster.stream.sinks.write_table_step import NeedsAllTasks
from aegis_cluster.stream.stores.state import NO_TIME

if TYPE_CHECKING:
    from aegis_cluster.databases.address import Address
    from aegis_cluster.databases.positions import RecentWrites
    from aegis_cluster.stream.sinks.write_table_step import WriteTableStep

Confirm = Callable[[TopicPartition], Awaitable[None]]
"""A function that raises `MemberFenced` unless this worker still has a partition."""

LOG = logging.getLogger(__name__)
_ALL_ROWS: Final = -1
"""Takes the place of a page's number while a table is written again."""


class _Mode(IntEnum):
    """How rows are written. After a failure, a write is tried in a later, slower mode."""

    IN_ORDER = auto()
    ANY_ORDER = auto()
    """Rows that conflict in a unique column wait for the others."""
    ONE_BY_ONE = auto()
    """Each row also has a savepoint, which finds those that the database rejects."""
    IMMEDIATE = auto()
    """Deferred constraints are also checked with each row."""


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
        address: Address,
        application_id: str,
        histories: Mapping[str, int],
        recent: RecentWrites[bytes],
        on_rejected: OnRejected,
    ) -> None:
        self.application_id = application_id
        self.histories = histories
        self.recent = recent
        self.on_rejected = on_rejected
        self.target: SinkTarget = target_of(address)
        self.rows = RowWriter(self.target)
        self.tables = ManagedTables(self.target)
        self._is_open = False

    async def write(self, steps: Sequence[WriteTableStep], confirm: Confirm) -> bool:
        """Write all pages that the database lacks, in one transaction. Returns whether it had lost
        some. Raises `SourceUnavailable`, `ProcessingFailed`, and the errors of `confirm`."""
        write = _TableWrite(self, steps)
        try:
            await write.run(confirm)
        except (SourceError, Misuse) as error:
            raise await in_thread_to_end(partial(write.failure, error)) from error
        for step in steps:
            step.written = step.end
        return bool(write.lost_pages)

    def begin(self, transaction: ExitStack) -> None:
        """Begin a transaction that ends with the stack."""
        if not self._is_open:
            self.target.open()
            self._is_open = True
        transaction.enter_context(self.target.transaction(f"sink:{self.application_id}"))

    def close(self) -> None:
        self._is_open = False
        self.tables.clear_cache()
        self.target.close()


class _TableWrite:
    """One call of `TableWriter.write`, with what its failed transactions have found out."""

    def __init__(self, writer: TableWriter, steps: Sequence[WriteTableStep]) -> None:
        self._writer = writer
        self._target = writer.target
        self._tables = writer.tables
        self._application = writer.application_id
        self._steps = steps
        self._mode = _Mode.IN_ORDER
        self.lost_pages: dict[WriteTableStep, list[tuple[range, bytes]]] = {}
        self._confirmed: dict[WriteTableStep, object] = {}
        """The state that the database had for a step, before the group confirmed its task."""
        self._rewrites: dict[WriteTableStep, bool] = {}
        """The steps whose tables get all rows again, and whether to empty them first."""
        self._reported_ids: set[str] = set()
        self._page_writer = self._new_page_writer()
        self._next_page = 0

    def _new_page_writer(self) -> PageWriter:
        return PageWriter(self._target, self._writer.rows, self._tables, self._application)

    async def run(self, confirm: Confirm) -> None:
        while True:
            try:
                return await self._transact()
            except _Mismatch as mismatch:  # a successor of this worker may have gone on
                for step, found in mismatch.steps.items():
                    await confirm(step.context.source)
                    self._confirmed[step] = found
                    self._find_lost(step, *found)
            except _Rewrite as rewrite:
                self._rewrites |= rewrite.steps
            except SourceError as error:
                if (mode := self._mode_after(error)) is None:
                    raise
                self._mode = mode
            self._page_writer = self._new_page_writer()

    def _mode_after(self, error: SourceError) -> _Mode | None:
        """Return the mode that may avoid an error, or find the row that has caused it."""
        if self._mode is _Mode.IN_ORDER and is_conflict(error):
            return _Mode.ANY_ORDER
        if classify(error) is not ErrorCategory.ROW:
            return None
        if self._mode < _Mode.ONE_BY_ONE:
            return _Mode.ONE_BY_ONE
        is_at_commit = self._page_writer.current is None
        if self._mode is _Mode.ONE_BY_ONE and is_at_commit and self._target.defers_constraints:
            return _Mode.IMMEDIATE
        return None

    def failure(self, error: Exception) -> ProcessingFailed:
        """Return the error for the user, with the rejected row and how to go on. This blocks."""
        current = self._page_writer.current
        column = None
        with suppress(SourceError, SourceUnavailable), closing(self._writer):
            if isinstance(error, _Lost) and error.details:
                with ExitStack() as transaction:  # so that a reset may empty the table
                    self._writer.begin(transaction)
                    self._target.move_offset(
                        error.details["key"], HISTORY, error.details["history"]
                    )
            elif current is not None:
                column = self._target.unfit_column(current.change.step.sink.table, current.row)
        failed = [current.change.step] if current else self._steps
        names = ", ".join(sorted({step.node.name for step in failed}))
        text = f"{names} cannot write to {self._target.name}. {error}"
        if current is None:
            return ProcessingFailed(text, step=failed[0].node.name)
        change = current.change
        place = f"the column {column} of " if column else ""
        remedy = ", or correct the row" if change.step.view else " and start again"
        return ProcessingFailed(
            f"{text} See {place}{Rejection(change, error)}. Alter the table{remedy}."
            f" {how_to_skip(self._application, change.failure_id)}",
            step=change.step.node.name,
            skip=change.failure_id,
        )

    # ---- which pages to write

    def _history_of(self, step: WriteTableStep) -> int:
        return self._writer.histories.get(step.node.name, 0)

    def _offsets_key(self, step: WriteTableStep) -> str:
        return offsets_key(self._target.spelled(step.sink.table), self._application)

    def _find_lost(self, step: WriteTableStep, history: int | None, number: int) -> None:
        is_same = history == self._history_of(step)
        # A step stores the pages from `first` to `end`; the database had those before `written`.
        lost = range(number if is_same else 0, max(step.first, step.written))
        recent = self._writer.recent
        if not step.is_rejected and (pages := recent.covering(_writer_of(step), lost)):
            self.lost_pages[step] = pages
            LOG.info("Table %s has lost commits, which are written again.", step.sink.table)

    def _first_page(self, step: WriteTableStep) -> int:
        """Return the number of the first page that can be written."""
        lost = self.lost_pages.get(step)
        return lost[0][0].start if lost else max(step.first, step.written)

    def _pages(self, step: WriteTableStep) -> Iterator[tuple[int, bytes]]:
        if step.view is not None and step in self._rewrites:
            yield from ((_ALL_ROWS, page) for page in step.pages_of(step.view.stored_rows()))
            return
        yield from ((span.start, page) for span, page in self.lost_pages.get(step, ()))
        for number in range(max(step.first, step.written), step.end):
            if page := step.page(number):  # later changes may have replaced all of its own
                self._writer.recent.add(
                    _writer_of(step), range(number, number + 1), page, len(page)
                )
                yield number, page

    # ---- the transaction

    async def _transact(self) -> None:
        """Run the transaction in a thread. Only the event loop may read the tasks' state."""
        try:
            with ExitStack() as transaction:
                order = ExitStack()
                calls: list[Callable[[], None]] = [partial(self._writer.begin, transaction)]
                calls.append(partial(self._enter_mode, transaction, order))
                size = 0
                for place, step in enumerate(self._steps, 1):
                    calls.append(partial(self._check_ahead, step, self._steps[place:]))
                    for number, page in self._pages(step):
                        calls.append(partial(self._apply, step, number, page))
                        if (size := size + len(page)) >= MIB:
                            await in_thread_to_end(partial(_call_all, calls, transaction))
                            calls = []
                            size = 0
                    calls.append(partial(self._finish, step))
                calls.append(order.close)
                if self._mode >= _Mode.ONE_BY_ONE:
                    await in_thread_to_end(partial(_call_all, calls, transaction))
                    calls = []
                    await self._report_rejections()
                await in_thread_to_end(partial(_call_all, [*calls, transaction.close], transaction))
        except BaseException:
            self._writer.close()
            raise

    def _enter_mode(self, transaction: ExitStack, order: ExitStack) -> None:
        transaction.enter_context(order)
        if self._mode is _Mode.IMMEDIATE:
            self._target.execute("SET CONSTRAINTS ALL IMMEDIATE", ())
        # Also when writing one by one, or a passing conflict would count as a rejection.
        if self._mode >= _Mode.ANY_ORDER:
            write_last = self._page_writer.write_last if self._mode >= _Mode.ONE_BY_ONE else None
            order.enter_context(self._writer.rows.in_any_order(write_last))

    def _apply(self, step: WriteTableStep, number: int, page: bytes) -> None:
        if number < self._next_page:
            return
        failure_id_of = None
        if self._mode >= _Mode.ONE_BY_ONE:
            failure_id_of = partial(result_id, _writer_of(step), self._history_of(step), number)
        may_rewrite = step.may_migrate and step not in self._rewrites
        try:
            self._page_writer.write(step, page, failure_id_of)
        except KeyMismatch as mismatch:
            if may_rewrite:  # it is an earlier query's key
                raise _Rewrite(step, True) from None
            raise mismatch.error from None
        self._target.move_offset(self._offsets_key(step), step.context.source.partition, number + 1)

    def _finish(self, step: WriteTableStep) -> None:
        if is_rewritten := step in self._rewrites:
            partition = step.context.source.partition
            self._target.move_offset(self._offsets_key(step), partition, step.end)
        if step in self._page_writer.written_steps and step.shape.is_typed:
            self._target.narrow_types(step.sink, step.shape.fields)
        wanted = step.rows_to_count
        if wanted and self._tables.has_lost_rows(step, wanted, is_rewritten=is_rewritten):
            raise _Rewrite(step, False)

    async def _report_rejections(self) -> None:
        rejections = self._page_writer.rejections
        if new := [each for each in rejections if each.change.failure_id not in self._reported_ids]:
            await self._writer.on_rejected(new)
            self._reported_ids.update(each.change.failure_id for each in new)

    # ---- where a table goes on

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
        history = self._history_of(step)
        before = offsets.pop(HISTORY, None)
        self._next_page = offsets.get(step.context.source.partition, 0)
        is_dropped = offsets and self._target.key_of(step.sink.table) is None
        is_in_log = self._first_page(step) <= self._next_page <= step.end
        if step not in self._rewrites and self._tables.has_outdated_key(step):
            raise _Rewrite(step, True)
        if before != history or is_dropped or not is_in_log:
            if self._confirmed.get(step) != (before, self._next_page):
                raise _Mismatch(step, (before, self._next_page))
            has_gap = self._first_page(step) or before == history
            if step.can_rewrite and (has_gap or step in self._rewrites):
                self._begin_rewrite(step, history, is_new=before is None)
                return
            self._begin_history(step, before, history)
        if step in self._rewrites:
            self._begin_rewrite(step, history, is_new=False)
        else:
            self._tables.drop_outdated_columns(step)

    def _begin_rewrite(self, step: WriteTableStep, history: int, *, is_new: bool) -> None:
        """Prepare the table of a view for all its rows.

        is_new: the database does not know that table as the application's.
        """
        target = self._target
        table = step.sink.table
        if is_new and target.has_rows(table) and not step.sink.keep_rows:
            raise foreign_rows(target, table, self._application)
        if step not in self._rewrites:
            text = "Table %s is not where the application has left it, and is written again."
            LOG.warning(text, table)
            raise _Rewrite(step, not is_new)
        self._tables.prepare_rewrite(step, empty=self._rewrites[step])
        target.move_offset(self._offsets_key(step), HISTORY, history)
        self._next_page = _ALL_ROWS

    def _begin_history(self, step: WriteTableStep, before: int | None, history: int) -> None:
        target = self._target
        table = step.sink.table
        self._next_page = 0
        is_foreign = before is None and target.has_rows(table)
        if self._first_page(step) or before == history or (is_foreign and step in self.lost_pages):
            raise _Lost(
                lost_position(table, self._application),
                **({"key": self._offsets_key(step), "history": history} if before is None else {}),
            )
        if is_foreign and not step.sink.keep_rows:
            raise foreign_rows(target, table, self._application)
        if before is not None and not step.may_empty and target.has_rows(table):
            # Emptying the table has to wait for the rows of the other workers.
            raise NeedsAllTasks(step)
        self._tables.create_if_known(step)
        if before is not None:
            _delete_results(target, step)
            delete = f"DELETE FROM {target.named(OFFSETS)} WHERE feed = {PLACEHOLDER}"
            target.execute(delete, [self._offsets_key(step)])
        target.move_offset(self._offsets_key(step), HISTORY, history)


def _delete_results(target: SinkTarget, step: WriteTableStep) -> None:
    """Delete the rows of the earlier history that will be computed again."""
    table = step.sink.table
    if step.sink.keep_rows or step.kept_before == NO_TIME:
        return
    if step.kept_before is None:
        LOG.info(
            "%s empties table %s, to compute it again.", step.context.topology.application_id, table
        )
        target.empty([table])
    elif target.has_rows(table):
        start = WINDOW_COLUMNS[0]
        first = {start: moment_of(step.kept_before)}
        convert = target.fit_table(step.sink, [first], (), {})
        (placeholder,), values = target.bound(table, convert(first))
        delete = f"DELETE FROM {target.named(table)} WHERE {start} >= {placeholder}"
        target.execute(delete, values)


def _writer_of(step: WriteTableStep) -> tuple[str, TopicPartition]:
    return step.node.name, step.context.source


def _call_all(calls: list[Callable[[], None]], transaction: ExitStack) -> None:
    """An error rolls the transaction back in this thread, since that may block, too."""
    with ExitStack() as on_error:
        on_error.push(transaction)
        for call in calls:
            call()
        on_error.pop_all()
