"""Runs a view as a step of live tables, and keeps its result in the task's state."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from functools import partial
from hashlib import blake2b
from typing import TYPE_CHECKING, Any

from aegis_cluster.errors import ProcessingFailed, UnsupportedPayload
from aegis_cluster.limits import STREAM_PAGE_ROWS
from aegis_cluster.stream.stores.state import NEVER, key_bytes, split_key
from aegis_cluster.stream.tables.base import QueriedStep, entries
from aegis_cluster.stream.tables.ordering import canonical
from aegis_cluster.stream.views.database import ViewDatabase, ViewError, columns_of, needed
from aegis_cluster.wire.values import pack_record

if TYPE_CHECKING:
    from aegis_cluster.schemas.catalog import Catalog
    from aegis_cluster.stream.operators.context import Context
    from aegis_cluster.stream.operators.steps import Step
    from aegis_cluster.stream.runtime.columns import Columns as Batch
    from aegis_cluster.stream.topology import Node
    from aegis_cluster.stream.views.database import Columns, Page


class ViewStep(QueriedStep):
    """Stores the rows of a view by their key. Without one, a row's key is its digest and its number
    among its duplicates.

    captured: the steps of its inputs, from which it fills its database at a consistent point.
    """

    def __init__(self, node: Node, context: Context, captured: Sequence[Step]) -> None:
        super().__init__(node, context)
        self._captured = captured
        self._key: tuple[str, ...] = node.spec.key
        self._database: ViewDatabase | None = None
        self._catalog: Catalog | None = None
        self._columns: Columns = ()
        self._changes: defaultdict[int, dict[bytes, Any]] = defaultdict(dict)
        """For each input, the changes that its database has yet to get."""
        self._is_outdated = False
        self._refresh_at_ms = 0
        if context.catalog is None:
            context.consistency.awaited = NEVER  # until the task knows its catalog

    def _shown(self, stored: Any) -> Any:
        return stored

    async def process(self, batch: Batch, index: int) -> None:
        self._time = batch.times[-1]
        if self._database is None:
            return
        self._is_outdated = True
        self._changes[index].update(zip(map(key_bytes, batch.keys), batch.values, strict=True))
        if len(self._changes[index]) >= STREAM_PAGE_ROWS:
            try:
                await self._hand_over()
            except ViewError:  # the row may be gone by the next consistent point
                self._close()

    async def _hand_over(self) -> None:
        assert self._database is not None
        changes, self._changes = self._changes, defaultdict(dict)
        for side, rows in changes.items():
            await self.context.in_thread(
                partial(self._database.add, side, [*rows], [*rows.values()])
            )

    @property
    def is_due(self) -> bool:
        """Whether it has to read the clock again."""
        return bool(self.node.spec.refresh_ms) and self.context.now_ms() >= self._refresh_at_ms

    async def _settle(self) -> None:
        if self._catalog is None or self._catalog is not self.context.catalog:
            self._follow_catalog()
        try:
            if self._database is None:
                await self._load_tables()
            if self._is_outdated or self.is_due:
                await self._refresh()
        except (ViewError, UnsupportedPayload) as error:
            self._close()
            if not self._postpone():
                text = f"View {self.node.name} has failed. {error}. Correct the row or the query."
                raise ProcessingFailed(text, step=self.node.name) from error

    def _close(self) -> None:
        self._changes.clear()
        if self._database is not None:
            self._database.close()
            self._database = None

    # ---- its tables

    def _follow_catalog(self) -> None:
        view, catalog = self.node.spec, self.context.catalog
        columns = None if catalog is None else columns_of(view, catalog)
        if columns is None:
            raise ProcessingFailed(
                f"View {self.node.name} needs the catalog of feed {self.context.source.topic}."
                " Start its connector with this release on a finalized cluster, and allow this user"
                " to read the catalog.",
                step=self.node.name,
            )
        self._catalog = catalog
        if (columns := needed(view, columns)) != self._columns:
            self._columns = columns
            self._close()

    async def _load_tables(self) -> None:
        create = partial(ViewDatabase, self.node.spec, self._columns)
        self._database = database = await self.context.in_thread(create)
        self._is_outdated, self._refresh_at_ms = True, 0
        for side, table in enumerate(self._captured):
            low = b""
            while page := await table.rows_from(low, STREAM_PAGE_ROWS):
                names, rows = zip(*page, strict=True)
                await self.context.in_thread(partial(database.add, side, names, rows))
                low = names[-1] + b"\0"

    # ---- its result

    async def _refresh(self) -> None:
        assert self._database is not None
        await self._hand_over()
        if self.is_due:
            now_ms, interval_ms = self.context.now_ms(), self.node.spec.refresh_ms
            self._refresh_at_ms = (now_ms // interval_ms + 1) * interval_ms
            await self.context.in_thread(partial(self._database.set_time, now_ms))
        self._is_outdated = False
        is_whole, pages = await self.context.in_thread(self._database.refresh)
        await (self._replace_rows(pages) if is_whole else self._change_rows(pages))

    async def _replace_rows(self, pages: Iterator[Page]) -> None:
        """Send how these rows differ from the stored ones."""
        names: set[bytes] = set()
        copies: Counter[str] = Counter()
        for page in pages:
            for _, row in page:
                if self._key:
                    key = self._key_of(row)
                else:
                    copies[digest := _digest(row)] += 1
                    key = f"{digest}-{copies[digest]}"
                if (name := key_bytes(key)) in names:
                    raise self._twice(key)
                names.add(name)
                await self._put(key, row)
        for name, _ in entries(self._state, self._rows):
            if name not in names:
                await self._put(split_key(name)[0], None)

    async def _change_rows(self, pages: Iterator[Page]) -> None:
        for page in pages:
            for weight, row in page:
                if self._key:
                    key = self._key_of(row)
                    if weight > 0 and self._has(key):
                        raise self._twice(key)
                else:
                    digest = _digest(row)
                    key = f"{digest}-{self._copies(digest) + (weight > 0)}"
                await self._put(key, row if weight > 0 else None)

    async def _put(self, key: Any, row: dict[str, Any] | None) -> None:
        data = None if row is None else pack_record(row)
        if self._state.replace(self._rows + key_bytes(key), data) != data:
            self._add(key, row)
        await self._page()

    def _has(self, key: Any) -> bool:
        return self._state.get(self._rows + key_bytes(key)) is not None

    def _key_of(self, row: dict[str, Any]) -> Any:
        values = [row[name] for name in self._key]
        try:
            return canonical(values[0] if len(values) == 1 else values)
        except TypeError as error:
            raise ViewError(f"{error}, or give the view key=()") from None

    def _twice(self, key: Any) -> ViewError:
        return ViewError(
            f"Two rows have ({', '.join(self._key)}) = {key!r:.80}; give the view another key=, or"
            " key=() to allow duplicates"
        )

    def _copies(self, digest: str) -> int:
        """Return how many rows have this digest. They are numbered from 1, without gaps."""
        present, absent = 0, 1
        while self._has(f"{digest}-{absent}"):
            present, absent = absent, 2 * absent
        while absent - present > 1:
            middle = (present + absent) // 2
            if self._has(f"{digest}-{middle}"):
                present = middle
            else:
                absent = middle
        return present


def _digest(row: dict[str, Any]) -> str:
    return blake2b(pack_record(row), digest_size=16).hexdigest()
