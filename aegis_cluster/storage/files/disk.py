"""All access to the disk: two small interfaces and their implementation.

The idea: all I/O of this package uses `Disk` and `File`, so a simulated disk can lose unsynced
writes, write only a part, flip bits, fill up or fail an fsync, all from a seed. Errors are plain
`OSError`s, and the caller decides what they mean.

The rules it protects: a write is complete or raises an error. Nothing is durable before `fdatasync`
(bytes of a file) or `sync_dir` (names in a directory) has returned. A file uses one descriptor for
all its writes, because the kernel reports a failed write-back only to descriptors that were open
then.
"""

from __future__ import annotations

import errno
import logging
import os
import shutil
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, Protocol
from weakref import WeakSet

from aegis_cluster.errors import NotReady
from aegis_cluster.host import owners, system

type Buffer = bytes | bytearray | memoryview

_BUFFERS_PER_CALL: Final = 1_024
"""The value of IOV_MAX on Linux and macOS."""
_FILE_MODE: Final = 0o640
_PAGE_BYTES: Final = 4_096
"""The size of the part that a disk error makes unreadable."""

log = logging.getLogger(__name__)


class File(Protocol):
    """An open file. `close` closes it, and so does the end of its last reference.

    The second way is for reads in worker threads: a read holds a reference to the file, even if
    the loop drops the file. So a descriptor is never reused during a read.
    """

    def pwrite(self, data: Buffer, position: int) -> None:
        """Write all of `data` at `position`, or raise `OSError`."""

    def pwritev(self, buffers: Sequence[Buffer], position: int) -> None:
        """Write all buffers one after the other from `position` on, or raise `OSError`."""

    def pread(self, size: int, position: int) -> bytes:
        """Return `size` bytes, or fewer at the end of the file.

        Bytes that the disk cannot read are returned as zeros. The caller's checksums find them like
        other damage.
        """

    def fdatasync(self) -> None:
        """Return once all written bytes and the file's size survive a power loss."""

    def start_sync(self) -> None:
        """Let the disk begin with the written bytes, so that `fdatasync` returns sooner.

        This is only a hint: nothing is durable after it. It may wait while the disk is overloaded.
        """

    def truncate(self, size: int) -> None:
        """Cut the file. This is durable after the next `fdatasync`."""

    def allocate(self, size: int, *, written: int = 0) -> None:
        """Extend the file with zeros to at least `size` bytes and reserve their space.

        written: write zeros up to this position, so that later writes there are fast.
        """

    def forget(self, start: int, end: int) -> None:
        """Advise the system that this range need not stay in the page cache. This is only a
        hint."""

    def size(self) -> int:
        """Return the size in bytes."""

    def close(self) -> None:
        """Close the file. A second call does nothing."""


class Lock(Protocol):
    """A directory that this process has locked."""

    def holds(self) -> bool:
        """Whether the lock still works. False once the directory was removed or replaced."""

    def release(self) -> None:
        """Release the lock."""


class Disk(Protocol):
    """A file system. Paths are strings with `/`."""

    def open(self, path: str, *, create: bool = False) -> File:
        """Open a file for reading and writing. Raises `FileNotFoundError`."""

    def make_dir(self, path: str) -> None:
        """Create one directory unless it exists. Raises `FileNotFoundError` without its parent."""

    def list_dir(self, path: str) -> list[str]:
        """Return the sorted names. Raises `FileNotFoundError` if the directory is missing."""

    def exists(self, path: str) -> bool:
        """Whether a file or directory with this path exists."""

    def rename(self, old: str, new: str) -> None:
        """Move a file or directory. An existing file with the new name is replaced atomically."""

    def remove(self, path: str) -> None:
        """Remove one file."""

    def remove_dir(self, path: str) -> None:
        """Remove one empty directory."""

    def sync_dir(self, path: str) -> None:
        """Return once the names in this directory survive a power loss."""

    def free_bytes(self, path: str) -> int:
        """Return the free space in bytes for ordinary processes."""

    def descriptors(self, more: int) -> tuple[int | None, int]:
        """Return the number of this process's descriptors, or None if it cannot count them, and
        their limit. That is raised first, if possible, when `more` would come close to it."""

    def lock(self, path: str) -> Lock:
        """Lock `path` for this process. Raises `NotReady` if another process has it."""


