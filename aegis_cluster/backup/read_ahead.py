"""Parallel reads of files whose order is known, for a caller that takes them one by one."""

from __future__ import annotations

from collections.abc import Iterable
from concurrent.futures import Future
from threading import Thread
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from aegis_cluster.archives.archive import ArchiveSource


class ReadAhead:
    """An `ArchiveSource` that keeps up to `width` of the next files in flight or in memory.

    The caller may skip files. One that it asks for out of order, or again, is read directly.
    """

    def __init__(self, source: ArchiveSource, names: Iterable[str], width: int) -> None:
        self._source = source
        self._width = width
        self._names = list(dict.fromkeys(names)) if width > 1 else []
        self._numbers = {name: number for number, name in enumerate(self._names)}
        self._next = 0
        self._started: dict[str, Future[bytes | None]] = {}

    def read(self, name: str) -> bytes | None:
        number = self._numbers.get(name, -1)
        if number < self._next:
            return self._source.read(name)
        self._next = number + 1
        window = self._names[number : number + self._width]
        self._started = {each: self._started.get(each) or self._start(each) for each in window}
        return self._started.pop(name).result()

    def _start(self, name: str) -> Future[bytes | None]:
        future: Future[bytes | None] = Future()

        def run() -> None:
            try:
                future.set_result(self._source.read(name))
            except BaseException as error:  # noqa: BLE001 - `read` raises it
                future.set_exception(error)

        # A pool would keep Ctrl-C waiting for a store that does not answer.
        Thread(target=run, name="aegis-backup-read", daemon=True).start()
        return future
