"""Keeps the changes for a `TableSink` in the task's state, until its database has them.

They are a short log of numbered pages. The database gets only committed pages, and stores their
number in the same transaction. So it gets each change once, from whichever worker.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, Protocol

from aegis_cluster.errors import SourceError
from aegis_cluster.limits import KIB, STREAM_PAGE_ROWS
from aegis_cluster.stream.common.advice import RESET_CAVEAT
from aegis_cluster.stream.event_time import moment_of
from aegis_cluster.stream.operators.steps import Step
from aegis_cluster.stream.sinks.table_sink import WINDOW_COLUMNS, check_name, key_columns, row_of
from aegis_cluster.stream.stores.state import entries, key_bytes, sortable_bytes
from aegis_cluster.stream.tables.shapes import COMPUTED_KEY, Shapes
from aegis_cluster.wire.values import pack, pack_record, plain_key, unpack

if TYPE_CHECKING:
    from aegis_cluster.stream.common.columns import Columns
    from aegis_cluster.stream.operators.context import Context
    from aegis_cluster.stream.sinks.table_sink import TableSink
    from aegis_cluster.stream.tables.column_types import Field
    from aegis_cluster.stream.topology import Node

PAGE_BYTES: Final = 256 * KIB
LOG_TAG: Final = b"o"


class NeedsAllTasks(Exception):
    """A table would be emptied, and then lack the rows of other workers.

    args: one of its steps.
    """


class StoredResult(Protocol):
    """The part of a view that a sink uses to write the view's rows.

    rejections: by the name of a sink, why its table shows an earlier result.
    sinks_to_retry: those of these sinks that have got changes since.
    """

    has_result: bool
    rejections: dict[str, str]
    sinks_to_retry: set[str]

    def row_count(self) -> int: ...
    def stored_rows(self) -> Iterator[tuple[Any, Any]]: ...


class WriteTableStep(Step):
    """The log of one task's changes for one table.

    first, end: the numbers of its pages.
    written: the number that the database is known to have.
    view: the SQL view whose rows it gets as they are. Its table can then be written again at any
    time.
    """

    def __init__(self, node: Node, context: Context) -> None:
        super().__init__(node, context)
        self.sink: TableSink = node.spec.target
        self._prefix = context.state.prefix_of(node.number, LOG_TAG)
        saved = context.state.get(self._prefix)
        self.first, self.end, self._null_row = unpack(saved or pack([0, 0, {}]))
        self.written = -1
        self._changes: dict[bytes, bytes] = {}
        self._size = 0
        self.is_windowed: bool = node.spec.with_record
        self.shape = Shapes(context.topology, {}, {}).of_input(node)
        """The known columns and keys of the step's rows."""
        self.may_empty = True
        """Whether the next transaction may replace all rows of its table."""
        self.kept_before: int | None = None
        """If its table was not emptied, the time before which the rows of windows stay."""
        self.view: StoredResult | None = None
        self.rows_to_count: int | None = None
        """How many rows its table should have, if the next transaction is to check that."""

    @property
    def can_rewrite(self) -> bool:
        return self.view is not None and self.view.has_result

    @property
    def may_migrate(self) -> bool:
        return self.sink.migrate and self.can_rewrite and self.shape.is_typed

    @property
    def is_rejected(self) -> bool:
        """Whether its table waits for a correction of a row."""
        return self.view is not None and self.node.name in self.view.rejections

    @property
    def columns(self) -> list[str]:
        """The names of all columns that its rows have had."""
        return [*self._null_row]

    def may_be_incomplete(self, row: dict[str, Any]) -> bool:
        """Whether a row is of a window that has begun before the input does."""
        if self.kept_before is None or not self.is_windowed:
            return False
        start = row.get(WINDOW_COLUMNS[0])
        return start is not None and start < moment_of(self.kept_before)

    def expected(self, key_names: Sequence[str]) -> dict[str, Field]:
        """Return the fields that its columns are expected to have."""
        key = self.shape.key or ()
        value = self.shape.value
        fields = dict(zip(key_names, key, strict=True)) if len(key) == len(key_names) else {}
        return {
            **fields,
            **self.shape.fields,
            **({self.sink.value: value} if value else {}),
        } | fields

    async def process(self, batch: Columns, index: int) -> None:
        if self.view is not None and self.is_rejected:
            self.view.sinks_to_retry.add(self.node.name)
        for at, (key, value) in enumerate(
            zip(map(self._key_of, batch.keys), batch.values, strict=True)
        ):
            try:
                window = self._window(batch, at) if self.is_windowed else {}
                self._add(key, self._row_of(key, value, window), window)
            except Exception as error:  # noqa: BLE001 - keys and values are the user's
                self.context.failed_at(self.node, batch, at, error)
            if self._size >= PAGE_BYTES:
                self.flush()

    def _key_of(self, key: Any) -> Any:
        key = plain_key(key)
        if type(key) is not tuple:
            return key
        first, *others = self.shape.key or (None, None)
        is_array = first is not None and not others and first.column.name != COMPUTED_KEY
        return (key,) if is_array else key

    def _row_of(self, key: Any, value: Any, window: dict[str, Any]) -> dict[str, Any] | None:
        """The values of a view are left to the database, whose rejection stops only that table."""
        if self.view is None:
            return row_of(self.sink, key, value, window)
        if not self.sink.migrate:  # otherwise an edit of the view deletes rows by their old key
            key_columns(self.sink.key, key, value)
        return None if value is None else dict(value)

    def _window(self, batch: Columns, at: int) -> dict[str, Any]:
        window = batch.window_at(at)
        bounds = map(moment_of, window[1:]) if window else (None, None)
        return dict(zip(WINDOW_COLUMNS, bounds, strict=True))

    def _add(self, key: Any, row: dict[str, Any] | None, window: dict[str, Any]) -> None:
        new = [name for name in row or () if name not in self._null_row]
        for name in new:
            check_name("column", name)
        entry = key_bytes(key) + (pack([*window.values()]) if window else b"")
        change = self._changes[entry] = pack_record([key, row])
        self._null_row |= dict.fromkeys(new)
        self._size += len(change)
        self.context.count("written", 1)

    def flush(self) -> None:
        """Store the new changes as a page, and delete the pages that the database has."""
        if not self._changes and self.written <= self.first:
            return
        state = self.context.state
        for number in range(self.first, self.written):
            state.delete(self._prefix + sortable_bytes(number))
        if self._changes:
            state.put(self._prefix + sortable_bytes(self.end), pack([*self._changes.values()]))
            self.end += 1
        self.first = max(self.first, self.written)
        self._changes = {}
        self._size = 0
        state.put(self._prefix, pack([self.first, self.end, self._null_row]))

    def page(self, number: int) -> bytes:
        return self.context.state.get(self._prefix + sortable_bytes(number)) or b""

    def drop_replaced_changes(self) -> bool:
        """Delete the unwritten changes that later ones replace. Returns whether there were any.

        The database gets all its pages in one transaction, so their sum is the same."""
        state = self.context.state
        numbers = [name for name, _ in entries(state, self._prefix) if name]
        later: set[bytes] = set()
        has_dropped = False
        for number in reversed(numbers):
            changes = unpack(state.get(self._prefix + number) or b"")
            keys = [key_bytes(unpack(change)[0]) for change in changes]
            kept = [change for key, change in zip(keys, changes, strict=True) if key not in later]
            later.update(keys)
            if len(kept) < len(changes) and number >= sortable_bytes(self.written):
                has_dropped = True
                state.replace(self._prefix + number, pack(kept) if kept else None)
        return has_dropped

    def pages_of(self, rows: Iterable[tuple[Any, Any]]) -> Iterator[bytes]:
        """Yield pages with some keys and rows, and store none."""
        changes = (pack_record([self._key_of(key), row]) for key, row in rows)
        while page := [*islice(changes, STREAM_PAGE_ROWS)]:
            yield pack(page)

    def changes_in(self, page: bytes) -> list[tuple[Any, dict[str, Any] | None]]:
        """Return the keys and rows of a page. A field that only other rows had is None.
        Raises `SourceError`."""
        changes = [*map(unpack, unpack(page))]
        if self.is_windowed and any(WINDOW_COLUMNS[0] not in (row or ()) for _, row in changes):
            raise SourceError(
                "Release 0.4 has left results without their windows. Stop the workers, and run"
                f" `aegis stream reset {self.context.topology.application_id}`, which computes"
                f" them again. {RESET_CAVEAT}"
            )
        if self.may_migrate:
            names = self.shape.fields
            return [(key, row and {name: row.get(name) for name in names}) for key, row in changes]
        return [(key, None if row is None else self._null_row | row) for key, row in changes]
