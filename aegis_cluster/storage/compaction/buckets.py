"""Numbered append-only buffers (buckets) that spill to a temporary file above a memory limit."""

from __future__ import annotations

import errno
from array import array
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from typing import TYPE_CHECKING
from zlib import crc32

from aegis_cluster.errors import CorruptRecord

if TYPE_CHECKING:
    from aegis_cluster.storage.files.disk import Disk, File


class BucketsFull(OSError):
    """The file would exceed its size limit."""


class Buckets:
    """Buffers that spill to a file.

    open: the end of each bucket, which is in memory; add to it, and call `grew`.
    """

    def __init__(self, disk: Disk, path: str, memory_bytes: int, disk_bytes: int) -> None:
        self.open: defaultdict[int, bytearray] = defaultdict(bytearray)
        self.file_bytes = 0
        self._disk = disk
        self._path = path
        self._memory_bytes = memory_bytes
        self._disk_bytes = disk_bytes
        self._file: File | None = None
        self._stored: defaultdict[int, array[int]] = defaultdict(lambda: array("q"))
        """The position, size and checksum of each chunk of a bucket in the file."""
        self._open_bytes = 0

    def grew(self, size: int) -> None:
        """Count added bytes. Raises `BucketsFull`, and other `OSError`s."""
        self._open_bytes += size
        if self._open_bytes <= self._memory_bytes:
            return
        if self.file_bytes + self._open_bytes > self._disk_bytes:
            raise BucketsFull(errno.ENOSPC, "No room for a temporary file", self._path)
        file = self._file = self._file or self._disk.open(self._path, create=True)
        for number, chunk in self.open.items():
            file.pwrite(bytes(chunk), self.file_bytes)
            self._stored[number].extend((self.file_bytes, len(chunk), crc32(chunk)))
            self.file_bytes += len(chunk)
        self.open.clear()
        self._open_bytes = 0

    def numbers(self) -> list[int]:
        """Return the buckets that are not empty."""
        return sorted({*self._stored, *self.open})

    def chunks(self, number: int) -> Iterator[bytes]:
        """Yield a bucket in order. Raises `CorruptRecord`, `OSError`."""
        stored = iter(self._stored.get(number, ()))
        for position, size, checksum in zip(stored, stored, stored, strict=True):
            assert self._file is not None
            chunk = self._file.pread(size, position)
            if crc32(chunk) != checksum:  # a wrong offset would cost a record
                raise CorruptRecord(f"the temporary file {self._path} is damaged")
            yield chunk
        yield bytes(self.open.get(number, b""))

    def close(self) -> None:
        """Delete the file."""
        if self._file is not None:
            self._file.close()
            with suppress(OSError):
                self._disk.remove(self._path)
