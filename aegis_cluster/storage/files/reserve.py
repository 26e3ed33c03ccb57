"""A file that reserves disk space, so that a shard can still work when the disk is full.

The idea: free space alone is not a reserve, because other programs use it too. So each shard keeps
a file of zeros. A write that finds no space shortens this file by what it needs, and is repeated at
once. Space that becomes free goes back into the file, and the disk counts as full until the file
has its full size again. This also works with a quota, which does not show in the free space.

The rule it protects: the reserve is not given away before it is needed, because the program that
has filled the disk would take it.
"""

from __future__ import annotations

import errno
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

from aegis_cluster.limits import RESERVE_BYTES
from aegis_cluster.storage.files.manifest import SHARDS_DIR

if TYPE_CHECKING:
    from aegis_cluster.storage.files.disk import Disk, File

T = TypeVar("T")

RESERVE_NAME: Final = "reserve"
NO_SPACE: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
LOOKS_LEFT_OUT: Final = 30
"""The number of checks to skip after a quota has refused the space, since an attempt briefly takes
what is left."""
STEPS: Final = 4_096
"""The smallest step is the size divided by this: one 4 KiB block of a 16 MiB reserve."""
SLACK: Final = 64
"""The size divided by this is left free for the node's log, which cannot take from the reserve."""


class SpaceReserve:
    """The reserve of one shard. Any thread may take from it."""

    def __init__(self, disk: Disk, directory: str, size: int) -> None:
        self._disk = disk
        self._path = f"{directory}/{RESERVE_NAME}"
        self._size = size
        self.left = 0
        """The present size of the file."""
        self.is_whole = size == 0
        self._chunk = max(1, size // SLACK)
        self._checks_to_skip = 0

    def open(self) -> None:
        """Use the file from an earlier run."""
        if self._disk.exists(self._path):
            self._note(self._disk.open(self._path).size())

    def _note(self, left: int) -> None:
        self.left = left
        self.is_whole = left >= self._size

    @property
    def is_nearly_empty(self) -> bool:
        """Whether a start may need more than is left."""
        return 8 * self.left < self._size

    def retry_with_reserve(self, operation: Callable[[], T]) -> T:
        """Run an operation, and repeat it while it lacks space, with more of the reserve each time.
        Raises any other error, and this one when nothing is left."""
        step = 0
        while True:
            try:
                return operation()
            except OSError as error:
                step = 2 * step or max(self._size // STEPS, 1)
                if error.errno not in NO_SPACE or not self.release(step):
                    raise

    def release(self, size: int) -> bool:
        """Free up to `size` bytes. Returns False if there are none."""
        if not self.left:
            return False
        file = self._disk.open(self._path)
        self._note(max(0, file.size() - size))
        file.truncate(self.left)
        return True

    def release_slack(self) -> None:
        """Free a little for writes that cannot be repeated."""
        with suppress(OSError):
            self.release(self._size // SLACK)

    def update(self, free_bytes: int) -> bool:
        """Take back the space that is free. Returns whether the file has changed."""
        spare = free_bytes - self._size // SLACK
        if self.is_whole and spare < 0:
            self.release_slack()
            return True
        self._checks_to_skip -= 1
        if self.is_whole or spare <= 0 or self._checks_to_skip >= 0:
            return False
        self.grow(spare)
        if not self.is_whole and free_bytes >= 2 * self._size:
            self._checks_to_skip = LOOKS_LEFT_OUT
        return True

    def grow(self, more: int) -> None:
        """Take back up to `more` bytes. In chunks, because another program may be taking some."""
        size = min(self._size, self.left + more)
        chunk = size if more >= 2 * size else self._chunk
        try:
            file = self._disk.open(self._path, create=True)
            try:
                while (have := file.size()) < size:
                    file.allocate(min(size, have + chunk))
            finally:  # what a failed attempt has got is kept
                self._note(file.size())
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise

    def take_from(self, file: File, size_min: int) -> None:
        """Shorten another file and take its space, in chunks that are free only for a moment."""
        while not self.is_whole and (have := file.size()) > size_min:
            chunk = min(self._chunk, have - size_min)
            file.truncate(have - chunk)
            self.grow(chunk)


def retry_with_reserve[T](disk: Disk, node_dir: str, write: Callable[[], T]) -> T:
    """Run a write that may be repeated, before any shard starts. On a full disk it takes what it
    needs from the shards' reserves. Raises `OSError`."""
    shards = f"{node_dir}/{SHARDS_DIR}"
    for name in disk.list_dir(shards) if disk.exists(shards) else ():
        if name.isdecimal():
            reserve = SpaceReserve(disk, f"{shards}/{name}", RESERVE_BYTES)
            reserve.open()
            write = partial(reserve.retry_with_reserve, write)
    return write()
