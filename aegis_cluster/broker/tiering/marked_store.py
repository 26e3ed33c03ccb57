"""Tells a cluster's remote storage from an empty mount point, a proxy's page or another bucket.

The cluster's folder has a file as its *mark*, and the metadata says that it was written. Without
the mark, nothing counts as missing, damaged or written: the store has an outage.

A copy of a cluster on other machines has the same id and mark. So each node also renews an empty
file, named after its disk and its location, and nobody deletes while a disk is in two locations.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

from aegis_cluster.archives.archive import no_check
from aegis_cluster.errors import Corruption, StorageFailed

if TYPE_CHECKING:
    from aegis_cluster.archives.archive import Archive, ArchiveEntry

T = TypeVar("T")

MARK: Final = "aegis-remote-storage"
LOCATIONS: Final = "locations"
LOCATION_KEPT_S: Final = 24 * 3_600
"""Several times the longest pause between a node's searches for deleted topics, which renew it."""


class MarkedStore:
    """An `Archive` for the objects of one cluster.

    is_marked: whether the metadata says that the mark was written.
    witnesses: until then, objects that logs list. A store with none of them gets no mark.
    location: this node's file, `INCARNATION-DIGEST`; empty before release 8.
    """

    parallel_reads = 1
    has_cold_storage = False

    def __init__(
        self,
        archive: Archive,
        cluster_id: str,
        is_marked: bool,
        witnesses: Sequence[str] = (),
        location: str = "",
    ) -> None:
        self._archive = archive
        self._mark = f"{cluster_id}/{MARK}"
        self._cluster_id = cluster_id
        self._is_marked = is_marked
        self._witnesses = witnesses
        self._locations = f"{cluster_id}/{LOCATIONS}"
        self._location = f"{self._locations}/{location}" if location else ""

    def confirm(self) -> None:
        """Raise `StorageFailed` unless this is the cluster's store. A new one gets the mark."""
        content = self._cluster_id.encode()
        try:
            found = self._archive.read(self._mark)
        except StorageFailed:  # under some narrow policies, S3 refuses to say that it is missing
            if not self._may_mark():
                raise
            found = None
        if found is None and self._may_mark():
            self._archive.write(self._mark, content + b"\n")
            found = self._archive.read(self._mark)
        if found is None or found.strip() != content:
            advice = (
                "Check that it is mounted, and is this cluster's. If its contents are permanently"
                f" lost, create that file with the text {self._cluster_id}."
            )
            raise StorageFailed(f"it lacks the file {self._mark}", advice=advice)

    def _may_mark(self) -> bool:
        is_there = (self._archive.read_range(name, 0, 1) for name in self._witnesses)
        return not self._is_marked and (not self._witnesses or any(is_there))

    def renew_location(self) -> None:
        """Call this only after a call that has confirmed the store."""
        if self._location and self._is_marked:
            self._archive.write(self._location, b"")

    def _require_no_copy(self) -> None:
        """Raise `StorageFailed` if another cluster with this id may still need the objects."""
        if not self._location:
            return
        self._archive.write(self._location, b"")
        entries = sorted(self._archive.entries(self._locations), key=lambda it: -it.modified_s)
        newest: dict[str, str] = {}
        for entry in entries:
            disk = entry.name.rpartition("-")[0]
            if entry.modified_s < entries[0].modified_s - LOCATION_KEPT_S:
                self._archive.delete(entry.name)
            elif newest.setdefault(disk, entry.name) != entry.name:
                advice = (
                    "Give the copy its own copy of the store. If the node was only moved, deletions"
                    f" resume within a day, or when you empty the folder {self._locations}."
                )
                raise StorageFailed(
                    "a copy of this cluster may use the same objects", advice=advice
                )

    def proven(self, job: Callable[[], T]) -> T:
        """Run a job, whose `Corruption` counts only if it is found between two confirmations."""
        try:
            return job()
        except Corruption:
            self.confirm()
        try:
            return job()
        except Corruption:
            self.confirm()
            raise

    def entries(self, folder: str) -> Iterator[ArchiveEntry]:
        return iter(self._listed(lambda: list(self._archive.entries(folder))))

    def folders(self, folder: str) -> list[str]:
        return self._listed(partial(self._archive.folders, folder))

    def _listed(self, ask: Callable[[], list[T]]) -> list[T]:
        if not (self._is_marked or self._witnesses):  # a list alone is no reason to write
            return ask()
        self.confirm()
        found = ask()
        self.confirm()
        return found

    def read(self, name: str) -> bytes | None:
        return self._archive.read(name)

    def read_range(self, name: str, start: int, size: int) -> bytes | None:
        return self._archive.read_range(name, start, size)

    def write(
        self, name: str, data: bytes | bytearray, check: Callable[[], None] = no_check
    ) -> None:
        self.confirm()
        self._archive.write(name, data, check)
        self.confirm()

    def delete(self, *names: str, check: Callable[[], None] = no_check) -> None:
        if names:
            self.confirm()
            self._require_no_copy()
            self._archive.delete(*names, check=check)
            self.confirm()  # an erasure is reported as done after this

    def forget_folder(self, folder: str) -> None:
        self._archive.forget_folder(folder)

    def stop_retries(self) -> None:
        self._archive.stop_retries()
