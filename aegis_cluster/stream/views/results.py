"""Stores the rows of a view, passes their changes on, and publishes them in the view's topic."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from hashlib import blake2b
from itertools import chain
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.stream.stores.changelog import record_key
from aegis_cluster.stream.stores.sqlite_store import SqliteStore
from aegis_cluster.stream.stores.state import key_bytes, split_key
from aegis_cluster.stream.tables.base import QueriedStep, entries
from aegis_cluster.stream.tables.ordering import canonical
from aegis_cluster.stream.views.database import ViewError
from aegis_cluster.wire.values import pack_record
from aegis_cluster.wire.view_topics import HEADER

if TYPE_CHECKING:
    from aegis_cluster.stream.operators.context import Context
    from aegis_cluster.stream.topology import Node
    from aegis_cluster.stream.views.database import Page, Result, ViewDatabase

_PUBLISHED_HEADER: Final = b"p"


class ResultStep(QueriedStep):
    """Stores rows by their key. Without one, a row's key is its digest and its number among its
    duplicates. Its methods raise `ViewError`."""

    def __init__(self, node: Node, context: Context) -> None:
        super().__init__(node, context)
        self._key: tuple[str, ...] = node.spec.key
        self._records: list[tuple[bytes, bytes | None]] = []
        """Those for the view's topic."""

    def _shown(self, stored: Any) -> Any:
        return stored

    async def _replace_rows(self, pages: Iterator[Page], database: ViewDatabase) -> None:
        """Send how these rows differ from the stored ones."""
        header = database.header
        is_new = self._state.replace(self._prefix(_PUBLISHED_HEADER), header) != header
        if is_new:
            self._records.append((HEADER, header))
        with closing(SqliteStore(database.folder / "seen.sqlite", "")) as seen:
            seen.clear(0)
            for result in chain.from_iterable(pages):
                key = self._key_of(result) if self._key else _numbered(result, seen)
                if seen.get(name := key_bytes(key)) is not None:
                    raise self._twice(key)
                seen.put(name, b"")
                await self._put(key, result, is_unpublished=is_new)
            for name, _ in entries(self._state, self._rows):
                if seen.get(name) is None:
                    await self._put(split_key(name)[0], None)

    async def _change_rows(self, pages: Iterator[Page]) -> None:
        """Follow a delta. That of a view with a key is sorted by it, with removed rows first."""
        results = chain.from_iterable(pages)
        if self._key:
            await self._change_by_key(results)
            return
        for result in results:
            digest = _digest(result)
            is_added = result.weight > 0
            key = f"{digest}-{self._copies(digest) + is_added}"
            await self._put(key, result if is_added else None)

    async def _change_by_key(self, results: Iterator[Result]) -> None:
        removed: dict[bytes, Any] = {}  # the last key, in case that it gets another row
        for result in results:
            key = self._key_of(result)
            name = key_bytes(key)
            is_update = name in removed
            if not is_update:
                for other in removed.values():
                    await self._put(other, None)
            removed = {}
            if result.weight < 0:
                removed = {name: key}
            elif is_update or not self._has(key):
                await self._put(key, result)
            else:
                raise self._twice(key)
        for key in removed.values():
            await self._put(key, None)

    async def _put(self, key: Any, result: Result | None, *, is_unpublished: bool = False) -> None:
        name = key_bytes(key)
        data = None if result is None else pack_record(result.row)
        is_changed = self._state.replace(self._rows + name, data) != data
        if is_changed:
            self._add(key, None if result is None else result.row)
        if is_changed or is_unpublished:
            self._records.append((record_key(name), None if result is None else result.texts))
        await self._page()

    async def _send(self) -> None:
        records = self._records
        self._records = []
        if records and not self.context.rebuild.is_suspended:  # a fill runs a copy of it
            self.context.publish(self.node, records)
        await super()._send()

    def _has(self, key: Any) -> bool:
        return self._state.get(self._rows + key_bytes(key)) is not None

    def _key_of(self, result: Result) -> Any:
        values = [result.row[name] for name in self._key]
        try:
            return canonical(values[0] if len(values) == 1 else values)
        except TypeError:
            raise ViewError(
                f"Its key ({', '.join(self._key)}) has a JSON object, a struct or a map, which"
                " cannot be a key. Select a value out of it, or cast it with ::text"
            ) from None

    def _twice(self, key: Any) -> ViewError:
        return ViewError(
            f"Two rows have ({', '.join(self._key)}) = {key!r:.80}; give the view another key=, or"
            " key=() to allow duplicates"
        )

    def _copies(self, digest: str) -> int:
        """Return how many rows have this digest. They are numbered from 1, without gaps."""
        present = 0
        absent = 1
        while self._has(f"{digest}-{absent}"):
            present = absent
            absent *= 2
        while absent - present > 1:
            middle = (present + absent) // 2
            if self._has(f"{digest}-{middle}"):
                present = middle
            else:
                absent = middle
        return present


def _digest(result: Result) -> str:
    return blake2b(pack_record(result.row), digest_size=16).hexdigest()


def _numbered(result: Result, seen: SqliteStore) -> str:
    """Return the key of a row without one.

    seen: counts its duplicates so far.
    """
    digest = _digest(result)
    number = int(seen.get(digest.encode()) or 0) + 1
    seen.put(digest.encode(), str(number).encode())
    return f"{digest}-{number}"
