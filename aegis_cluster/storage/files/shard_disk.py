"""The disk as a shard's store uses it: it runs out of neither descriptors nor space.

The idea: a file keeps its descriptor only while there are enough (`descriptors`). The oldest ones
are closed, and opened again by their names when they are used. An operation that finds no space
takes what it needs from the `reserve` (a preallocated ballast file), and is repeated. So no user of
a file has to count anything.

The rules it protects:
- A file with unsynced bytes is synced before it is closed, because only its descriptor reports a
  failed write-back. Only the store's own thread does that, so it knows of a failure before it
  acknowledges anything.
- A file is never opened again by a name that another file has got since.

Any thread may use a file. An operation keeps the descriptor with which it began, so no lock is
needed.
"""

from __future__ import annotations

import errno
import itertools
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from threading import get_ident
from typing import TYPE_CHECKING, Final, TypeVar
from weakref import WeakValueDictionary

from aegis_cluster.storage.files.descriptors import Descriptors
from aegis_cluster.storage.files.reserve import SpaceReserve

if TYPE_CHECKING:
    from aegis_cluster.storage.files.disk import Buffer, Disk, File, Lock

T = TypeVar("T")

NO_DESCRIPTOR: Final = frozenset({errno.EMFILE, errno.ENFILE})
CLOSED_AT_ONCE: Final = 8
TRIES_MAX: Final = 1_000


class _Name:
    """The path of a file, which all its handles share."""

    __slots__ = ("__weakref__", "kept", "path")

    def __init__(self, path: str) -> None:
        self.path: str | None = path
        """The file's path; None once the file was removed or replaced."""
        self.kept: File | None = None
        """A replaced file, which its readers continue to read."""


class ShardFile:
    """A file that may be closed between two operations. If it is removed meanwhile, reading it
    raises `FileNotFoundError`."""

    __slots__ = ("__weakref__", "_disk", "_name", "is_dirty", "number", "opened")

    def __init__(self, disk: ShardDisk, name: _Name, number: int) -> None:
        self._disk = disk
        self._name = name
        self.number = number
        self.opened: File | None = None
        self.is_dirty = False
        """Set before and after each change, because another thread may sync or close the file."""

    def _file(self) -> File:
        file, name = self.opened, self._name
        if file is not None:
            return file
        path = name.path
        if path is not None:
            with suppress(FileNotFoundError):
                file = self._disk.take_descriptor(path)
        if file is None or name.path is None:  # also if another thread has just replaced it
            if name.kept is None:
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
            return name.kept
        self._disk.note_open(self, file)
        return file

    def pwrite(self, data: Buffer, position: int) -> None:
        self.is_dirty = True
        file = self._file()
        self._disk.reserve.retry_with_reserve(lambda: file.pwrite(data, position))
        self.is_dirty = True

    def pwritev(self, buffers: Sequence[Buffer], position: int) -> None:
        self.is_dirty = True
        file = self.opened or self._file()
        self._disk.reserve.retry_with_reserve(partial(file.pwritev, buffers, position))
        self.is_dirty = True

    def pread(self, size: int, position: int) -> bytes:
        return self._file().pread(size, position)

    def fdatasync(self) -> None:
        try:
            file = self._file()
        except FileNotFoundError:
            return  # it was synced when it was closed, and is removed now
        self.is_dirty = False
        file.fdatasync()

    def start_sync(self) -> None:
        if (file := self.opened) is not None:
            file.start_sync()

    def truncate(self, size: int) -> None:
        self.is_dirty = True
        self._file().truncate(size)
        self.is_dirty = True

    def allocate(self, size: int, *, written: int = 0) -> None:
        """Space for later is never taken from the reserve."""
        self.is_dirty = True
        self._file().allocate(size, written=written)
        self.is_dirty = True

    def forget(self, start: int, end: int) -> None:
        """Let the system drop a range from its page cache."""
        if (file := self.opened) is not None:
            file.forget(start, end)

    def size(self) -> int:
        return self._file().size()

    def close(self) -> None:
        self._disk.note_closed(self)


