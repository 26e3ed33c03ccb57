"""Runs a view as a step of live tables: gives the changes of its inputs to its database."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.errors import ProcessingFailed, UnsupportedPayload
from aegis_cluster.limits import STREAM_VIEW_PAGE_ROWS
from aegis_cluster.query.shapes import Mismatch
from aegis_cluster.stream.views.checks import ADVICE
from aegis_cluster.stream.views.database import ViewDatabase, ViewError
from aegis_cluster.stream.views.inputs import TableInput
from aegis_cluster.stream.views.messages import TopicInput
from aegis_cluster.stream.views.results import ResultStep
from aegis_cluster.wire.values import unpack

if TYPE_CHECKING:
    from aegis_cluster.schemas.catalog import Catalog
    from aegis_cluster.stream.operators.context import Context
    from aegis_cluster.stream.tables.base import Replaced, WatchedStep
    from aegis_cluster.stream.tables.specs import View
    from aegis_cluster.stream.topology import Node
    from aegis_cluster.stream.views.inputs import Input

LOG = logging.getLogger(__name__)
TOLD_PAGES: Final = 100
"""A long load says how far it is after so many pages."""


class ViewStep(ResultStep):
    """Keeps the result of a query.

    tables: the steps that store its inputs. It loads its database from them at a consistent point.
    """

    def __init__(self, node: Node, context: Context, tables: Sequence[WatchedStep]) -> None:
        super().__init__(node, context)
        self._view: View = node.spec
        self._tables = tables
        for side, table in enumerate(tables):
            table.watchers.append(partial(self._take_changes, side))
        self._inputs_now: dict[int, Input] = {}
        self._catalogs: Mapping[str, Catalog] | None = None
        self._database: ViewDatabase | None = None
        self._changes: defaultdict[int, list[Replaced]] = defaultdict(list)
        """For each input, the changes that its database has yet to get."""
        self._is_outdated = True
        self._refresh_at_ms = 0
        if self._view.feeds and context.catalogs is None:
            context.consistency.is_refused = True  # until the task knows its catalogs

    @property
    def is_due(self) -> bool:
        """Whether it has to read the clock again."""
        return bool(self._view.refresh_ms) and self.context.now_ms() >= self._refresh_at_ms

    def drop_database(self) -> None:
        """Free its memory and its files. The next consistent point loads it again."""
        self._changes.clear()
        self._is_outdated = True
        if self._database is not None:
            self._database.close()
            self._database = None

    async def _settle(self) -> None:
        if self._view.feeds and (not self._catalogs or self._catalogs is not self.context.catalogs):
            self._follow_catalogs()
        try:
            while self._is_outdated or self.is_due:
                await self._refresh()
        except (ViewError, UnsupportedPayload) as error:
            self.drop_database()
            if not self._postpone():
                advice = ADVICE if self._view.topics else "Correct the row or the query"
                text = f"View {self.node.name} has failed. {error}. {advice}."
                raise ProcessingFailed(text, step=self.node.name) from error

    async def _refresh(self) -> None:
        self._is_outdated = False
        try:
            await self._hand_over()
            if (database := self._database or await self._load_database()) is None:
                return
        except Mismatch:
            self.drop_database()
            return
        if self.is_due:
            await self.context.in_thread(partial(database.set_time, self._read_clock()))
        is_whole, pages = await self.context.in_thread(database.refresh)
        await (self._replace_rows(pages, database) if is_whole else self._change_rows(pages))

    def _read_clock(self) -> int:
        now_ms = self.context.now_ms()
        if interval_ms := self._view.refresh_ms:
            self._refresh_at_ms = (now_ms // interval_ms + 1) * interval_ms
        return now_ms

    # ---- changes

    async def _take_changes(self, side: int, changes: list[Replaced]) -> None:
        self._is_outdated = True
        if self._database is None:
            return
        self._changes[side] += changes
        if len(self._changes[side]) >= STREAM_VIEW_PAGE_ROWS:
            try:
                await self._hand_over()
            except (ViewError, Mismatch):  # the row may be gone by the next consistent point
                self.drop_database()

    async def _hand_over(self) -> None:
        waiting = self._changes
        self._changes = defaultdict(list)
        for side, changes in waiting.items():
            assert self._database is not None
            source = self._inputs_now[side]
            if isinstance(source, TopicInput):
                changes[:] = [it for it in changes if it[2] is None or source.is_row(it[2])]
                await source.prepare([row for _, _, row in changes if row is not None])
            await self.context.in_thread(partial(self._database.add, side, changes))

    # ---- loading

    def _follow_catalogs(self) -> None:
        self._catalogs = self.context.catalogs
        for side, source in enumerate(self._view.sources):
            if not source.table:
                continue
            if (table := TableInput.of(source, self._catalogs or {})) is None:
                raise ProcessingFailed(
                    f"View {self.node.name} needs the catalog of feed {source.topic}. Start its"
                    " connector with this release on a finalized cluster.",
                    step=self.node.name,
                )
            if (table := table.needed_by(self._view)) != self._inputs_now.get(side):
                self._inputs_now[side] = table
                self.drop_database()

    async def _load_database(self) -> ViewDatabase | None:
        """Returns None while a topic without messages leaves its columns unknown."""
        workspace = self.context.workspace
        assert workspace is not None
        topics = [
            await self._learn(side, source.topic)
            for side, source in enumerate(self._view.sources)
            if not source.table
        ]
        inputs = [self._inputs_now[side] for side in range(len(self._tables))]
        create = partial(ViewDatabase, self._view, inputs, workspace.folder, workspace.memory_bytes)
        try:
            database: ViewDatabase = await self.context.in_thread(create)
        except ViewError:
            if not any(topic.is_empty for topic in topics):
                raise
            self._read_clock()
            return None
        self._database = database
        self._refresh_at_ms = 0
        pages = count(1)
        for side in range(len(inputs)):
            low = b""
            while (page := await self._page_from(side, low)) is not None:
                low, rows = page
                await self.context.in_thread(partial(database.load, side, rows))
                if (number := next(pages)) % TOLD_PAGES == 0:
                    loaded = f"{number * STREAM_VIEW_PAGE_ROWS:,}"
                    LOG.info("View %s has loaded about %s rows.", self.node.name, loaded)
        return database

    async def _learn(self, side: int, topic: str) -> TopicInput:
        """Find the columns of a topic's messages."""
        assert self.context.workspace is not None
        source = self._inputs_now.get(side)
        if not isinstance(source, TopicInput):
            source = await TopicInput.of(self.context.workspace.session, self._view, topic)
            self._inputs_now[side] = source
        low = b""
        while (page := await self._page_from(side, low)) is not None:
            low, rows = page
            if rows:
                await self.context.in_thread(partial(source.learn, [*rows.values()]))
        source.settle()
        return source

    async def _page_from(self, side: int, low: bytes) -> tuple[bytes, dict[bytes, Any]] | None:
        """Return where the page after the next begins, and the rows of the next by their names."""
        if not (page := self._tables[side].stored_from(low, STREAM_VIEW_PAGE_ROWS)):
            return None
        rows = {name: unpack(data) for name, data in page}
        if isinstance(source := self._inputs_now[side], TopicInput):
            rows = {name: row for name, row in rows.items() if source.is_row(row)}
            await source.prepare([*rows.values()])
        return page[-1][0] + b"\0", rows
