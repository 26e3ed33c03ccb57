"""Builds the batches of a PostgreSQL source, with their positions and marks.

A position is a commit's LSN and a sequence number.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from aegis_cluster.cdc.postgres.rows import TransactionFields
from aegis_cluster.cdc.postgres.snapshot import RequestedTable, SnapshotProgress
from aegis_cluster.cdc.source import SourceBatch

if TYPE_CHECKING:
    from aegis_cluster.cdc.envelope import EncodedChange
    from aegis_cluster.cdc.postgres.basis import Name
    from aegis_cluster.cdc.postgres.system_catalog import SystemCatalog


class MarkToken(NamedTuple):
    """Confirms a batch: the marks up to a number. The slot follows them; see `confirming`."""

    mark: int


@dataclass
class Output:
    """Holds the batches that wait to be read."""

    _system_catalog: SystemCatalog
    batches: deque[SourceBatch] = field(default_factory=deque)
    position: tuple[int, int] = (0, 0)
    """The highest position that was used, or that the feed has."""
    is_settled: bool = False
    """Whether the stream is past all changes in the feed, so that positions of snapshots may
    follow."""
    progress: SnapshotProgress = field(default_factory=lambda: SnapshotProgress(""))
    confirmed: MarkToken = field(default_factory=lambda: MarkToken(0))

    def next(self) -> tuple[int, int]:
        """Return a position after all that were used, and before the next commit."""
        self.position = (self.position[0], self.position[1] + 1)
        return self.position

    def moment(self) -> TransactionFields:
        """Return the LSN and time for rows that are read between the stream's transactions."""
        return TransactionFields(self.position[0], time.time_ns() // 1_000_000, None)

    def mark(self, lsn: int = 0, *, more: bool = True) -> int:
        """Write a mark to every partition. Returns its number, which is above the LSN."""
        self.progress.number = max(self.progress.number, lsn)
        mark = self.progress.mark()
        number = self.progress.number
        token = MarkToken(number)
        self.batches.append(SourceBatch(mark=mark, position=self.next(), token=token, more=more))
        return number

    def read(self, changes: list[EncodedChange], only: frozenset[int] | None) -> None:
        """Add rows of a snapshot, with a mark of the progress.

        only: the partitions that lack them; None: any may.
        """
        changes[-1].as_last()
        mark = self.progress.mark()
        token = MarkToken(self.progress.number)
        self.batches.append(SourceBatch(changes, mark, only, token))

    def truncated(self, names: Iterable[Name]) -> SourceBatch:
        """Return truncates, which remove the feed's earlier rows of these tables."""
        changes = [
            self._system_catalog.rows(name).truncate(self.next(), self.moment()).as_last()
            for name in names
        ]
        return SourceBatch(changes)

    def ask_for(self, asked: RequestedTable) -> None:
        """Add a table to those that wait for snapshots, and write a mark."""
        self.progress.asked.append(asked)
        asked.number = self.mark()

    def is_committed(self, number: int) -> bool:
        """Whether a mark is committed to the feed."""
        return number <= self.confirmed.mark

    def confirm(self, token: MarkToken) -> None:
        """Note that a batch is committed to the feed."""
        self.confirmed = max(self.confirmed, token)
