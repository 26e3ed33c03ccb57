"""Stores the rows of a view, passes their changes on, and publishes them in the view's topic."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import closing
from hashlib import blake2b
from itertools import chain, groupby, islice
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.stream.common.ordering import canonical_key
from aegis_cluster.stream.stores.changelog import record_key
from aegis_cluster.stream.stores.state import entries, key_bytes, split_key
from aegis_cluster.stream.tables.base import QueriedStep
from aegis_cluster.stream.views.failures import ViewError
from aegis_cluster.wire.values import pack, pack_record, unpack
from aegis_cluster.wire.view_topics import HEADER

if TYPE_CHECKING:
    from aegis_cluster.stream.operators.context import Context
    from aegis_cluster.stream.topology import Node
    from aegis_cluster.stream.views.query_plan import Page, ResultRow
    from aegis_cluster.stream.views.workspace import ScratchStore

    Pages = Callable[[], Iterator[Page]]

_PUBLISHED_HEADER: Final = b"p"
_SUMMARY: Final = b"c"


class ResultStep(QueriedStep):
    """Stores rows by their key. Without one, a row's key is its digest and its number among its
    duplicates. Its methods raise `ViewError` before they store anything.

    rejections: the errors of the sinks that have rejected a row.
    sinks_to_retry: those of these sinks that have got changes since.
    checksum: that of the `QueryPlan` whose result it has stored; None: unknown.
    """

    def __init__(self, node: Node, context: Context) -> None:
        super().__init__(node, context)
        self._key: tuple[str, ...] = node.spec.key
        self._records: list[tuple[bytes, bytes | None]] = []
        """The records for the view's topic."""
        self.rejections: dict[str, str] = {}
        self.sinks_to_retry: set[str] = set()
        self.has_result = self._state.get(self._prefix(_PUBLISHED_HEADER)) is not None
        checksum, count = self._load(self._prefix(_SUMMARY)) or (None, None)
        self._count: int | None = count
        self.checksum: int | None = checksum and int.from_bytes(checksum)

    def flush(self) -> None:
        if self.has_result:
            checksum = None if self.checksum is None else self.checksum.to_bytes(8)
            self._state.replace(self._prefix(_SUMMARY), pack([checksum, self._count]))

    def _shown(self, stored: Any) -> Any:
        return stored

    def _scratch(self) -> ScratchStore:
        raise NotImplementedError

    def row_count(self) -> int:
        if self._count is None:
            self._count = sum(1 for _ in entries(self._state, self._rows))
        return self._count

    def stored_rows(self) -> Iterator[tuple[Any, Any]]:
        """Yield the key and the row of each result."""
        for name, data in entries(self._state, self._rows):
            yield split_key(name)[0], unpack(data)

    async def _replace_rows(self, pages: Pages, header: bytes) -> None:
        """Send how these rows differ from the stored ones.

        pages: returns all rows, each time that it is called.
        """
        with closing(self._scratch()) as seen:
            count = 0
            for result in chain.from_iterable(pages()):
                count += 1
                if self._key:
                    key = self._key_of(result)
                    if seen.get(name := key_bytes(key)) is not None:
                        raise self._twice(key)
                    seen.put(name, b"")
                await self._spill_if_due()
            self.checksum = None
            self.has_result = True
            is_new = self._state.replace(self._prefix(_PUBLISHED_HEADER), header) != header
            if is_new:
                self._records.append((HEADER, header))
            for result in chain.from_iterable(pages()):
                key = self._key_of(result) if self._key else _numbered(result, seen)
                await self._put(key, result, is_unpublished=is_new)
            for name, _ in entries(self._state, self._rows):
                if seen.get(name) is None:
                    await self._put(split_key(name)[0], None)
            self._count = count

    async def _change_rows(self, pages: Pages) -> None:
        """Follow a delta. That of a view with a key is sorted by it, with removed rows first."""
        reading = pages()
        first = [*islice(reading, 2)]
        self._check_changes(chain.from_iterable(chain(first, reading)))
        results = chain.from_iterable(first if len(first) < 2 else pages())
        self.checksum = None
        if self._key:
            await self._change_by_key(results)
            return
        for result in results:
            digest = _digest(result)
            is_added = result.weight > 0
            key = f"{digest}-{self._copies(digest) + is_added}"
            await self._put(key, result if is_added else None)

    def _check_changes(self, results: Iterator[ResultRow]) -> None:
        """Read a delta to its end, and raise `ViewError` if it would leave a key with two rows."""
        if not self._key:
            deque(results, maxlen=0)
        for key, same in self._by_key(results):
            added = sum(result.weight for result in same)
            if added > 0 and added + self._has(key) > 1:
                raise self._twice(key)

    async def _change_by_key(self, results: Iterator[ResultRow]) -> None:
        for key, same in self._by_key(results):
            is_gone = sum(result.weight for result in same) + self._has(key) <= 0
            await self._put(key, None if is_gone else max(same, key=lambda result: result.weight))

    def _by_key(self, results: Iterator[ResultRow]) -> Iterator[tuple[Any, list[ResultRow]]]:
        keyed = ((self._key_of(result), result) for result in results)
        for _, run in groupby(keyed, lambda pair: key_bytes(pair[0])):
            keys, same = zip(*run, strict=True)
            yield keys[0], [*same]

    async def _put(
        self, key: Any, result: ResultRow | None, *, is_unpublished: bool = False
    ) -> None:
        name = key_bytes(key)
        data = None if result is None else pack_record(result.row)
        old = self._state.replace(self._rows + name, data)
        is_changed = old != data
        if self._count is not None:
            self._count += (data is not None) - (old is not None)
        if is_changed:
            self._add(key, None if result is None else result.row)
        if is_changed or is_unpublished:
            self._records.append((record_key(name), None if result is None else result.texts))
        await self._spill_if_due()

    async def _send(self) -> None:
        records = self._records
        self._records = []
        if records and not self.context.rebuild.is_suspended:  # a backfill runs a copy of it
            self.context.publish(self.node, records)
        await super()._send()

    def _has(self, key: Any) -> bool:
        return self._state.get(self._rows + key_bytes(key)) is not None

    def _key_of(self, result: ResultRow) -> Any:
        values = [result.row[name] for name in self._key]
        try:
            return canonical_key(values[0] if len(values) == 1 else values)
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


def _digest(result: ResultRow) -> str:
    return blake2b(pack_record(result.row), digest_size=16).hexdigest()


def _numbered(result: ResultRow, seen: ScratchStore) -> str:
    """Return the key of a row without one.

    seen: counts its duplicates so far.
    """
    digest = _digest(result)
    number = int(seen.get(digest.encode()) or 0) + 1
    seen.put(digest.encode(), str(number).encode())
    seen.put(key_bytes(key := f"{digest}-{number}"), b"")
    return key
