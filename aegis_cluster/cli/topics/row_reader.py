"""Reads rows in a thread, and hands them to an event loop in chunks.

Reading a pipe blocks, and decompressing and parsing take time, so the loop that publishes must not
do it. A chunk has all rows read so far, at least one, so rows of a slow pipe are published at once.
The number and size of rows read ahead are limited. An error of the input is raised after all rows
before it.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections import deque
from collections.abc import AsyncIterator, Iterator
from typing import TYPE_CHECKING, Final

from aegis_cluster import limits

if TYPE_CHECKING:
    from aegis_cluster.cli.records import Row


BYTES_PER_SLOT: Final = limits.PUBLISH_BYTES_MAX // limits.PUBLISH_ROWS_MAX


def _slots(row: Row) -> int:
    """A large row counts as several; the largest uses the whole limit."""
    return min(1 + row.size // BYTES_PER_SLOT, limits.PUBLISH_ROWS_MAX)


class RowFeed:
    """Must be used in the event loop in which it was created."""

    def __init__(self, rows: Iterator[Row]) -> None:
        self._source = rows
        self._rows: deque[Row] = deque()
        self._capacity = threading.Semaphore(limits.PUBLISH_ROWS_MAX)
        self._loop = asyncio.get_running_loop()
        self._changed = asyncio.Event()
        self._ended = False
        self._error: BaseException | None = None
        # A daemon, so that the program can end while this waits for a pipe.
        threading.Thread(target=self._read, daemon=True, name="row-feed").start()

    async def chunks(self, rows_max: int = limits.PUBLISH_CHUNK_ROWS) -> AsyncIterator[list[Row]]:
        """All rows in order. Raises the input's error at the end, if there was one."""
        while True:
            # Read before the rows are taken: what arrives later sets the event again.
            ended = self._ended
            chunk = [self._rows.popleft() for _ in range(min(rows_max, len(self._rows)))]
            if chunk:
                self._capacity.release(sum(map(_slots, chunk)))
                yield chunk
            elif ended:
                break
            else:
                await self._changed.wait()
                self._changed.clear()
        if self._error is not None:
            raise self._error

    def _read(self) -> None:
        try:
            for row in self._source:
                for _ in range(_slots(row)):
                    self._capacity.acquire()
                self._rows.append(row)
                if not self._changed.is_set():
                    self._wake()
        except BaseException as error:  # noqa: BLE001 - it is raised again where rows are taken
            self._error = error
        self._ended = True
        self._wake()

    def _wake(self) -> None:
        # The loop is closed if the command has failed meanwhile.
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._changed.set)