class RealFile:
    """A file of the operating system."""

    __slots__ = ("_descriptor", "_shrunk")

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._shrunk = False

    def __del__(self) -> None:
        self.close()

    def pwrite(self, data: Buffer, position: int) -> None:
        rest = memoryview(data)
        while rest:
            written = system.write_at(self._descriptor, (rest,), position)
            _require_progress(written)
            rest = rest[written:]
            position += written

    def pwritev(self, buffers: Sequence[Buffer], position: int) -> None:
        written = system.write_at(self._descriptor, buffers[:_BUFFERS_PER_CALL], position)
        if written < sum(map(len, buffers)):
            self.pwrite(memoryview(b"".join(buffers))[written:], position + written)

    def pread(self, size: int, position: int) -> bytes:
        data = self._read(size, position)
        if len(data) == size or not data:
            return data
        parts = [data]
        have = len(data)
        while have < size and (data := self._read(size - have, position + have)):
            parts.append(data)
            have += len(data)
        return b"".join(parts)

    def _read(self, size: int, position: int) -> bytes:
        """Read what one call returns. A page that the disk cannot read is returned as zeros."""
        try:
            return system.read_at(self._descriptor, size, position)
        except OSError as error:
            if error.errno != errno.EIO:
                raise
        page = min(size, _PAGE_BYTES - position % _PAGE_BYTES)
        if page < size:
            return self._read(page, position)  # the bytes before the bad page
        log.error("The disk cannot read %s bytes of a file, from byte %s on.", page, position)
        return bytes(min(page, self.size() - position))

    def fdatasync(self) -> None:
        if self._shrunk:  # fdatasync does not have to write a smaller size
            self._shrunk = False
            system.sync_file(self._descriptor)
        else:
            system.sync_data(self._descriptor)

    def start_sync(self) -> None:
        """The next `fdatasync` reports any write that fails, so the result is not needed."""
        system.start_sync(self._descriptor)

    def truncate(self, size: int) -> None:
        os.ftruncate(self._descriptor, size)
        self._shrunk = True

    def allocate(self, size: int, *, written: int = 0) -> None:
        """Reserve space, and write some zeros.

        The first write into space that was only reserved changes metadata, which would slow every
        fdatasync of a new write-ahead log.
        """
        self._write_zeros(min(written, size), size)
        have = self.size()
        if have < size and not system.reserve_space(self._descriptor, have, size):
            self._write_zeros(size, size)

    def _write_zeros(self, until: int, size_max: int) -> None:
        # Linux caches a file in units as large as its writes, and a sync looks through a whole one.
        block = bytes(8 * _PAGE_BYTES)
        for position in range(self.size(), until, len(block)):
            self.pwrite(block[: size_max - position], position)

    def forget(self, start: int, end: int) -> None:
        system.forget_cached(self._descriptor, start, end)

    def size(self) -> int:
        return os.fstat(self._descriptor).st_size

    def close(self) -> None:
        descriptor = self._descriptor
        self._descriptor = -1
        if descriptor >= 0:
            os.close(descriptor)


def _require_progress(written: int) -> None:
    if written <= 0:
        raise OSError(errno.EIO, "the disk took no byte of a write")


class RealLock:
    """An flock, which the kernel releases when the process ends for any reason."""

    def __init__(self, descriptor: int, path: str) -> None:
        self._descriptor = descriptor
        self._path = path
        self._process = os.getpid()
        _LOCKS.add(self)

    @classmethod
    def open(cls, path: str) -> RealLock:
        """Open a lock's file, without taking the lock."""
        return cls(_descriptor(path, os.O_RDWR | os.O_CREAT), path)

    def acquire(self, *, shared: bool = False) -> bool:
        """Take the lock if that needs no wait. Returns whether it is held now."""
        return system.try_lock(self._descriptor, shared=shared)

    def unlock(self) -> None:
        system.unlock(self._descriptor)

    def holds(self) -> bool:
        try:
            return os.path.samestat(os.fstat(self._descriptor), os.stat(self._path))
        except FileNotFoundError, NotADirectoryError:
            return False
        except OSError:
            return True  # the disk does not respond, but nothing was removed

    def release(self) -> None:
        descriptor = self._descriptor
        self._descriptor = -1
        if descriptor >= 0:
            if self._process == os.getpid():  # a child that was forked in C shares the descriptor
                with suppress(OSError):
                    system.unlock(descriptor)
            os.close(descriptor)


