"""The progress of a snapshot."""

from __future__ import annotations

from typing import NamedTuple


class SnapshotProgress(NamedTuple):
    """The progress of a snapshot.

    table: the table that is being read, with its schema if it has one.
    rows: the number of its rows read so far.
    estimate: the approximate number of its rows; None: unknown.
    waiting: the number of tables that follow.
    """

    table: str
    rows: int
    estimate: int | None
    waiting: int = 0
