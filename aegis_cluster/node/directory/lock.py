"""The lock that keeps a second process out of a data directory."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import NotReady
from aegis_cluster.host import owners, system
from aegis_cluster.node.directory.identity import (
    LOCK_NAME,
)
from aegis_cluster.node.directory.run_file import holder_of
from aegis_cluster.node.polling import tries_for
from aegis_cluster.storage.files.disk import RealLock

if TYPE_CHECKING:
    from aegis_cluster.storage.files.disk import Disk, Lock

_LOCK_WAIT_S: Final = 0.05


class _DirectoryLock:
    """Locks the lock file, which all releases look at, and the directory itself: users remove a
    lock file that they take for stale, and a second writer would overwrite acknowledged records."""

    def __init__(self, disk: Disk, directory: str) -> None:
        with contextlib.ExitStack() as stack:
            with contextlib.suppress(OSError):  # NFS cannot lock directories
                itself = RealLock(system.open_directory(directory), directory)
                stack.callback(itself.release)
                if not itself.acquire():
                    raise NotReady(f"{directory} is locked")
            self._file = disk.lock(f"{directory}/{LOCK_NAME}")
            stack.callback(self._file.release)
            self._both = stack.pop_all()

    def holds(self) -> bool:
        return self._file.holds()

    def release(self) -> None:
        self._both.close()


def lock_directory(disk: Disk, directory: str) -> Lock:
    """Lock the data directory, and close it to other users. Raises `NotReady`, which names the
    process that has it."""
    owners.make_private(directory)
    try:
        for _ in tries_for(_LOCK_WAIT_S):  # a command that looks has it for a moment
            with contextlib.suppress(NotReady):
                return _DirectoryLock(disk, directory)
        return _DirectoryLock(disk, directory)
    except NotReady as error:
        holder = holder_of(directory, LOCK_NAME) or "another engine or node"
        raise NotReady(
            f"{directory} is in use by {holder}. Close that engine or stop that node, or connect to"
            " its cluster. Several processes can share a directory if each opens it with"
            " `connect()`, or with `open(…, shared=True)`.",
            path=directory,
            holder=holder,
        ) from error
