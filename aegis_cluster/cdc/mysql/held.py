"""Holds the events of a transaction until the log says how it ends.

The log may have rows that were rolled back: all of a transaction, or those after a savepoint.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from typing import IO, TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.cdc.envelope import RowChange

if TYPE_CHECKING:
    from aegis_cluster.cdc.mysql.binlog import Event, TableMap
    from aegis_cluster.cdc.mysql.tokens import Name

MEMORY_BYTES: Final = 8 << 20
"""The part of a transaction beyond this size waits in a temporary file."""


class RowsTable(NamedTuple):
    """The table of some rows.

    name: its name in the feed; None: it is not captured.
    map: None: it is not needed, or cannot be read because of `failure`.
    """

    table: Name
    name: str | None = None
    map: TableMap | None = None
    failure: str = ""


class Rows(NamedTuple):
    """An event with rows.

    stored: the offset and the length of its body, if that is in the file.
    """

    position: tuple[int, int]
    target: RowsTable
    event: Event
    stored: tuple[int, int] | None = None


class HeldTransaction:
    """The rows of a transaction, and other changes between them, which no rollback undoes."""

    def __init__(self) -> None:
        self._entries: list[Rows | RowChange] = []
        self._savepoints: dict[str, int] = {}
        self._bytes = 0
        self._file: IO[bytes] | None = None

    def add(self, entry: Rows | RowChange) -> None:
        """Add the next entry."""
        if isinstance(entry, Rows):
            body = entry.event.body
            self._bytes += len(body)
            if self._bytes > MEMORY_BYTES:
                self._file = self._file or tempfile.TemporaryFile()  # noqa: SIM115 - see `close`
                stored = self._file.tell(), self._file.write(body)
                entry = entry._replace(event=entry.event._replace(body=b""), stored=stored)
        self._entries.append(entry)

    def save(self, savepoint: str) -> None:
        """Set a savepoint."""
        self._savepoints[savepoint] = len(self._entries)

    def roll_back(self, savepoint: str | None) -> set[str]:
        """Drop the rows after a savepoint; None: all. Returns the captured tables among them.
        Raises `KeyError` for an unknown savepoint."""
        start = 0 if savepoint is None else self._savepoints[savepoint]
        undone = self._entries[start:]
        self._entries[start:] = [entry for entry in undone if isinstance(entry, RowChange)]
        return _names(undone)

    @property
    def names(self) -> set[str]:
        """The captured tables that have rows here."""
        return _names(self._entries)

    def __iter__(self) -> Iterator[Rows | RowChange]:
        for entry in self._entries:
            if self._file is not None and isinstance(entry, Rows) and entry.stored:
                self._file.seek(entry.stored[0])
                body = self._file.read(entry.stored[1])
                entry = entry._replace(event=entry.event._replace(body=body))
            yield entry

    def close(self) -> None:
        """Delete the file."""
        if self._file is not None:
            self._file.close()


def _names(entries: list[Rows | RowChange]) -> set[str]:
    return {entry.target.name for entry in entries if isinstance(entry, Rows) and entry.target.name}
