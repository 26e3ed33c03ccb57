"""A file for data that a shard would otherwise keep in memory, and builds again at each start.

The file has no name and is never synced, so it ends with its process, and its calls reach no
further than the page cache as a rule. It is divided into slots whose sizes are powers of two.

The rule it protects: data comes back as it was stored, or the shard stops. What the disk does not
take stays in memory.
"""

from __future__ import annotations

import io
import tempfile
import zlib
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from typing import IO, Final, Protocol

SLOT_BYTES_MIN: Final = 256
"""Smaller data stays in memory, where the address of a slot would take as much."""


class ScratchDamaged(Exception):
    """The file cannot be read. A restart builds its contents again from the logs."""


class Blob(Protocol):
    """Stored bytes. Their slot is free again once nothing refers to this object."""

    def read(self) -> bytes:
        """Read the data. Raises `ScratchDamaged`."""


class ScratchFile:
    """The scratch file of one shard, which is created when it is first needed.

    directory: None keeps the file in memory, for simulations and nodes without a disk.
    is_full: whether the disk's remaining space is needed for other things.
    """

    def __init__(self, directory: str | None, is_full: Callable[[], bool] = bool) -> None:
        self._directory = directory
        self._is_full = is_full
        self._file: IO[bytes] | None = None
        self._free = defaultdict[int, list[int]](list)
        """The positions of free slots, by their size."""
        self.size = 0

    def store(self, data: bytes) -> Blob:
        """Move data to the file, if that is possible and worth it."""
        if len(data) >= SLOT_BYTES_MIN and not self._is_full():
            with suppress(OSError):  # others report a full disk, and a lack of descriptors
                return self._write(data)
        return _InMemory(data)

    def _write(self, data: bytes) -> Blob:
        if self._file is None:
            self._file = self._open()
        slot_bytes = 1 << (len(data) - 1).bit_length()
        free = self._free[slot_bytes]
        if not free:
            free.append(self.size)
            self.size += slot_bytes
        slot = _Slot(self, free, data)
        self._file.seek(slot.position)
        if self._file.write(data) != len(data):
            return _InMemory(data)
        return slot

    def _open(self) -> IO[bytes]:
        if self._directory is None:
            return io.BytesIO()
        return tempfile.TemporaryFile(dir=self._directory, buffering=0)

    def read(self, position: int, size: int, checksum: int) -> bytes:
        """Return the data of a slot. Raises `ScratchDamaged`."""
        assert self._file is not None
        where = f"A temporary file in {self._directory}"
        try:
            self._file.seek(position)
            data = self._file.read(size)
        except OSError as error:
            raise ScratchDamaged(f"{where} cannot be read: {error}. Check the disk.") from error
        if zlib.crc32(data) != checksum:
            raise ScratchDamaged(f"{where} has lost what was written to it. Check the disk.")
        return data

    def close(self) -> None:
        if self._file is not None:
            self._file.close()


class _InMemory:
    __slots__ = ("_data",)

    def __init__(self, data: bytes) -> None:
        self._data = data

    def read(self) -> bytes:
        return self._data


class _Slot:
    """Takes a position from a list of free ones, and gives it back at its own end."""

    __slots__ = ("_checksum", "_file", "_free", "_size", "position")

    def __init__(self, file: ScratchFile, free: list[int], data: bytes) -> None:
        self._file = file
        self._free = free
        self.position = free.pop()
        self._size = len(data)
        self._checksum = zlib.crc32(data)

    def read(self) -> bytes:
        return self._file.read(self.position, self._size, self._checksum)

    def __del__(self) -> None:
        self._free.append(self.position)
