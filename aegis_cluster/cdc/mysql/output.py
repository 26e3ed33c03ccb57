"""Queues the batches of a feed, and gives positions to marks and to rows that are not from the log.

A mark is written only between transactions, and after all changes that it covers. Changes after it
carry a copy of it with a *tail*, which says up to which transaction their partition has them.
"""

from __future__ import annotations

import copy
import math
import time
from collections import deque
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from aegis_cluster.cdc.envelope import RowChange
from aegis_cluster.cdc.mysql.progress import LogPosition, Tail
from aegis_cluster.cdc.source import SourceBatch
from aegis_cluster.host import system

if TYPE_CHECKING:
    from aegis_cluster.cdc.events import ChangeSource
    from aegis_cluster.cdc.mysql.progress import CaptureProgress
    from aegis_cluster.cdc.mysql.stream import ChangeStream


class Output:
    """The batches that the reader has for the feed.

    complete: fills in a copy of the progress for a mark.
    """

    def __init__(self, complete: Callable[[CaptureProgress], None]) -> None:
        self.progress: CaptureProgress
        self.stream: ChangeStream
        self.batches: deque[SourceBatch] = deque()
        self.position = (0, 0)
        """The highest position that was used, or that the feed has."""
        self.marked = LogPosition(0, 0)
        self.marked_at = -math.inf
        self._complete = complete
        self._last: CaptureProgress | None = None

    def begin(self, progress: CaptureProgress, stream: ChangeStream) -> None:
        """Continue with another stream."""
        self.progress = progress
        self.stream = stream
        self._last = None

    def _next(self) -> tuple[int, int]:
        """Return a position after all that were used, and before the next transaction."""
        # A position is a pair: the encoded binlog file and offset, and a sequence number.
        first = self.progress.first(self.stream.at)
        self.position = (first, self.position[1] + 1 if first == self.position[0] else 1)
        return self.position

    def reserve(self, count: int) -> tuple[int, int]:
        """Set positions aside, and return the first one. The mark after them lets another server
        take over."""
        positions = [self._next() for _ in range(count)]
        self.mark()
        return positions[0]

    def change(
        self,
        source: ChangeSource,
        op: str,
        key: Mapping[str, Any] | None = None,
        row: Mapping[str, Any] | None = None,
        declared: Mapping[str, str] | None = None,
    ) -> RowChange:
        """Return a change that happens now. Of a deleted row, only the key is known."""
        now_ms = time.time_ns() // 1_000_000
        before = key if op == "d" else None
        return RowChange(source, op, self._next(), now_ms, key, before, row, declared=declared)

    def send(self, changes: list[RowChange], only: frozenset[int] | None = None) -> None:
        """Queue changes.

        only: the partitions that lack them; None: any may.
        """
        self.position = max(self.position, changes[-1].position)
        stream = self.stream
        tail = None
        if self._last is not None and self._last.gtids:
            # While a transaction is being emitted, count its changes sent so far.
            part = (
                (stream.gtid, stream.released - len(stream.out))
                if stream.committed_changes
                else ("", 0)
            )
            tail = self._last.with_tail(Tail(str(stream.gtids), self.position, *part))
        self.batches.append(SourceBatch(changes, only=only, tail=tail))

    def send_chunk(self, changes: list[RowChange], only: frozenset[int] | None) -> None:
        """Queue rows of a snapshot, with the mark that has their chunk."""
        self.batches.append(SourceBatch(changes, self._next_mark(), only, self.progress.number))

    def mark(self) -> None:
        """Write a mark to every partition."""
        position = self._next()
        mark = self._next_mark()
        self.batches.append(SourceBatch(mark=mark, position=position, token=self.progress.number))

    def _next_mark(self) -> bytes:
        progress = self.progress
        stream = self.stream
        progress.number += 1
        progress.at = stream.restart_at
        progress.gtids = stream.gtids_needed
        progress.identity = stream.identities.get(progress.at.file, progress.identity)
        self.marked = progress.at
        self.marked_at = system.monotonic()
        self._last = last = copy.copy(progress)
        # `asked` lists the tables that wait for snapshots; `notes` has further resume state.
        last.asked = [*last.asked]
        last.notes = copy.copy(last.notes)
        last.notes.tail = None
        self._complete(last)
        if last.at == stream.at:
            last.position = self.position
            last.notes.read = None
            return last.mark()
        # The feed has changes after a prepared transaction that is still open.
        last.position = (0, 0)
        last.notes.read = stream.at
        return last.with_tail(Tail(str(stream.gtids), self.position))
