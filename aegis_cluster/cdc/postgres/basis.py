"""Describes the version of a table that a feed's rows match, and compares it with a later one."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import zip_longest
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from aegis_cluster.cdc.postgres.stamps import CatalogFingerprint

DROPPED_PREFIX: Final = "\0"
"""The prefix that marks the name of a dropped column. No name contains this character."""

Name = tuple[str, str]
"""A table's schema and name."""


class TableVersion(NamedTuple):
    """The version of a table that a feed's rows match. If it changes, the rows may have to be read
    again.

    oid: the table's id, which it keeps when it is renamed.
    key: the columns of its key, in order.
    columns: all columns, by their numbers. A dropped column is None, or `DROPPED_PREFIX` and its
        name if the feed's rows may still have it. If the last one is `DROPPED_PREFIX` alone, rows
        may have values under names that are not listed.
    stamp: the versions of its system catalog rows; None in a basis of an earlier release.
    """

    oid: int
    key: tuple[str, ...]
    columns: tuple[str | None, ...] = ()
    stamp: CatalogFingerprint | None = None

    def _present(self) -> list[str | None]:
        """Return the current columns, by their numbers; None for dropped ones."""
        return [
            None if name is None or name.startswith(DROPPED_PREFIX) else name
            for name in self.columns
        ]

    @property
    def named(self) -> list[str]:
        """The names of the current columns."""
        return [name for name in self._present() if name is not None]

    @property
    def past(self) -> set[str]:
        """The names of the current columns and of known dropped ones."""
        return {name.removeprefix(DROPPED_PREFIX) for name in self.columns if name is not None}

    @property
    def is_unsure(self) -> bool:
        """Whether rows may have values under names that are not listed."""
        return self.columns[-1:] == (DROPPED_PREFIX,)

    def unsure(self) -> TableVersion:
        """Return the same basis, marked as unsure."""
        return self if self.is_unsure else self._replace(columns=(*self.columns, DROPPED_PREFIX))

    def void(self) -> TableVersion:
        """Return the same basis with a key that no table has, so that the feed's rows are void."""
        return self._replace(key=(DROPPED_PREFIX,))

    def after(self, have: TableVersion) -> TableVersion:
        """Return this basis for rows that were read with an older one."""
        past = (
            name if name is None else DROPPED_PREFIX + name.removeprefix(DROPPED_PREFIX)
            for name in have.columns
        )
        columns = zip_longest(self.columns, past)
        return self._replace(columns=tuple(now or before for now, before in columns))

    def had(self, columns: Sequence[str], now: TableVersion) -> bool:
        """Whether these were the columns at some time between this basis and a later one, if no
        column was renamed meanwhile. Columns get rising numbers. So when a column existed, all
        earlier ones that exist now did too."""
        both = zip_longest(now._present(), self._present())
        known = [(first or other, first is not None) for first, other in both]
        while known and known[-1][0] not in columns:
            known.pop()
        return [name for name, is_there in known if is_there or name in columns] == [*columns]

    def is_void(self, now: TableVersion) -> bool:
        """Whether the table was created again or has another key, so that the feed's rows are
        void. Another column may have taken the name of one in the key."""
        moved = (
            old != new
            for old, new in zip(self.columns, now.columns, strict=False)
            if old in self.key
        )
        return (self.oid, self.key) != (now.oid, now.key) or any(moved)


OUTDATED: Final = TableVersion(0, ())
"""The basis of a table that exists and is no longer captured."""


class CapturedTable(NamedTuple):
    """A table that can be captured.

    quoted: its name in SQL.
    filled: columns that have a value in rows that are older than the column.
    needs_generated: its updates fail unless the publication sends generated columns.
    """

    quoted: str
    basis: TableVersion
    filled: frozenset[str]
    needs_generated: bool = False

    def still_fits(self, have: TableVersion) -> bool:
        """Whether the feed's rows, which match an older basis, are still right.

        The stream does not show that a column was dropped, renamed, or added with a value. A new
        column may also have the name of a dropped one, whose values the feed still has.
        """
        known = len(have.columns)
        now = self.basis.columns
        past = have.past
        has_lost_column = not {*have.named} <= {*self.basis.named}
        return not (have.is_void(self.basis) or have.is_unsure or has_lost_column) and not any(
            name not in (None, have.columns[index])
            if index < known
            else name in self.filled or name in past or (name and None in now[known:index])
            for index, name in enumerate(now)
        )
