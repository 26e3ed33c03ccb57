"""The file `duplicate`, by which a directory remembers that its place in the cluster was taken.

The rule it protects: a node that was refused for a running original never replaces that original
during a restart. Only an operator ends the refusal, by removing the file or renaming the node.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from aegis_cluster import versions
from aegis_cluster.errors import CorruptLog
from aegis_cluster.storage.files.checked_file import read_typed, write_checked

if TYPE_CHECKING:
    from aegis_cluster.storage.files.disk import Disk

DUPLICATE_NAME: Final = "duplicate"
_VERSION: Final = versions.DUPLICATES.newest


def is_duplicate(disk: Disk, directory: str, name: str) -> bool:
    """Whether the directory was refused under this name. A damaged file still counts."""
    path = f"{directory}/{DUPLICATE_NAME}"
    try:
        return read_typed(disk, path, kind=DUPLICATE_NAME, version=_VERSION, shape=str) == name
    except FileNotFoundError:
        return False
    except CorruptLog:
        return True


def mark_duplicate(disk: Disk, directory: str, name: str) -> None:
    path = f"{directory}/{DUPLICATE_NAME}"
    write_checked(disk, path, kind=DUPLICATE_NAME, version=_VERSION, body=name)


def unmark_duplicate(disk: Disk, directory: str) -> None:
    with suppress(FileNotFoundError):
        disk.remove(f"{directory}/{DUPLICATE_NAME}")
        disk.sync_dir(directory)
