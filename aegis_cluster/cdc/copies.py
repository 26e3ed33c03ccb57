"""Recognises copies of tables whose settings hide columns, so that they stay out of the feed.

Tools that alter a table without locking it (gh-ost, pt-online-schema-change, Alembic and others)
fill a copy under another name, and then swap the two. Settings go by names, so the copy would bring
the hidden values into the change feed. It is left out, and the table is read again after the swap.

A copy has such a tool's name, or it is new and has all columns that the table has, or had. Tables
that were there when the feed began are not new, however alike they are.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Collection, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from aegis_cluster.cdc.events import ChangeSource

_WORD: Final = "(?:gho|del|new|old|tmp|temp|copy|bak|backup|shadow|clone)"
_COPY: Final = (
    rf"_*{{0}}(?:_+\d+)?_+{_WORD}[_\d]*"
    rf"|_*(?:{_WORD}|alembic_tmp|lhmn|lhma[_\d]+|pgosc_[a-z]+|osc_new)_+{{0}}(?:_[\da-f]+)?"
)
"""The names that tools and people give to the copy of a table `{0}`."""


def is_named_as_copy(source: ChangeSource, original: ChangeSource) -> bool:
    """Whether a table has a name that is usual for a copy of another one."""
    pattern = _COPY.format(re.escape(original.table))
    return re.fullmatch(pattern, source.table, re.IGNORECASE) is not None


class ShadowTables:
    """Knows which tables are copies. The source's thread calls `detect`; other threads only
    read."""

    def __init__(self) -> None:
        self.originals: Mapping[ChangeSource, ChangeSource] = {}
        """The original of each copy that exists."""
        self._first: frozenset[int] | None = None
        """Digests of the tables that were there when the feed began."""
        self._copies: frozenset[int] = frozenset()
        """Digests of all tables that were found to be copies. Their originals may have changed."""
        self._shapes: frozenset[int] = frozenset()
        """Digests of the sets of columns that tables with hidden ones have had."""

    def __contains__(self, source: ChangeSource) -> bool:
        return _digest(source) in self._copies

    def detect(
        self,
        tables: Mapping[ChangeSource, frozenset[str]],
        hidden: Mapping[ChangeSource, Collection[str]],
        others: Iterable[ChangeSource],
    ) -> None:
        """Find the copies.

        tables: all tables, with their columns.
        hidden: the columns that are masked or left out, for the tables that have some, also dropped
            ones.
        others: the tables without settings.
        """
        first = self._first = (
            frozenset(map(_digest, tables)) if self._first is None else self._first
        )
        self._shapes |= {_digest(source, tables[source]) for source in hidden if source in tables}
        originals = {}
        for source in others:
            is_new = _digest(source) not in first
            columns = tables[source]
            for original, names in hidden.items():
                if is_named_as_copy(source, original):
                    is_copy = is_new or not columns.isdisjoint(names)
                else:
                    has_all = original in tables and tables[original] <= columns
                    is_copy = is_new and (has_all or _digest(original, columns) in self._shapes)
                if is_copy or (source in self and not columns.isdisjoint(names)):
                    originals[source] = original
        self._copies |= frozenset(map(_digest, originals))
        self.originals = originals

    def stored(self) -> dict[str, Any] | None:
        """Return what the next connector has to know; None: nothing."""
        if self._first is None:
            return None
        return {
            "first": sorted(self._first),
            "copies": sorted(self._copies),
            "shapes": sorted(self._shapes),
        }

    def restore(self, stored: Mapping[str, Any]) -> None:
        """Continue with what `stored` has returned."""
        self._first = frozenset(stored["first"])
        self._copies |= frozenset(stored["copies"])
        self._shapes |= frozenset(stored.get("shapes", ()))


def _digest(source: ChangeSource, columns: Iterable[str] = ()) -> int:
    return zlib.crc32("\0".join([source.full_name, *sorted(columns)]).encode("utf-8", "replace"))
