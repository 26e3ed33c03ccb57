"""A local cache of a backup's data files (chunks), so that a resumed restore reads none again.

The idea: a chunk stays here until its frames are in a replica's segments. Frames keep their bytes,
so the next attempt cuts those segments into chunks again, whatever nodes it restores to.

The rule it protects: a local file counts only if it has its chunk's digest. So none needs a sync.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from itertools import accumulate
from threading import Lock
from typing import TYPE_CHECKING

from aegis_cluster.backup.manifest import digest_of
from aegis_cluster.storage.files.disk import read_file
from aegis_cluster.storage.log.segment import HEADER_BYTES, parse_segment_name

if TYPE_CHECKING:
    from aegis_cluster.archives.archive import ArchiveSource
    from aegis_cluster.backup.manifest import BackupChunk
    from aegis_cluster.storage.files.disk import Disk


class Downloads:
    """An `ArchiveSource` of chunks that keeps them in a folder. Its calls also raise `OSError`."""

    def __init__(self, source: ArchiveSource, disk: Disk, folder: str) -> None:
        self._source = source
        self._disk = disk
        self._folder = folder
        self._writing = Lock()
        self._is_closed = False

    def read(self, name: str) -> bytes | None:
        digest = name.rpartition("/")[2]
        if self._disk.exists(f"{self._folder}/{digest}"):
            kept = read_file(self._disk, f"{self._folder}/{digest}")
            if digest_of(kept).hex() == digest:
                return kept
        data = self._source.read(name)
        if data is not None:
            self._keep(digest, data)
        return data

    def _keep(self, digest: str, data: bytes) -> None:
        with self._writing:
            if not self._is_closed:
                self._disk.make_dir(self._folder)
                with closing(self._disk.open(f"{self._folder}/{digest}", create=True)) as file:
                    file.pwrite(data, 0)

    def release(self, chunk: BackupChunk) -> None:
        """Remove a chunk whose frames are written."""
        self._disk.remove(f"{self._folder}/{chunk.digest.hex()}")

    def close(self) -> None:
        """Keep reads that are still in flight from writing, so that the folder can be removed."""
        with self._writing:
            self._is_closed = True

    def digests(self) -> set[str]:
        """Return the digests of the chunks that are here."""
        return {*self._disk.list_dir(self._folder)} if self._disk.exists(self._folder) else set()

    def reclaim(self, directory: str, runs: Sequence[BackupChunk]) -> None:
        """Turn the segments of a replica that an earlier attempt has written into chunks.

        It cuts them off from the end, so it needs space for one chunk, and may be killed too.
        """
        segments = _Segments(self._disk, directory)
        ends = list(accumulate(run.size for run in runs))
        for run, end in zip(reversed(runs), reversed(ends), strict=True):
            if end <= segments.size:
                segments.truncate(end)
                data = segments.read_from(end - run.size)
                if digest_of(data) == run.digest:
                    self._keep(run.digest.hex(), data)


class _Segments:
    """The frames in the segments of one replica, as one range of bytes."""

    def __init__(self, disk: Disk, directory: str) -> None:
        self._disk = disk
        self._starts: list[tuple[int, str]] = []
        self.size = 0
        for name in filter(parse_segment_name, disk.list_dir(directory)):
            self._starts.append((self.size, f"{directory}/{name}"))
            self.size += max(0, disk.open(f"{directory}/{name}").size() - HEADER_BYTES)

    def truncate(self, size: int) -> None:
        while self._starts[-1][0] >= size:
            self._disk.remove(self._starts.pop()[1])
        start, path = self._starts[-1]
        self._disk.open(path).truncate(HEADER_BYTES + size - start)
        self.size = size

    def read_from(self, position: int) -> bytes:
        parts = []
        end = self.size
        for start, path in reversed(self._starts):
            first = max(start, position)
            parts.append(self._disk.open(path).pread(end - first, HEADER_BYTES + first - start))
            if start <= position:
                break
            end = start
        return b"".join(reversed(parts))
