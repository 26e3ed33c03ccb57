"""Builds a restored directory in a staging folder, and publishes it once it is complete.

The idea: everything is built in the folder `unfinished-restore`, and then moved out. The name that
lets the directory start is moved last. While that name is missing and the folder is there, no
command starts a cluster or an engine in the directory, and the next restore clears everything
except its downloads.

The rule it protects: only what a restore has written is ever removed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Set
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.project import NODES_DIRECTORY
from aegis_cluster.errors import BackupDamaged, ConfigError
from aegis_cluster.node.directory.identity import (
    FILE_SYSTEM_ENTRIES,
    IDENTITY_NAME,
    LOCK_NAME,
    RESTORE_NAME,
)
from aegis_cluster.storage.files.disk import empty_dir, make_dir_durable, remove_tree

if TYPE_CHECKING:
    from aegis_cluster.storage.files.disk import Disk

MOVED: Final = "moved"
"""A subfolder of the staging folder, with an empty file for each name that is moved out."""
DOWNLOADS: Final = "downloads"
"""A subfolder of the staging folder that survives a failed attempt."""
_START_MARKERS: Final = (NODES_DIRECTORY, IDENTITY_NAME)
"""The entries that mark a directory as a cluster's, or as an embedded engine's."""
_IGNORED_NAMES: Final = {RESTORE_NAME, LOCK_NAME, *FILE_SYSTEM_ENTRIES}


@contextmanager
def staged(
    disk: Disk, directory: str, reclaim: Callable[[str], None], beside: Set[str] = frozenset()
) -> Iterator[str]:
    """Give the block a folder, whose synced content then becomes that of the directory.

    reclaim: gets the folder of an unfinished restore before that is cleared.
    beside: further names that the directory may have.

    Raises `ConfigError` unless the directory is empty, or has only an unfinished restore.
    """
    folder = f"{directory}/{RESTORE_NAME}"
    require_empty(disk, directory, beside)
    _clear(disk, directory, reclaim)
    make_dir_durable(disk, folder)
    try:
        yield folder
    except (Exception, KeyboardInterrupt) as error:
        with suppress(OSError):  # the next restore tries again
            if isinstance(error, BackupDamaged) or not disk.exists(f"{folder}/{DOWNLOADS}"):
                remove_tree(disk, folder)
        raise
    if disk.exists(f"{folder}/{DOWNLOADS}"):
        remove_tree(disk, f"{folder}/{DOWNLOADS}")
    _move_out(disk, folder, directory)


def require_empty(disk: Disk, directory: str, beside: Set[str] = frozenset()) -> None:
    """Raise `ConfigError` if a restore would have to remove or hide something of the user's."""
    others = sorted(
        {*disk.list_dir(directory)} - _IGNORED_NAMES - beside - {*_moved(disk, directory)}
    )
    if others:
        raise ConfigError(
            f"{directory} is not empty: it has {', '.join(others[:5])}. A restore makes a new"
            " cluster and replaces nothing; run it in an empty directory, or name one with --into.",
            path=directory,
        )


def _moved(disk: Disk, directory: str) -> list[str]:
    """Return what an unfinished restore has moved out already."""
    folder = f"{directory}/{RESTORE_NAME}"
    present = disk.list_dir(directory)
    if not disk.exists(f"{folder}/{MOVED}") or any(name in present for name in _START_MARKERS):
        return []
    names = {*disk.list_dir(f"{folder}/{MOVED}")} - {*disk.list_dir(folder)}
    return [name for name in present if name in names]


def _clear(disk: Disk, directory: str, reclaim: Callable[[str], None]) -> None:
    folder = f"{directory}/{RESTORE_NAME}"
    if disk.exists(folder):
        for name in _moved(disk, directory):
            disk.rename(f"{directory}/{name}", f"{folder}/{name}")
        disk.sync_dir(directory)
        reclaim(folder)
        empty_dir(disk, folder, but=DOWNLOADS)
        disk.sync_dir(folder)


def _move_out(disk: Disk, folder: str, directory: str) -> None:
    names = sorted(disk.list_dir(folder), key=lambda name: name in _START_MARKERS)
    make_dir_durable(disk, f"{folder}/{MOVED}")
    for name in names:
        disk.open(f"{folder}/{MOVED}/{name}", create=True).close()
    disk.sync_dir(f"{folder}/{MOVED}")
    for name in names:
        disk.rename(f"{folder}/{name}", f"{directory}/{name}")
        disk.sync_dir(folder)
        disk.sync_dir(directory)
    remove_tree(disk, folder)
    disk.sync_dir(directory)
