"""Changes of one kind to one table, whose rows are written together, by column."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.cdc.envelope import EncodedChange

if TYPE_CHECKING:
    from aegis_cluster.cdc.postgres.rows import Position, TableRows, TextRow, TransactionFields

UNWRITTEN: Final = b"}"
"""The envelope of a change in a run: only its end, which `as_last` can mark."""
ROWS_MIN: Final = 6
"""Fewer rows are cheaper one by one."""


class ChangeRun:
    """Consecutive changes of one kind to one table, which get their keys and envelopes from
    `write`."""

    def __init__(self, table: TableRows, op: str, *, key_only: bool = False) -> None:
        self._table = table
        self._op = op
        self._key_only = key_only
        self._changes: list[EncodedChange] = []
        self._moments: list[TransactionFields] = []
        self._values: list[Any] = []

    def add(self, position: Position, moment: TransactionFields, values: TextRow) -> EncodedChange:
        """Add a change to the run, and return it.

        values: of one row, or of the old and then the new one; as many for each change.
        """
        change = EncodedChange(
            self._table.source, self._op, position, moment.ts_ms, None, UNWRITTEN
        )
        self._changes.append(change)
        self._moments.append(moment)
        self._values += values
        return change

    def write(self) -> None:
        table = self._table
        op = self._op
        key_only = self._key_only
        changes = self._changes
        step = len(self._values) // max(1, len(changes))
        width = len(table.names)
        left: Iterable[int] = range(len(changes))
        if len(changes) >= ROWS_MIN and width:
            columns = [self._values[column::step] for column in range(step)]
            with suppress(UnicodeDecodeError):  # the row is found below
                left = table.complete(changes, self._moments, columns, key_only=key_only)
        for index in left:
            values = self._values[index * step : (index + 1) * step]
            old = values[:width] if op == "d" or step > width else None
            new = None if op == "d" else values[-width:]
            change = changes[index]
            moment = self._moments[index]
            whole = table.change(op, change.position, moment, old, new, key_only=key_only)
            change.record_key = whole.record_key
            change.failure = whole.failure
            change.value = whole.value[:-1] + change.value
