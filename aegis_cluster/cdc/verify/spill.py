"""The temporary SQLite file in which the rows of a verification meet, instead of in memory."""

from __future__ import annotations

import hashlib
import sqlite3
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.errors import AegisError, SourceError

if TYPE_CHECKING:
    from aegis_cluster.cdc.verify.probe import SourceTable

LONG: Final = 64
"""The length above which a value is replaced by a digest."""


class ComparedTable(NamedTuple):
    """A table that is compared.

    number: stands for it in the file.
    columns: those that the feed has.
    kinds: the kinds of differences that its settings do not explain.
    """

    number: int
    definition: SourceTable
    columns: tuple[str, ...]
    kinds: frozenset[str]


class DifferingRow(NamedTuple):
    """A row that differs.

    key: its record's key; None: it has none.
    typed: the key's values with their type tags, as JSON; None if it needs no tags.
    rows: the number of such rows, which may be above one in a table without a key.
    """

    kind: str
    shown: dict[str, Any]
    columns: tuple[str, ...]
    key: str | None
    tagged_key: str | None = None
    rows: int = 1


def open_spill() -> sqlite3.Connection:
    """Open a file in the directory for temporary files, which vanishes even after a crash."""
    connection = sqlite3.connect("", check_same_thread=False)
    connection.executescript(
        "PRAGMA temp_store = FILE; PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF;"
        "PRAGMA cache_size = -4000"
    )
    return connection


def wrap_error(error: Exception) -> AegisError | None:
    """Return the error to raise if the file has failed."""
    if isinstance(error, sqlite3.OperationalError):
        return SourceError(f"Rows cannot be compared in a temporary file (TMPDIR): {error}.")
    return None


def digest_long_values(values: Iterable[Any]) -> list[Any]:
    """Return the values, with a digest in the place of each long one."""
    return [
        _digest(value) if type(value) in _SIZED and len(value) > LONG else value for value in values
    ]


_SIZED: Final = frozenset({str, bytes})


def _digest(value: str | bytes) -> str:
    data = b"t" + value.encode("utf-8", "surrogateescape") if isinstance(value, str) else value
    return f"…{hashlib.blake2b(data, digest_size=16).hexdigest()}"


def differing_columns(
    columns: Iterable[str], ours: list[Any], theirs: list[Any]
) -> tuple[str, ...]:
    """Return the columns in which two rows differ. 1, 1.0 and True are different."""
    both = zip(columns, ours, theirs, strict=True)
    return tuple(column for column, our, their in both if repr(our) != repr(their))
