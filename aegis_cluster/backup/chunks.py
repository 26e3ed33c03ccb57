"""The chunks of a backup archive, as one run of `aegis backup create` knows them.

A chunk is a data file that is named by its hash, so that backups can share it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster.backup.manifest import CHUNKS
from aegis_cluster.backup.reader import read_chunk
from aegis_cluster.errors import CorruptLog

if TYPE_CHECKING:
    from aegis_cluster.backup.archive import Archive
    from aegis_cluster.backup.manifest import BackupChunk


class ChunkStore:
    """The chunks of an archive. Its calls block, and raise `StorageFailed`."""

    def __init__(self, archive: Archive) -> None:
        self._archive = archive
        self._listed = {entry.name: entry[1:] for entry in archive.entries(CHUNKS)}
        self._written: dict[bytes, int] = {}

    @property
    def written_bytes(self) -> int:
        return sum(self._written.values())

    def has(self, chunk: BackupChunk) -> bool:
        """Whether the archive had a file of the chunk's name and size when it was listed."""
        return self._listed.get(chunk.path, (None,))[0] == chunk.size

    def is_sound(self, chunk: BackupChunk, checked_s: float) -> bool:
        """Whether a chunk can be used. It is read if its file has changed since `checked_s`."""
        if not self.has(chunk):
            return False
        if self._listed[chunk.path][1] >= checked_s:
            try:
                read_chunk(self._archive, chunk)
            except CorruptLog:
                return False
        return True

    def store(self, chunk: BackupChunk, data: bytes | bytearray) -> None:
        """Write a chunk, unless it is there: from another backup, or from one that was killed."""
        if chunk.digest not in self._written and not self.is_sound(chunk, float("-inf")):
            self._archive.write(chunk.path, data)
            self._written[chunk.digest] = chunk.size