_LOCKS: Final[WeakSet[RealLock]] = WeakSet()


def _release_in_child() -> None:
    """Release the locks in a forked process, so that only its parent has them."""
    for lock in list(_LOCKS):
        lock.release()


system.after_fork(_release_in_child)


class RealDisk:
    """The real file system."""

    def open(self, path: str, *, create: bool = False) -> RealFile:
        flags = os.O_RDWR | (os.O_CREAT if create else 0)
        return RealFile(_descriptor(path, flags))

    def make_dir(self, path: str) -> None:
        # Without its parents, so that a data directory that has gone is not begun anew.
        with owners.creating(path):
            Path(path).mkdir(exist_ok=True)

    def list_dir(self, path: str) -> list[str]:
        return sorted(os.listdir(path))

    def exists(self, path: str) -> bool:
        return os.path.exists(path)

    def rename(self, old: str, new: str) -> None:
        os.rename(old, new)

    def remove(self, path: str) -> None:
        os.unlink(path)

    def remove_dir(self, path: str) -> None:
        os.rmdir(path)

    def sync_dir(self, path: str) -> None:
        descriptor = _descriptor(path, os.O_RDONLY)
        try:
            system.sync_file(descriptor)
        finally:
            os.close(descriptor)

    def free_bytes(self, path: str) -> int:
        return shutil.disk_usage(path).free

    def descriptors(self, more: int) -> tuple[int | None, int]:
        return count_descriptors(more)

    def lock(self, path: str) -> RealLock:
        lock = RealLock.open(path)
        if not lock.acquire():
            lock.release()
            raise NotReady(f"{path} is held by another process; stop it first", path=path)
        return lock


def _descriptor(path: str, flags: int) -> int:
    if not flags & os.O_CREAT:
        return _opened(path, flags)
    with owners.creating(path):
        return _opened(path, flags)


def _opened(path: str, flags: int) -> int:
    """Open a file. At the process's limit of open files, raise the limit and try again."""
    try:
        return os.open(path, flags, _FILE_MODE)
    except OSError as error:
        if error.errno != errno.EMFILE:
            raise
    count_descriptors(1)
    return os.open(path, flags, _FILE_MODE)


def read_file(disk: Disk, path: str) -> bytes:
    """Return a whole file. Raises `FileNotFoundError`."""
    file = disk.open(path)
    data = file.pread(file.size(), 0)
    file.close()
    return data


def make_dir_durable(disk: Disk, path: str) -> None:
    """Create a directory whose name survives a power loss. Its parent must exist."""
    if not disk.exists(path):
        disk.make_dir(path)
    disk.sync_dir(os.path.dirname(path))


def remove_tree(disk: Disk, path: str) -> None:
    """Remove a directory and its content."""
    empty_dir(disk, path)
    disk.remove_dir(path)


def empty_dir(disk: Disk, path: str, but: str = "") -> None:
    """Remove the content of a directory, but for one name."""
    for name in disk.list_dir(path):
        if name == but:
            continue
        child = f"{path}/{name}"
        try:
            disk.list_dir(child)
        except NotADirectoryError:
            disk.remove(child)
        else:
            remove_tree(disk, child)


# A partition keeps its newest file open, so a thousand partitions need more open files than the
# default limit of 1,024 on many systems. That is the *soft* limit, which a process may raise up to
# the hard limit. This process does so when it comes close.

SPARE: Final = 256
"""The number of files, mostly connections, that others must still be able to open."""


def count_descriptors(more: int) -> tuple[int | None, int]:
    """See `Disk.descriptors`."""
    used = system.open_files()
    limit = system.open_files_limit()
    wanted = (used or limit) + more + SPARE
    if wanted > limit:
        limit = system.raise_open_files_limit(max(wanted, 2 * limit))
    return used, limit
