"""Finds the part of a feed that has all rows of some tables, and asks its connector if none does.

That is the whole feed while nothing has expired, or all from a snapshot on that the connector has
noted (`cdc.snapshot_notes`). If that part is mostly history, a new snapshot costs less.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.cdc import commands, control_topic
from aegis_cluster.cdc.commands import request_rows, running_connector
from aegis_cluster.cdc.snapshot_notes import RowsRequest, notes_in
from aegis_cluster.client.read.continuity import has_lost_records
from aegis_cluster.client.read.message_batch import Block
from aegis_cluster.errors import Corruption, Forbidden, SourceError, TopicNotFound
from aegis_cluster.schemas.feed_notes import NOTES, SnapshotNote
from aegis_cluster.stream.common.reading import read_some, stored_offsets
from aegis_cluster.stream.runtime.notices import WARN_EVERY_S
from aegis_cluster.stream.tables.consistency import is_among

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.ids import TopicPartition

LOG = logging.getLogger(__name__)
HISTORY_MIN: Final = 20_000
"""Processing so many changes takes about as long as beginning a snapshot."""
HISTORY_SHARE: Final = 0.25
"""The share of the work that may be spent on history."""
OTHER_COST: Final = 0.1
"""The cost of passing over a record of another table, if one of these tables costs 1."""
PROBES = 8
PROBE_RECORDS = 200
ASK_AGAIN_S: Final = 5.0
SNAPSHOT_WAIT_S: Final = 10.0
"""The longest wait for a snapshot to begin, if the feed has the rows without it."""


class FeedRows:
    """The rows of some tables in one partition.

    tables: for each, a function that returns its full name if that is known.
    parts: their partitions and inheritance children.
    may_skip: whether nothing needs the history.
    """

    def __init__(
        self,
        engine: StreamingEngine,
        application_id: str,
        source: TopicPartition,
        tables: Mapping[str, Callable[[], str]],
        parts: list[str],
        *,
        may_skip: bool,
    ) -> None:
        self._engine = engine
        self._app = application_id
        self._source = source
        self._tables = tables
        self._may_skip = may_skip
        self._now = engine.cluster.now
        self._names = [*tables, *parts]
        self._control: control_topic.ControlTopic | None = None
        self._errors: set[str] | None = None
        """The notes with an error that were there before it has asked."""
        self._fallback: tuple[int, float] | None = None
        """The beginning of a part that is mostly history, and the time at which that will do."""
        self._warn_at = self._now() + ASK_AGAIN_S
        self._ask_at = 0.0

    async def begin(self) -> tuple[int, int | None] | None:
        """Return the offset from which to read, and that at which the rows are whole if it is
        known. None: call it again later. Raises `SourceError`, `Forbidden`."""
        engine = self._engine
        (feed, number) = self._source
        kept = await stored_offsets(engine, self._source)
        info = await engine.cluster.topic(feed, engine.deadline(None))
        is_whole = not await has_lost_records(engine.cluster, info, [number], engine.deadline(None))
        if is_whole and (len(kept) <= HISTORY_MIN or not self._may_skip):
            return 0, 0
        notes = await self._notes()
        begins = {t: notes[t].begins_at(number) if t in notes else -1 for t in self._tables}
        if not is_whole and (gone := [t for t in begins if begins[t] < kept.start]):
            self._fallback = None
            await self._ask(gone, kept.start, notes)
            return None
        since = max(0, min(begins.values()))
        if await self._awaits_shorter(range(since, kept.stop), begins, notes):
            return None
        if since and is_whole and any(note.end is None for note in notes.values()):
            since = since if await self._has_connector() else 0
        return (0, 0) if is_whole and not since else (since, None)

    async def end(self, since: int) -> int | None:
        """Return the offset at which the rows from `since` on are whole. None: call it again."""
        notes = await self._notes()
        number = self._source.partition
        ends = {
            table: note.end[number]
            for table, note in notes.items()
            if note.end is not None and note.begins_at(number) >= since
        }
        if lacking := [table for table in self._tables if table not in ends]:
            await self._ask(lacking, since, notes)
            return None
        return max(ends.values())

    # ---- history

    async def has_shortcut(self, unread: range) -> bool | None:
        """Whether a snapshot replaces these changes; it asks for one if they are mostly history.
        None: call it again later."""
        notes = await self._notes()
        number = self._source.partition
        begins = {t: notes[t].begins_at(number) if t in notes else -1 for t in self._tables}
        since = max(unread.start, min(begins.values()))
        if await self._awaits_shorter(range(since, unread.stop), begins, notes):
            return None
        is_whole = all(note.end is not None for note in notes.values())
        return since > unread.start and (is_whole or await self._has_connector())

    async def _awaits_shorter(
        self, offsets: range, begins: dict[str, int], notes: dict[str, SnapshotNote]
    ) -> bool:
        """Ask for snapshots if these offsets are mostly history. Returns whether to wait."""
        if self._fallback is None:
            is_long = self._may_skip and not self._ask_at and await self._is_history(offsets)
            if not (is_long and await self._has_connector()):
                return False
            self._fallback = max(0, *begins.values()), self._now() + SNAPSHOT_WAIT_S
        last, until = self._fallback
        if (older := [table for table in begins if begins[table] <= last]) and self._now() < until:
            try:
                await self._ask(older, last + 1, notes)
            except (Forbidden, SourceError) as error:
                LOG.warning("%s It reads the history instead.", error)
                self._fallback = last, 0.0
            else:
                return True
        return False

    async def _is_history(self, offsets: range) -> bool:
        """Estimate from some records whether too much work would go into outdated rows."""
        if len(offsets) <= HISTORY_MIN:
            return False
        values: list[Any] = []
        for at in offsets[len(offsets) // (2 * PROBES) :: len(offsets) // PROBES]:
            probe = range(at, min(at + PROBE_RECORDS, offsets.stop))
            for columns in (await read_some(self._engine, self._source, probe))[0]:
                with suppress(Corruption):
                    values += Block(self._source, columns).take_rest().values
        ops = [value.get("op") for value in values if self._is_own(value)]
        # Debezium's operations: snapshot read, create and delete.
        rows = max(0, ops.count("r") + ops.count("c") - ops.count("d"))
        work = len(ops) + OTHER_COST * (len(values) - len(ops))
        wasted = (work - rows) / max(1, len(values)) * len(offsets)
        return wasted > HISTORY_MIN / 2 and work - rows > HISTORY_SHARE * work

    def _is_own(self, value: Any) -> bool:
        source = value.get("source") if type(value) is dict else None
        if type(source) is not dict:
            return False
        name = ".".join(str(source[part]) for part in ("schema", "table") if source.get(part))
        return is_among(name, self._names)

    # ---- the connector

    async def _notes(self) -> dict[str, SnapshotNote]:
        """Return the note of each table that has one; none if the control topic is hidden."""
        engine = self._engine
        feed = self._source.topic
        topic = await control_topic.topic_of(engine, feed)
        if self._control is None or self._control.topic != topic:
            self._control = control_topic.ControlTopic(topic)
        if topic in engine.cluster.metadata.topics:
            with suppress(Forbidden, TopicNotFound):
                await self._control.catch_up(engine.cluster, engine.deadline(None))
        info = await engine.cluster.topic(feed, engine.deadline(None))
        notes = notes_in(control_topic.newest_in([self._control], NOTES), info)
        found = {
            table: [note for name, note in notes.items() if _is_of(name, table, full_name())]
            for table, full_name in self._tables.items()
        }
        # A table that has moved to another schema has left a note under its old name.
        return {
            table: max(notes, key=lambda note: note.begin)
            for table, notes in found.items()
            if notes
        }

    async def _has_connector(self) -> bool:
        assert self._control is not None
        message = self._control.messages.get((control_topic.STATUS, self._source.topic))
        status = {} if message is None else commands.status_in(message)
        is_heard = status.get("role") == "running" and status["silent_s"] < commands.SILENT_S
        return is_heard or running_connector(self._engine, self._source.topic) is not None

    @property
    def _reason(self) -> str:
        why = "no longer has all rows" if self._fallback is None else "is mostly history"
        return f"feed {self._source.topic} {why}"

    async def _ask(self, tables: list[str], offset: int, notes: dict[str, SnapshotNote]) -> None:
        """Ask for snapshots from an offset on. Raises `SourceError` if they were refused."""
        failed = [note for note in notes.values() if note.error]
        self._errors = {note.id for note in failed} if self._errors is None else self._errors
        for note in (note for note in failed if note.id not in self._errors):
            raise SourceError(
                f"{self._app} needs a snapshot of {note.table}, since {self._reason}. {note.error}"
            )
        if self._now() >= self._ask_at:
            wishes = [RowsRequest(table, self._source.partition, offset) for table in tables]
            if await request_rows(self._engine, self._source.topic, wishes):
                self._ask_at = self._now() + ASK_AGAIN_S
        if self._now() >= self._warn_at and self._fallback is None:
            self._warn_at = self._now() + WARN_EVERY_S
            LOG.warning(
                "%s waits for a snapshot of %s in %s, and its sinks keep their results. If that"
                " lasts, check with `aegis cdc status` that the feed's connector runs.",
                *(self._app, ", ".join(tables), self._source),
            )


def _is_of(noted: str, table: str, full_name: str) -> bool:
    """Whether a note is about a table. That of one which did not exist has the name as given."""
    if full_name:
        return noted in (table, full_name)
    # SQLite has no schemas, and ignores the case of names.
    return table in (noted, noted.partition(".")[2]) or noted.lower() == table.lower()
