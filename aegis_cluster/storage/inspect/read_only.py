"""A disk that cannot be written, for reading files that a node may be using.

The idea: the code that reads checkpoints, manifests and journals takes a `Disk`. With this one it
cannot change them and needs no write permission, because the system refuses writes to files that
were opened for reading.
"""

from __future__ import annotations

import os
from typing import NoReturn

from aegis_cluster.errors import InvariantBroken
from aegis_cluster.storage.files.disk import RealDisk, RealFile


class ReadOnlyFile(RealFile):
    """A file that is open only for reading."""

    def fdatasync(self) -> None:
        """Do nothing, because nothing was written."""


class ReadOnlyDisk(RealDisk):
    """The real file system, only for reading."""

    def open(self, path: str, *, create: bool = False) -> RealFile:
        return ReadOnlyFile(os.open(path, os.O_RDONLY))

    def sync_dir(self, path: str) -> None:
        """Do nothing, because nothing was written."""

    def make_dir(self, path: str) -> NoReturn:
        raise InvariantBroken("a disk for reading is written to", path=path)

    def rename(self, old: str, new: str) -> NoReturn:
        self.make_dir(new)

    remove = remove_dir = make_dir
