"""Takes the snapshots that are requested of a connector, and notes where the change feed has them.

A feed's records do not show whether a snapshot is whole: retention may have taken its beginning,
and that of an empty table has none. So the connector notes the feed's end before it requests a
snapshot, and again at the next checkpoint, when the feed has caught up with the database. The notes
are in the feed's `control_topic`.

The rule it protects: who reads a feed from a note's `begin` to its `end` has all rows of its table.
"""

from __future__ import annotations

import asyncio
import uuid
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from aegis_cluster.cdc import names
from aegis_cluster.cdc.control_topic import POLL_S, newest, store
from aegis_cluster.cdc.verify.checkpoints import feed_ends
from aegis_cluster.errors import AegisError, SourceError
from aegis_cluster.schemas.feed_notes import NOTES, SnapshotNote

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from aegis_cluster.cdc.source import Source
    from aegis_cluster.cdc.verify.checkpoints import Checkpoints
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.schemas.catalog import CatalogTable
    from aegis_cluster.wire.descriptions import TopicInfo


class RowsRequest(NamedTuple):
    """Asks for all rows of a table, from an offset of a partition on."""

    table: str
    partition: int
    offset: int


def notes_in(messages: Mapping[str, Any], feed: TopicInfo) -> dict[str, SnapshotNote]:
    """Return the notes about this feed, by table."""
    notes: dict[str, SnapshotNote] = {}
    for message in messages.values():
        with suppress(msgspec.ValidationError):  # any client may write there
            note = msgspec.convert(message.payload, SnapshotNote)
            if note.feed == str(feed.identity):
                notes |= {note.table: note}
    return notes


class NotedSnapshots:
    """The requested snapshots of one connector. A `RowsRequest` ("wish") that fails is forgotten,
    since its sender repeats it until the snapshot's note has an end."""

    def __init__(
        self, engine: StreamingEngine, source: Source, feed: TopicInfo, checkpoints: Checkpoints
    ) -> None:
        self._engine = engine
        self._source = source
        self._feed = feed
        self._checkpoints = checkpoints
        self._settings = checkpoints.tracker.settings
        self._wishes: asyncio.Queue[RowsRequest] = asyncio.Queue()
        self._open: dict[str, SnapshotNote] = {}
        """The notes without an end, by table."""
        self._has_open = asyncio.Event()
        self._writing = asyncio.Lock()

    def wish(self, wish: RowsRequest) -> None:
        self._wishes.put_nowait(wish)

    async def take(self, table: str, *, empties: bool = False) -> None:
        """Request a snapshot. Raises the errors of `Source.snapshot`.

        empties: a truncate comes first, unless the source is the application's own.
        """
        begin = await feed_ends(self._engine, self._feed.name)
        if empties and hasattr(self._source, "rebuild"):
            await self._source.rebuild(table)
        else:
            await self._request(table)
        with suppress(AegisError):  # it is taken all the same, as without a control topic
            await self._begin(table, begin, error=self._why_no_rows(table))

    async def grant_wishes(self, is_running: Callable[[], bool]) -> None:
        """Run until cancelled."""
        while True:
            wish = await self._wishes.get()
            with suppress(AegisError):
                if is_running():
                    await self._grant(wish)

    async def _grant(self, wish: RowsRequest) -> None:
        table = wish.table
        stored = await newest(self._engine, NOTES, self._feed.name)
        note = notes_in(stored, self._feed).get(self._full_name(table))
        if note is not None and note.begins_at(wish.partition) >= wish.offset:
            if note.end is None:  # an earlier connector may have begun it
                self._open.setdefault(note.table, note)
                self._has_open.set()
            return
        begin = await feed_ends(self._engine, self._feed.name)
        error = self._why_no_rows(table)
        try:
            # The feed will have all rows of a table that is yet to be created.
            if not error and (
                self._meant(table) or self._parent(table) or not self._settings.tables
            ):
                await self._request(table)
        except SourceError as refusal:
            error = str(refusal)
        await self._begin(table, begin, error=error)

    async def _begin(self, table: str, begin: list[int], *, error: str) -> None:
        name = self._full_name(table)
        feed = str(self._feed.identity)
        note = SnapshotNote(uuid.uuid4().hex, feed, name, begin, error=error)
        async with self._writing:
            await self._store(note)
            self._open[name] = note
        self._has_open.set()

    async def end_notes(self) -> None:
        """Run until cancelled."""
        while await self._has_open.wait():
            try:
                await self._end([*self._open.values()])
            except AegisError:  # the connector starts again
                await asyncio.sleep(POLL_S)
            if not self._open:
                self._has_open.clear()

    async def _end(self, notes: list[SnapshotNote]) -> None:
        end = (await self._checkpoints.reach()).offsets
        async with self._writing:
            for note in notes:
                if self._open.get(note.table) is note:
                    await self._store(msgspec.structs.replace(note, end=end))
                    del self._open[note.table]

    async def _store(self, note: SnapshotNote) -> None:
        name = f"{self._feed.name}/{note.table}"
        await store(self._engine, NOTES, name, msgspec.to_builtins(note))

    async def _request(self, table: str) -> None:
        for name in self._parts(table):
            await self._source.snapshot(name)

    def _parent(self, table: str) -> CatalogTable | None:
        """Return the table of this name if it has partitions or inheritance children."""
        catalog = self._checkpoints.catalog
        found = catalog.named(table) if catalog else []
        return found[0] if catalog and found and catalog.parts(found[0]) != found[:1] else None

    def _parts(self, table: str) -> list[str]:
        catalog = self._checkpoints.catalog
        parent = self._parent(table)
        if catalog is None or parent is None:
            return [table]
        return [part.full_name for part in catalog.parts(parent) if not part.obstacle]

    def _meant(self, table: str) -> list[Any]:
        """Return the captured tables that a name refers to."""
        parts = self._parts(table)
        return [source for source in self._settings.tables if names.is_table(source, parts)]

    def _full_name(self, table: str) -> str:
        if (parent := self._parent(table)) is not None:
            return parent.full_name
        meant = self._meant(table)
        return meant[0].full_name if len(meant) == 1 else table

    def _why_no_rows(self, table: str) -> str:
        for source in self._meant(table):
            settings = self._settings.of(source)
            if self._settings.is_copy(source) or (settings and not settings.snapshot):
                return f"The connector's settings leave out the snapshots of {source.full_name}."
        return ""
