"""Keeps new rows of an outbox from overtaking older ones that a snapshot has yet to read.

New rows wait in memory until the change feed says that their table's snapshot is complete: by a
mark, the field `incomplete` of a record, or by an offset that the connector has noted in the
partition's metadata. Nothing is committed meanwhile, so the next router (the outbox's publisher)
finds the same rows.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.cdc.consistency import ALL_TABLES
from aegis_cluster.cdc.feed_log import FeedLog
from aegis_cluster.client.topics import TOPIC_KIND
from aegis_cluster.wire.feed_writers import consistent_at

if TYPE_CHECKING:
    from aegis_cluster.client.message import ReceivedMessage
    from aegis_cluster.engine import StreamingEngine

log = logging.getLogger(__name__)
ROWS_MAX: Final = 100_000
RECORDS_MAX: Final = 2_000_000
"""The most rows that wait, and the most records of the feed for which they do."""
UNMARKED_MAX: Final = 10_000
"""So many records without a mark are from a release up to 0.3, or of one large transaction."""


class OldRowsFirst:
    """Sorts the rows of one router."""

    def __init__(self, engine: StreamingEngine, feed: str, table: str) -> None:
        self._engine = engine
        self._feed = feed
        self._table = table
        self._sorted: list[Any] = []
        self._new: list[Any] = []
        self._is_complete: bool | None = None
        self._marked: dict[int, int] = {}
        """The last offset of each partition at which the table was incomplete."""
        self._records = 0

    def add(self, row: Any, *, may_wait: bool) -> None:
        (self._new if may_wait else self._sorted).append(row)

    def note(self, message: ReceivedMessage) -> None:
        """Note any record of the feed, after its row was added."""
        self._records += 1
        if (tables := (message.payload or {}).get("incomplete")) is not None:
            names = {*tables, *(name.partition(".")[2] for name in tables)}
            self._marked[message.partition] = message.offset
            self._is_complete = names.isdisjoint([ALL_TABLES, self._table])
            if self._is_complete:
                self._marked.clear()
                self.release()

    def release(self) -> None:
        """Put the new rows before all that follow."""
        self._sorted += self._new
        self._new = []

    async def take(self, read: Mapping[int, int]) -> list[Any] | None:
        """Return all rows in their order; None while some have to wait.

        read: the next offsets.
        """
        if self._new and not self._is_complete:
            is_unmarked = self._is_complete is None and self._records > UNMARKED_MAX
            if is_unmarked or await self._is_noted(read):
                self._is_complete = True
            elif len(self._sorted) + len(self._new) < ROWS_MAX and self._records < RECORDS_MAX:
                return None
            else:
                text = "A snapshot of feed %s is so long that new rows of %s may overtake old ones."
                log.warning(text, self._feed, self._table)
        self.release()
        rows = self._sorted
        self._sorted = []
        self._records = 0
        return rows

    async def _is_noted(self, read: Mapping[int, int]) -> bool:
        """Whether the feed was complete at a point without a mark, or never says so."""
        cluster = self._engine.cluster
        info = cluster.metadata.topic(self._feed)
        if info.settings.kind == TOPIC_KIND:
            return True
        points = await FeedLog(cluster, info).read(self._engine.deadline(None))
        # The writer's name encodes an offset at which no snapshot was unfinished.
        noted = {number: consistent_at(point.writer) for number, point in enumerate(points)}
        ends = {number: end for number, end in noted.items() if end is not None}
        is_new = any(ends.values()) and all(ends.get(n, 0) > at for n, at in self._marked.items())
        return not ends or (is_new and all(end <= read.get(n, 0) for n, end in ends.items()))
