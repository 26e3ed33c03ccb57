"""Removes a column from a mirror once its source has dropped it.

The target notes which columns the feed has written, so that it never touches the user's own. Every
drop is followed by a snapshot, whose rows show which of them are left.
"""

from __future__ import annotations

import zlib
from collections.abc import Collection, Iterable, Mapping
from typing import TYPE_CHECKING, Final

from aegis_cluster.cdc.names import quoted
from aegis_cluster.cdc.targets.sqlite import SQLiteTarget
from aegis_cluster.databases.errors import ErrorCategory, classify
from aegis_cluster.errors import SourceError

if TYPE_CHECKING:
    from aegis_cluster.cdc.targets.target import Target

COLUMNS_PREFIX: Final = "columns:"
"""Begins the keys of these notes in the table of offsets. Each has a column's checksum in the place
of a partition, and 1 in the place of an offset while the column has values from the feed."""
KEEPS_PARTITION: Final = -8
"""Stores 1 with a name in a mirror's `tables`, if that has `keep_columns`."""


class MirroredColumns:
    """The columns that one feed has written to a target. The caller has a transaction.

    keeps: dropped columns keep their values.
    """

    def __init__(self, target: Target, feed: str, *, keeps: bool = False) -> None:
        self._target = target
        self._feed = feed
        self._keeps = keeps
        self._last: dict[str, tuple[set[str], bool]] = {}
        """The columns of each table's last row, and whether that was from a snapshot."""

    def forget(self) -> None:
        """Read the notes again, as after a rollback."""
        self._last.clear()

    def follow(self, table: str, columns: set[str], *, is_snapshot: bool) -> None:
        """Note the columns of a row that is about to be written."""
        if self._last.get(table) == (columns, is_snapshot):
            return
        notes = self._notes(table)
        self._note(table, (c for c in columns if not notes.get(self._number(c))), is_written=True)
        if is_snapshot and not self._keeps:
            dropped = [c for c in self._others(table, columns) if notes.get(self._number(c))]
            for column in dropped:
                self._remove(table, column)
            self._note(table, dropped, is_written=False)
        self._last[table] = columns, is_snapshot

    def adopt(self, tables: Mapping[str, Iterable[str]]) -> None:
        """Note the present columns of the tables that a release up to 0.7 has written."""
        noted = {key for key, _ in self._target.offsets(COLUMNS_PREFIX + self._feed)}
        for table, columns in tables.items():
            if self._key(table) not in noted:
                self._note(table, columns, is_written=True)

    def leftovers(self, table: str, columns: Collection[str], former: Iterable[str]) -> list[str]:
        """Return the further columns in which a table still has values from the feed.

        former: those in the feed's history. Releases up to 0.7 have left them without a note. Where
            the history has expired, a column without a type in a table of ours is suspect too.
        """
        target = self._target
        notes = self._notes(table)
        untyped = target.untyped_columns(table) if isinstance(target, SQLiteTarget) else []
        suspects = {*map(target.spelled, (*former, *untyped))}
        return [
            column
            for column in self._others(table, columns)
            if notes.get(self._number(column), target.spelled(column) in suspects)
            and target.ask(
                f"SELECT 1 FROM {target.named(table)} WHERE {quoted(column)} IS NOT NULL LIMIT 1"
            )
        ]

    def remove_leftovers(
        self, table: str, columns: Collection[str], former: Collection[str]
    ) -> None:
        """Remove those `leftovers` that the feed is known to have written."""
        notes = self._notes(table)
        known = {*map(self._target.spelled, former)}
        for column in self.leftovers(table, columns, former):
            if notes.get(self._number(column)) or self._target.spelled(column) in known:
                self._remove(table, column)
                self._note(table, [column], is_written=False)

    def _remove(self, table: str, column: str) -> None:
        target = self._target
        if isinstance(target, SQLiteTarget) and target.drop_own_column(table, column):
            return
        name = quoted(column)
        try:
            target.execute(
                f"UPDATE {target.named(table)} SET {name} = NULL WHERE {name} IS NOT NULL", ()
            )
        except Exception as error:
            if classify(error) is not ErrorCategory.ROW:
                raise
            raise SourceError(
                f"The feed {self._feed} no longer has the column {column} of {table}, and the"
                " target does not let it be null. Drop it there, or give the mirror keep_columns.",
                needs="keep_columns",
            ) from error

    def _others(self, table: str, columns: Collection[str]) -> list[str]:
        names = {*map(self._target.spelled, columns)}
        there = self._target.writable_columns(table)
        return [column for column in there if self._target.spelled(column) not in names]

    def _number(self, column: str) -> int:
        return -1 - zlib.crc32(self._target.spelled(column).encode(errors="replace")) // 2

    def _key(self, table: str) -> str:
        return f"{COLUMNS_PREFIX}{self._feed}/{self._target.spelled(table)}"

    def _notes(self, table: str) -> dict[int, int]:
        key = self._key(table)
        return {n: state for (of, n), state in self._target.offsets(key).items() if of == key}

    def _note(self, table: str, columns: Iterable[str], *, is_written: bool) -> None:
        for column in sorted(columns):
            self._target.move_offset(self._key(table), self._number(column), int(is_written))
