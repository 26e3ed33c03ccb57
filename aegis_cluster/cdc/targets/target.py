"""The interface between a mirror and its target database, with the parts that all targets share."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, Protocol

from aegis_cluster.cdc.names import quoted

if TYPE_CHECKING:
    import contextlib

PLACEHOLDER: Final = "\0"
"""The placeholder for a value in a statement. No identifier contains it."""
OFFSETS: Final = "aegis_cdc_offsets"
"""The target's table of offsets, which stores the progress of each feed."""


class Target(Protocol):
    """A database to which changes are applied. Only one thread uses it. All methods may raise
    `SourceError` and `SourceUnavailable`."""

    overriding: str = ""
    """A clause that lets an insert set columns which the database numbers itself."""
    row_id: str = "rowid"
    """The column by which the database itself identifies rows."""
    equal: str = "{} IS {}"
    """A template that compares a column with a value, either of which may be NULL."""
    same_text: str = "{} = {} COLLATE BINARY"
    """A template that compares a column with a value, whatever the column takes for equal."""

    def open(self) -> None:
        """Prepare for transactions, the first of which finds a table of offsets."""

    def transaction(self, feed: str) -> contextlib.AbstractContextManager[None]:
        """Return a transaction, during which no other mirror writes the same feed."""

    def prepare(self, table: str, columns: Sequence[str], key: Sequence[str]) -> None:
        """Make sure that a table can store such rows. Raises `SourceError` if it cannot."""

    def key_of(self, table: str) -> list[str] | None:
        """Return the columns of a table's primary key; None if there is no such table."""

    def row(self, table: str, where: str, values: Sequence[Any]) -> dict[str, Any]:
        """Return the values with which a row can be inserted again; none if it does not exist."""

    def is_referenced(self, table: str) -> bool:
        """Whether deleting a row may fail or cascade, because of foreign keys."""
        return False

    def empty(self, tables: Sequence[str]) -> None:
        """Delete all rows of those tables that exist. This is done at once, since they may refer to
        each other."""

    def bound(self, table: str, row: Mapping[str, Any]) -> tuple[list[str], list[Any]]:
        """Return the placeholder of each value in SQL, and the values in the target's types."""

    def ask(self, sql: str, *values: Any) -> list[Any]:
        """Return the rows of a query. `PLACEHOLDER` stands for a value."""

    def execute(self, sql: str, values: Sequence[Any]) -> int:
        """Run a statement. `PLACEHOLDER` stands for a value. Returns the number of affected
        rows."""

    def write(self, sql: str, values: Sequence[Any]) -> None:
        """Like `execute`, without a result. The statement may be sent later together with others,
        but before the next query."""
        self.execute(sql, values)

    def close(self) -> None:
        """Disconnect. `open` connects again."""

    # ---- for verifications, which compare the target with its source

    @property
    def name(self) -> str:
        """The target's name for people, without a password."""

    def clone(self) -> Target:
        """Return another target for the same database. Raises `SourceError` if there is none."""

    def reading(self) -> contextlib.AbstractContextManager[object]:
        """Return a context for queries, which does not keep a mirror from writing."""

    def present(self, table: str, columns: Sequence[str]) -> list[str]:
        """Return those of some columns that a table has."""

    def stored(self, table: str, rows: Sequence[Mapping[str, Any]]) -> list[Sequence[Any]]:
        """Return what `pieces` would yield for these rows, which all have the same columns."""

    def pieces(
        self, table: str, columns: Sequence[str], rows_max: int
    ) -> Iterator[Sequence[Sequence[Any]] | None]:
        """Yield the values of all rows, some rows at a time, and None while the table is locked."""

    # ---- names and offsets

    def spelled(self, name: str) -> str:
        """Return a form of the name that is equal for names which the target treats as equal."""
        return name

    def identity_columns(self, table: str) -> frozenset[str]:
        """Return the columns that an insert may set, and an update may not."""
        return frozenset()

    def generated_columns(self, table: str) -> frozenset[str]:
        """Return the columns of a prepared table that the database computes."""
        return frozenset()

    def writable_columns(self, table: str) -> list[str]:
        """Return the columns of a table that the database does not compute."""
        return []

    def named(self, table: str) -> str:
        """Return a table's name in SQL."""
        return quoted(table)

    def offsets(self, feed: str) -> dict[tuple[str, int], int]:
        """Return the next offset to apply, by key and partition. Keys are the feed's name, or begin
        with it and a slash."""
        rows = self.ask(
            f"SELECT feed, partition, next FROM {self.named(OFFSETS)} WHERE feed = {PLACEHOLDER} OR"
            f" substr(feed, 1, {PLACEHOLDER}) = {PLACEHOLDER}",
            feed, len(feed) + 1, f"{feed}/",
        )  # fmt: skip
        return {(key, partition): offset for key, partition, offset in rows}

    def move_offset(self, key: str, partition: int, offset: int) -> None:
        """Set an offset."""
        self.write(
            f"INSERT INTO {self.named(OFFSETS)}"
            f" VALUES ({PLACEHOLDER}, {PLACEHOLDER}, {PLACEHOLDER})"
            " ON CONFLICT (feed, partition) DO UPDATE SET next = excluded.next",
            (key, partition, offset),
        )

    def delete_equal(self, table: str, row: Mapping[str, Any]) -> None:
        """Delete one row that is equal in all columns."""
        marks, values = self.bound(table, row)
        where = " AND ".join(
            self.equal.format(quoted(name), mark) for name, mark in zip(row, marks, strict=True)
        )
        name = self.named(table)
        row_id = self.row_id
        self.execute(
            f"DELETE FROM {name} WHERE {row_id} IN (SELECT {row_id} FROM {name} WHERE {where}"
            " LIMIT 1)",
            values,
        )
