"""The recent changes of a table, so that code with a copy of it need not scan the whole table.

The idea: no more changes are kept than the table has entries. A reader that is further behind scans
the whole table, which then costs no more than the changes would.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Final, TypeVar

K = TypeVar("K")

KEPT_MIN: Final = 8


class ChangedKeys[K]:
    """The keys of a table's latest changes.

    version: the table's version, which only rises.
    """

    def __init__(self, version: int = 0) -> None:
        self.version = version
        self._complete_after = version
        self._kept: deque[tuple[int, K]] = deque()

    def note(self, keys: Iterable[K], entries: int) -> None:
        """Record keys that the present version has changed.

        entries: the size of the table.
        """
        kept = self._kept
        version = self.version
        kept.extend((version, key) for key in keys)
        while len(kept) > max(entries, KEPT_MIN):
            self._complete_after = kept.popleft()[0]

    def since(self, version: int) -> list[K] | None:
        """Return the keys that later versions have changed, each once, the oldest change first.
        None: they are not known."""
        if not self._complete_after <= version <= self.version:
            return None
        keys = []
        for changed_in, key in reversed(self._kept):
            if changed_in <= version:
                break
            keys.append(key)
        return list(dict.fromkeys(reversed(keys)))


class ChangeCursor:
    """A cursor: the last version of a table that one reader has seen."""

    def __init__(self) -> None:
        self._version = -1

    def take(self, changes: ChangedKeys[K]) -> list[K] | None:
        """Return the keys that have changed since the last call; None: any may have."""
        seen = self._version
        self._version = changes.version
        return changes.since(seen)
