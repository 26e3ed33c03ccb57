"""Writes single rows to a target by their keys, for mirrors and the table sinks of processors.

Changes that lead from one valid state to another may pass through states that a constraint rejects,
as when two rows swap a unique value. In `in_any_order`, such a row is set aside until the end.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from decimal import Decimal
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.cdc.names import quoted
from aegis_cluster.cdc.values import UNCHANGED
from aegis_cluster.databases.errors import sqlstate_of
from aegis_cluster.errors import SourceError

if TYPE_CHECKING:
    from aegis_cluster.cdc.targets.target import Target

    Row = Mapping[str, Any]
    Names = tuple[str, ...]

_BETWEEN_ROWS: Final = (
    "23503", "23505", "23P01", "SQLITE_CONSTRAINT_UNIQUE", "SQLITE_CONSTRAINT_PRIMARYKEY",
)  # fmt: skip
_SPELLED: Final = (str, Decimal)
"""The types of keys that may differ in a feed and be equal in the target: `Ab` and `ab`."""
_STATEMENTS_KEPT: Final = 256


def is_conflict(error: BaseException) -> bool:
    """Whether a constraint between rows has rejected a change."""
    error = error.__cause__ or error
    return (sqlstate_of(error) or getattr(error, "sqlite_errorname", "")) in _BETWEEN_ROWS


class RowWriter:
    """Writes to prepared tables, within a transaction of the target."""

    def __init__(self, target: Target) -> None:
        self._target = target
        self._aside: dict[str, tuple[str, Row, Row]] | None = None
        """The table, values and key of each row that is set aside; None: none may be."""

    def upsert(self, table: str, row: Row, key: Row) -> None:
        """Insert or replace a row. Columns that it lacks keep their values."""
        self._change(table, row, key, self._upsert)

    def update(self, table: str, row: Row, key: Row) -> bool:
        """Set the values that a row has, which may change its key. Returns whether it exists."""
        return self._change(table, row, key, self._update)

    def delete(self, table: str, key: Row, *, is_exact: bool = False) -> None:
        """Delete a row.

        is_exact: spare a row whose key is spelled in another way.
        """
        if self._aside:
            self._aside.pop(repr((table, key)), None)
        where, values = self._where(table, key)
        if is_exact and (spelled := {n: v for n, v in key.items() if isinstance(v, _SPELLED)}):
            placeholders, more = self._target.bound(table, spelled)
            same = map(
                self._target.same_text.format, map(quoted, spelled), placeholders, strict=False
            )
            where = " AND ".join([where, *same])
            values = values + more
        self._target.write(f"DELETE FROM {self._target.named(table)} WHERE {where}", values)

    # ---- constraints between rows

    @contextmanager
    def in_any_order(
        self, write_last: Callable[[str, Row, Row], object] | None = None
    ) -> Iterator[None]:
        """Let constraints between rows reject only the state at the block's end. This is slow.

        write_last: gets the table, values and key of each row that still conflicts then; by
            default `upsert`, which raises the target's error.
        """
        self._aside = {}
        try:
            yield
            rows = [*self._aside.values()]
            count = 0
            while len(rows) != count:  # one may have to wait for another
                count = len(rows)
                rows = [r for r in rows[::-1] if self._attempt(partial(self._upsert, *r)) is None]
            self._aside = None
            for row in rows:
                (write_last or self.upsert)(*row)
        finally:
            self._aside = None

    def _change(
        self, table: str, row: Row, key: Row, write: Callable[[str, Row, Row], bool]
    ) -> bool:
        if self._aside is None:
            return write(table, row, key)
        if aside := self._aside.pop(repr((table, key)), None):
            before = aside[1]
        elif (exists := self._attempt(partial(write, table, row, key))) is not None:
            return exists
        else:
            before = self._target.row(table, *self._where(table, key))
        new_key = {
            n: old if row.get(n, old) is UNCHANGED else row.get(n, old) for n, old in key.items()
        }
        if not self._target.is_referenced(table):
            self.delete(table, key)  # which frees its old values
        elif new_key != key:
            self._update(table, new_key, key)
        known = {name: value for name, value in row.items() if value is not UNCHANGED}
        names = {*map(self._target.spelled, known)}
        known |= {n: value for n, value in before.items() if self._target.spelled(n) not in names}
        self._aside[repr((table, new_key))] = table, known, new_key
        return True

    def _attempt(self, write: Callable[[], bool]) -> bool | None:
        """Return the result of a write, or None if it conflicts with another row."""
        self._target.execute("SAVEPOINT aegis_row", ())
        try:
            exists = write()
            self._target.execute("RELEASE aegis_row", ())
        except Exception as error:
            if not is_conflict(error):
                raise
            self._target.execute("ROLLBACK TO aegis_row", ())
            self._target.execute("RELEASE aegis_row", ())
            return None
        return exists

    # ---- statements

    def _upsert(self, table: str, row: Row, key: Row) -> bool:
        if None not in key.values():
            self.insert(table, row, key)
        elif self._target.row(table, *self._where(table, key)):  # NULL conflicts with nothing
            self._update(table, row, key)
        else:
            self.insert(table, row)
        return True

    def _update(self, table: str, row: Row, key: Row) -> bool:
        """Set the values that the change has. Returns whether the row exists."""
        changed = {
            name: value
            for name, value in row.items()
            if value is not UNCHANGED and not (name in key and key[name] == value)
        }
        identities = {
            name: changed.pop(name)
            for name in [*changed]
            if name in self._target.identity_columns(table)
        }
        where, more = self._where(table, {**key, **identities})
        if changed:
            placeholders, values = self._target.bound(table, changed)
            setting = ", ".join(
                f"{quoted(name)} = {placeholder}"
                for name, placeholder in zip(changed, placeholders, strict=True)
            )
            sql = f"UPDATE {self._target.named(table)} SET {setting} WHERE {where}"
            if self._target.execute(sql, [*values, *more]) > 0:
                return True
        if identities:
            self._check_identities(table, key, identities)
        return not changed

    def _check_identities(self, table: str, key: Row, identities: Row) -> None:
        """Refuse a row that has other values in columns that cannot be updated."""
        name = self._target.named(table)
        (where, values) = self._where(table, key)
        same, more = self._where(table, identities)
        sql = f"SELECT 1 FROM {name} WHERE {where} AND NOT ({same})"
        if self._target.execute(sql, [*values, *more]) > 0:
            column = next(iter(identities))
            raise SourceError(
                f"The target's column {column!r} is GENERATED ALWAYS, so it cannot be updated. Run"
                f" 'ALTER TABLE {name} ALTER {quoted(column)} SET GENERATED BY DEFAULT'."
            )

    def _where(self, table: str, key: Row) -> tuple[str, list[Any]]:
        """Return the condition for a row's key, which may contain NULL in SQLite."""
        nothing = [name for name, value in key.items() if value is None]
        some = {name: value for name, value in key.items() if value is not None}
        placeholders, values = self._target.bound(table, some)
        equal = [
            f"{quoted(name)} = {placeholder}"
            for name, placeholder in zip(some, placeholders, strict=True)
        ]
        return " AND ".join([*equal, *(f"{quoted(name)} IS NULL" for name in nothing)]), values

    def insert(self, table: str, row: Row, key: Iterable[str] = ()) -> None:
        """Insert a row. With a key, it replaces the row with the same key, except for values that
        the change lacks."""
        known = {name: value for name, value in row.items() if value is not UNCHANGED}
        placeholders, values = self._target.bound(table, known)
        target = self._target
        key = tuple(key)
        unchangeable = target.identity_columns(table)
        sql = _insert(target.named(table), tuple(known), target.overriding, tuple(placeholders))
        if key:
            spelled = [name for name in key if isinstance(known.get(name), _SPELLED)]
            sql += _on_conflict(key, tuple(known), unchangeable, tuple(spelled))
        target.write(sql, values)
        if key and unchangeable:
            identities = {n: v for n, v in known.items() if n in unchangeable and n not in key}
            if identities:
                self._check_identities(table, {name: known[name] for name in key}, identities)


@lru_cache(maxsize=_STATEMENTS_KEPT)
def _insert(table: str, columns: Names, overriding: str, holes: Names) -> str:
    names = ", ".join(map(quoted, columns))
    return f"INSERT INTO {table} ({names}){overriding} VALUES ({', '.join(holes)})"


@lru_cache(maxsize=_STATEMENTS_KEPT)
def _on_conflict(key: Names, columns: Names, unchangeable: frozenset[str], spelled: Names) -> str:
    """Return the clause that updates an existing row, and the spelling of its key."""
    others = [name for name in columns if name not in key and name not in unchangeable]
    setting = ", ".join(f"{name} = excluded.{name}" for name in map(quoted, (*others, *spelled)))
    doing = f"UPDATE SET {setting}" if setting else "NOTHING"
    return f" ON CONFLICT ({', '.join(map(quoted, key))}) DO {doing}"
