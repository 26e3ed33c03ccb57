"""The chunks of a backup archive, as one run of `aegis backup create` knows them.

A chunk is a data file that is named by its hash, so that backups can share it.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from aegis_cluster.backup.manifest import CHUNKS
from aegis_cluster.backup.reader import read_chunk
from aegis_cluster.errors import CorruptLog, StorageFailed
from aegis_cluster.limits import KIB

if TYPE_CHECKING:
    from aegis_cluster.archives.archive import Archive
    from aegis_cluster.backup.manifest import BackupChunk

COLD_BYTES_MIN: Final = 128 * KIB
"""By default, S3's lifecycle rules leave smaller objects alone."""


class ChunkStore:
    """The chunks of an archive. Its calls block, and raise `StorageFailed`."""

    def __init__(self, archive: Archive) -> None:
        self._archive = archive
        self._listed = {entry.name: entry[1:] for entry in archive.entries(CHUNKS)}
        self._written: dict[bytes, int] = {}
        self._oldest_read_s = {False: math.inf, True: math.inf}
        """For small and large chunks. Lifecycle rules go by age, so younger ones are readable."""

    @property
    def written_bytes(self) -> int:
        return sum(self._written.values())

    def has(self, chunk: BackupChunk) -> bool:
        """Whether the archive had a file of the chunk's name and size when it was listed."""
        return self._listed.get(chunk.path, (None,))[0] == chunk.size

    def is_sound(self, chunk: BackupChunk, checked_s: float) -> bool:
        """Whether a chunk can be used. It is read if its file has changed since `checked_s`, or
        may be in cold storage."""
        if not self.has(chunk):
            return False
        modified_s = self._listed[chunk.path][1]
        is_large = chunk.size >= COLD_BYTES_MIN
        may_be_cold = self._archive.has_cold_storage and modified_s < self._oldest_read_s[is_large]
        if modified_s >= checked_s or may_be_cold:
            try:
                read_chunk(self._archive, chunk)
            except CorruptLog:
                return False
            except StorageFailed as error:
                if error.details.get("is_in_cold_storage"):
                    return False
                raise
            self._oldest_read_s[is_large] = min(self._oldest_read_s[is_large], modified_s)
        return True

    def store(self, chunk: BackupChunk, data: bytes | bytearray) -> None:
        """Write a chunk, unless it is there: from another backup, or from one that was killed."""
        if chunk.digest not in self._written and not self.is_sound(chunk, float("-inf")):
            self._archive.write(chunk.path, data)
            self._written[chunk.digest] = chunk.size
