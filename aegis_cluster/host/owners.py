"""Keeps root, as under `sudo` or `docker exec`, from locking an application out of its files.

The rule it protects: what root creates in another user's folder belongs to that user, from the
moment after its creation. So it also holds if root's process is killed.
"""

from __future__ import annotations

import os
import stat
import threading
from collections.abc import Container, Iterator
from contextlib import contextmanager, suppress
from typing import Final

from aegis_cluster.host import system

type AnyPath = str | os.PathLike[str]

_REFERENCE_FILES: Final[dict[str, os.stat_result]] = {}
"""By folder, the file whose owner counts instead of the folder's."""


class _Creation:
    """A new folder is root's for a moment. Another thread that creates something in it waits for
    this lock, or its entry would stay root's."""

    lock = threading.RLock()

    @classmethod
    def renew(cls) -> None:
        cls.lock = threading.RLock()


system.after_fork(_Creation.renew)


def owner_of(folder: AnyPath, model: str) -> int:
    """Return the user whose data a folder holds: the owner of the reference file in it that `model`
    names, or else the folder's owner.

    The folder of a mounted volume is often root's. From now on, `give` follows this result.
    """
    path = os.path.abspath(folder)
    _REFERENCE_FILES.pop(path, None)
    with suppress(OSError):
        if (status := os.lstat(os.path.join(path, model))).st_uid:
            _REFERENCE_FILES[path] = status
            return status.st_uid
    return os.stat(path).st_uid


def give(path: AnyPath) -> None:
    """As root, give a new file or folder to the owner of the folder in which it is."""
    if system.is_root():
        folder, name = os.path.split(os.path.abspath(path))
        with _Creation.lock, suppress(OSError):  # some file systems have no owners
            system.give_entry(folder, name, _REFERENCE_FILES.get(folder))


def chown_tree(folder: AnyPath, but: Container[str] = ()) -> None:
    """As root, `give` everything below a folder, except for these names."""
    if not system.is_root():
        return
    with suppress(OSError):
        status = os.stat(folder)
        is_roots = not status.st_uid and os.path.abspath(folder) not in _REFERENCE_FILES
        if is_roots or status.st_mode & stat.S_ISVTX:
            return
        for parent, folders, files in os.walk(folder):
            folders[:] = [name for name in folders if name not in but]
            for name in (*folders, *files):
                give(os.path.join(parent, name))


@contextmanager
def creating(path: AnyPath) -> Iterator[None]:
    """`give` a file if the block creates it."""
    if not system.is_root() or os.path.lexists(path):
        yield
        return
    with _Creation.lock:
        try:
            yield
        finally:
            give(path)


def make_folders(path: AnyPath, mode: int = 0o777) -> None:
    """Create a folder and its parents, unless they exist, and `give` each. Raises `OSError`."""
    path = os.path.abspath(path)
    if not os.path.lexists(parent := os.path.dirname(path)):
        make_folders(parent)
    with creating(path):
        os.makedirs(path, mode, exist_ok=True)


def make_private(directory: AnyPath) -> None:
    """Let only its owner enter a directory, unless that is another user, as with some volumes."""
    with suppress(OSError):
        mode = stat.S_IMODE(os.stat(directory).st_mode)
        if mode & (stat.S_IRWXG | stat.S_IRWXO):
            os.chmod(directory, mode & ~(stat.S_IRWXG | stat.S_IRWXO))
