"""Tells a cluster's remote storage from an empty mount point, a proxy's page or another bucket.

The store has a file as its *mark*, and each node notes that it has seen this. Without the mark,
nothing counts as missing, written or deleted: the store has an outage.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

from aegis_cluster.archives.archive import Archive, ArchiveEntry, no_check
from aegis_cluster.archives.location import open_archive
from aegis_cluster.errors import ConfigError, StorageFailed

if TYPE_CHECKING:
    from pathlib import Path

T = TypeVar("T")

MARK: Final = "aegis-remote-storage"
NOTE: Final = "remote-storage.seen"
"""The file in a node's directory that has the location at which it has seen the mark."""
_CONTENT: Final = b"Aegis Cluster keeps records here. Do not delete this file.\n"


class MarkedStore:
    """An `Archive` for the objects of tiered topics, which makes no retries. Raises `ConfigError`.

    directory: that of the node.
    """

    def __init__(self, location: str, directory: Path) -> None:
        self._location = location
        self._note = directory / NOTE
        self._opened: Archive | None = None
        self._lock = threading.Lock()
        self._has_seen = self._note.exists() and self._note.read_text("utf-8") == location
        self.parallel_reads = 4
        self.has_cold_storage = False
        try:
            self._open()
        except ConfigError as error:
            if error.details.get("key") != "AWS_PROFILE":  # whose login may only be away
                raise

    def __str__(self) -> str:
        return self._location

    def _open(self) -> Archive:
        with self._lock:
            if self._opened is None:
                self._opened = open_archive(self._location, must_exist=True)
                self._opened.stop_retries()  # the shard has its own, and reports each failure
            return self._opened

    @property
    def _archive(self) -> Archive:
        try:
            return self._open()
        except ConfigError as error:
            raise StorageFailed(error.message) from error

    def entries(self, folder: str) -> Iterator[ArchiveEntry]:
        return iter(self._listed(lambda: list(self._archive.entries(folder))))

    def folders(self, folder: str) -> list[str]:
        return self._listed(partial(self._archive.folders, folder))

    def read(self, name: str) -> bytes | None:
        return self._found(partial(self._archive.read, name))

    def read_range(self, name: str, start: int, size: int) -> bytes | None:
        return self._found(partial(self._archive.read_range, name, start, size))

    def write(
        self, name: str, data: bytes | bytearray, check: Callable[[], None] = no_check
    ) -> None:
        self._confirm(may_mark=True)
        self._archive.write(name, data, check)
        self._confirm()

    def delete(self, *names: str, check: Callable[[], None] = no_check) -> None:
        self._archive.delete(*names, check=check)

    def forget_folder(self, folder: str) -> None:
        self._archive.forget_folder(folder)

    def stop_retries(self) -> None:
        """It makes none."""

    def _found(self, read: Callable[[], bytes | None]) -> bytes | None:
        if (data := read()) is not None:
            return data
        self._confirm()
        return read()  # the store may have come back in between

    def _listed(self, ask: Callable[[], list[T]]) -> list[T]:
        if self._has_seen:
            self._confirm()
        found = ask()
        if self._has_seen or found:  # the store of an earlier release has objects, and no mark
            self._confirm(may_mark=True)
        return found

    def _confirm(self, *, may_mark: bool = False) -> None:
        mark = self._archive.read(MARK)
        if mark is None and may_mark and not self._has_seen:
            self._archive.write(MARK, _CONTENT)
            mark = self._archive.read(MARK)
        if mark != _CONTENT:
            advice = (
                "Check that it is mounted and reachable. If it is lost for good, delete"
                f" {self._note}, and restart the node."
            )
            raise StorageFailed(f"it lacks its file {MARK}", advice=advice)
        if not self._has_seen:
            self._has_seen = True
            with suppress(OSError):  # as on a full disk, which the uploads are to relieve
                self._note.write_text(self._location, "utf-8")
