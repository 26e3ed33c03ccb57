"""Gets a new reader all rows of its tables, from a feed that has lost its first records.

The connector notes where the feed has a snapshot of each table (`snapshot_notes`). A reader asks
for those that are missing or have expired.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from aegis_cluster.cdc.commands import request_rows
from aegis_cluster.cdc.names import captured_in, is_pattern, is_table
from aegis_cluster.cdc.snapshot_notes import RowsRequest
from aegis_cluster.errors import SourceError, SourceUnavailable
from aegis_cluster.schemas.feed_catalog import CatalogReader
from aegis_cluster.schemas.feed_notes import feed_notes
from aegis_cluster.security.acl.feed_topics import how_to_allow

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine

LOOK_S: Final = 0.2
ASK_AGAIN_S: Final = 2.0


class WholeTables:
    """The tables of one reader that begins at the start of a feed.

    names: names and patterns.
    """

    def __init__(self, engine: StreamingEngine, feed: str, names: Sequence[str]) -> None:
        self._engine = engine
        self._feed = feed
        self._names = names
        self._catalogs = CatalogReader(engine.cluster, feed)
        self._starts: dict[int, int] = {}
        """Where the feed began when the reader did, while the end of its snapshots is unknown."""
        self._ask_at = 0.0

    async def request(self) -> None:
        """Wait until the feed has all rows, or is sure to get them.

        Raises `SourceUnavailable` if no connector answers, `SourceError`, `Forbidden`.
        """
        engine = self._engine
        self._starts = {n: at.log_start for n, at in (await engine.offsets(self._feed)).items()}
        until = engine.cluster.now() + engine.request_timeout
        while lacking := await self._lacking(needs_end=False):
            if engine.cluster.now() >= until:
                raise SourceUnavailable(
                    f"The feed {self._feed} no longer has all rows of {', '.join(lacking)}, and no"
                    " connector has answered the request for a snapshot. Start the connector."
                )
            await asyncio.sleep(LOOK_S)

    async def have_arrived(self) -> bool:
        """Whether the feed has the end of the snapshots that `request` has waited for."""
        if await self._lacking(needs_end=True):
            return False
        self._starts = {}
        return True

    async def _lacking(self, *, needs_end: bool) -> list[str]:
        """Return the tables without a snapshot, and ask for these from time to time."""
        if not any(self._starts.values()):
            return []
        cluster = self._engine.cluster
        notes = await feed_notes(cluster, self._feed, self._engine.deadline(None))
        wishes = []
        for table in await self._tables() if notes.has_lost else ():
            # A note with an error counts: the settings of its table leave out snapshots.
            usable = [
                note
                for name, note in notes.snapshots.items()
                if table in (name, name.partition(".")[2])
                and (note.end is not None or note.error or not needs_end)
            ]
            wishes += [
                RowsRequest(table, number, start)
                for number, start in self._starts.items()
                if start and not any(note.begin[number : number + 1] >= [start] for note in usable)
            ]
        if wishes and cluster.now() >= self._ask_at:
            await request_rows(self._engine, self._feed, wishes)
            self._ask_at = cluster.now() + ASK_AGAIN_S
        return sorted({wish.table for wish in wishes})

    async def _tables(self) -> list[str]:
        if found := await self._catalogs.read(self._engine.deadline(None)):
            return [t.full_name for t in captured_in(found.catalog) if is_table(t, self._names)]
        if not any(map(is_pattern, self._names)):
            return [*self._names]
        advice = "Name them instead of a pattern."
        if self._catalogs.hidden:
            grant = how_to_allow(self._engine.cluster.metadata.user, self._feed, "read,write")
            advice = f"It needs the feed's catalog. {grant}"
        raise SourceError(
            f"The feed {self._feed} no longer has all rows, and this reader cannot tell of which"
            f" tables it needs snapshots. {advice}"
        )