class ShardDisk:
    """A `Disk` for one store; see the module's docstring.

    directory: the shard's own.
    logs: returns the number of its logs.
    on_failed_sync: gets the error of a file that was synced to be closed, and returns the one to
        raise.
    """

    def __init__(
        self,
        disk: Disk,
        directory: str,
        reserve_bytes: int,
        *,
        logs: Callable[[], int],
        on_failed_sync: Callable[[OSError], Exception],
    ) -> None:
        self._disk = disk
        self._on_failed_sync = on_failed_sync
        self._names: WeakValueDictionary[str, _Name] = WeakValueDictionary()
        self._open: WeakValueDictionary[int, ShardFile] = WeakValueDictionary()
        """The files that have a descriptor, in the order in which they got it."""
        self._numbers = itertools.count()
        self._owner = get_ident()
        self.count = Descriptors(disk, self._open.__len__, logs)
        self.reserve = SpaceReserve(self, directory, reserve_bytes)

    # ---- descriptors

    def take_descriptor(self, path: str, *, create: bool = False) -> File:
        """Open a file of the real disk, after closing others if necessary."""
        if len(self._open) >= self.count.files_max:
            self.count.measure(1)
            self.trim(1)
        return self._with_descriptor(lambda: self._disk.open(path, create=create))

    def note_open(self, file: ShardFile, opened: File) -> None:
        file.opened = opened
        self._open[file.number] = file

    def note_closed(self, file: ShardFile) -> None:
        """Let go of a descriptor. It is closed when the last operation with it has ended."""
        self._open.pop(file.number, None)
        file.opened = None

    def trim(self, more: int = 0) -> None:
        """Close files until `more` others may be opened."""
        excess = len(self._open) + more - self.count.files_max
        if excess > 0:
            self._close(max(excess, CLOSED_AT_ONCE))

    def _close(self, count: int) -> int:
        """Close up to `count` files, those without unsynced bytes first. Returns their number."""
        files = [file for ref in self._open.valuerefs() if (file := ref()) is not None]
        closed = 0
        for file in sorted(files, key=_is_dirty)[:count]:
            if file.is_dirty and get_ident() == self._owner:
                try:
                    file.fdatasync()
                except OSError as error:
                    raise self._on_failed_sync(error) from error
            opened = file.opened
            if opened is not None and not file.is_dirty:
                self.note_closed(file)
                closed += 1
                if file.is_dirty:  # another thread has just begun to write
                    self.note_open(file, opened)
        return closed

    def _with_descriptor(self, operation: Callable[[], T]) -> T:
        """Run an operation that needs a descriptor, even if others have taken the spare ones."""
        for _ in range(TRIES_MAX):
            try:
                return operation()
            except OSError as error:
                if error.errno not in NO_DESCRIPTOR:
                    raise
                limit = self.count.limit
                self.count.measure(1)
                is_raised = self.count.limit > limit
                if not (
                    is_raised
                    or self._close(CLOSED_AT_ONCE)
                    or self.count.wait_for_closed_connections()
                ):
                    raise
        return operation()

    # ---- Disk

    def open(self, path: str, *, create: bool = False) -> ShardFile:
        opened = self.reserve.retry_with_reserve(lambda: self.take_descriptor(path, create=create))
        file = ShardFile(self, self._names.setdefault(path, _Name(path)), next(self._numbers))
        self.note_open(file, opened)
        return file

    def make_dir(self, path: str) -> None:
        self.reserve.retry_with_reserve(lambda: self._disk.make_dir(path))

    def list_dir(self, path: str) -> list[str]:
        return self._with_descriptor(lambda: self._disk.list_dir(path))

    def exists(self, path: str) -> bool:
        return self._disk.exists(path)

    def rename(self, old: str, new: str) -> None:
        """The files in a directory that is renamed count as removed."""
        replaced = self._names.pop(new, None)
        if replaced is not None:
            with suppress(FileNotFoundError):
                replaced.kept = self.take_descriptor(new)
            replaced.path = None
        self.reserve.retry_with_reserve(lambda: self._disk.rename(old, new))
        moved = self._names.pop(old, None)
        if moved is not None:
            moved.path, self._names[new] = new, moved

    def remove(self, path: str) -> None:
        removed = self._names.pop(path, None)
        if removed is not None:
            removed.path = None
        self.reserve.retry_with_reserve(lambda: self._disk.remove(path))

    def remove_dir(self, path: str) -> None:
        self.reserve.retry_with_reserve(lambda: self._disk.remove_dir(path))

    def sync_dir(self, path: str) -> None:
        self._with_descriptor(lambda: self._disk.sync_dir(path))

    def sync_dirs(self, paths: set[str]) -> None:
        """Sync the directories of logs, except those of logs that were removed meanwhile."""
        for path in sorted(paths):
            with suppress(FileNotFoundError):
                self.sync_dir(path)

    def free_bytes(self, path: str) -> int:
        return self._disk.free_bytes(path)

    def descriptors(self, more: int) -> tuple[int | None, int]:
        return self._disk.descriptors(more)

    def lock(self, path: str) -> Lock:
        return self._disk.lock(path)


def _is_dirty(file: ShardFile) -> bool:
    return file.is_dirty
