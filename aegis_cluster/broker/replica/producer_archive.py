"""The idle producers of one partition, packed into pages of the shard's scratch file.

The idea: a page never changes. A bit mask in memory says which of its rows still count, so removing
a producer writes nothing, and a snapshot only has to copy the list of pages.

The rule it protects: rows keep the order in which they were added.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator
from typing import TYPE_CHECKING, NamedTuple

import msgpack

if TYPE_CHECKING:
    from aegis_cluster.storage.files.scratch import Blob, ScratchFile

PAGE_PRODUCERS = 200

Row = tuple[int, bytes]
"""A producer id and its encoded state."""


class ArchivePage(NamedTuple):
    """The rows of some producers.

    lowest, highest: the range of their ids, which spares most searches a read.
    valid: has a bit for each row that counts, the lowest for the first.
    """

    ids: Blob
    states: Blob
    lowest: int
    highest: int
    valid: int


class ProducerArchive:
    """Rows by producer id, the oldest first. Reads raise `ScratchDamaged`."""

    def __init__(self, scratch: ScratchFile) -> None:
        self._scratch = scratch
        self._pages: list[ArchivePage] = []
        self.size = 0
        """The number of producers."""

    def add(self, rows: list[Row]) -> None:
        """Append producers that are not here yet."""
        self.size += len(rows)
        for start in range(0, len(rows), PAGE_PRODUCERS):
            added = rows[start : start + PAGE_PRODUCERS]
            if self._pages and self._pages[-1].valid.bit_count() + len(added) <= PAGE_PRODUCERS:
                added = _rows_of(self._pages.pop()) + added
            self._pages.append(self._write(added))
        self._merge()

    def get(self, producer: int) -> bytes | None:
        number, place = self._find(producer)
        return None if number < 0 else _states_of(self._pages[number])[place]

    def pop(self, producer: int) -> bytes | None:
        number, place = self._find(producer)
        if number < 0:
            return None
        state = _states_of(self._pages[number])[place]
        self._remove(number, 1 << place)
        return state

    def drop_oldest(self) -> None:
        valid = self._pages[0].valid
        self._remove(0, valid & -valid)

    def rows(self) -> Iterator[Row]:
        """Yield the rows as they are at the time of the call."""
        return _all_rows(list(self._pages))

    def _find(self, producer: int) -> tuple[int, int]:
        """Return the number of a producer's page and its place there, or (-1, -1)."""
        for number, page in enumerate(self._pages):
            if page.lowest <= producer <= page.highest:
                ids = array("q", page.ids.read())
                if producer in ids and page.valid >> ids.index(producer) & 1:
                    return number, ids.index(producer)
        return -1, -1

    def _remove(self, number: int, bit: int) -> None:
        page = self._pages[number]
        self.size -= 1
        if page.valid == bit:
            del self._pages[number]
        else:
            self._pages[number] = page._replace(valid=page.valid ^ bit)

    def _merge(self) -> None:
        """Join neighbours that fit one page, so that pages are half full on average."""
        pages: list[ArchivePage] = []
        for page in self._pages:
            if pages and pages[-1].valid.bit_count() + page.valid.bit_count() <= PAGE_PRODUCERS:
                pages[-1] = self._write(_rows_of(pages[-1]) + _rows_of(page))
            else:
                pages.append(page)
        self._pages = pages

    def _write(self, rows: list[Row]) -> ArchivePage:
        ids = [producer for producer, _ in rows]
        return ArchivePage(
            self._scratch.store(array("q", ids).tobytes()),
            self._scratch.store(msgpack.packb([state for _, state in rows])),
            min(ids),
            max(ids),
            (1 << len(rows)) - 1,
        )


def _states_of(page: ArchivePage) -> list[bytes]:
    states: list[bytes] = msgpack.unpackb(page.states.read())
    return states


def _rows_of(page: ArchivePage) -> list[Row]:
    ids = array("q", page.ids.read())
    states = _states_of(page)
    return [(ids[place], states[place]) for place in range(len(ids)) if page.valid >> place & 1]


def _all_rows(pages: list[ArchivePage]) -> Iterator[Row]:
    for page in pages:
        yield from _rows_of(page)
