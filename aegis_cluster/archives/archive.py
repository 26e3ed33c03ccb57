"""An archive keeps backups or remote records: named files in a directory, or objects in a store.

The rule it protects: a file that has its name is whole and durable.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from aegis_cluster.errors import StorageFailed
from aegis_cluster.host import owners, system
from aegis_cluster.host.mounts import missing_mount_of
from aegis_cluster.host.replacing import replacing

if TYPE_CHECKING:
    from pathlib import Path

FREE_SPACE: Final = "Make room with `aegis backup prune`, which needs none, and try again."


class ArchiveEntry(NamedTuple):
    """A file of an archive.

    modified_s: by the archive's clock.
    """

    name: str
    size: int
    modified_s: float


class ArchiveSource(Protocol):
    """Where the files of an archive are read from."""

    def read(self, name: str) -> bytes | None:
        """Return a whole file; None if it is missing."""


def no_check() -> None:
    """Allow any change."""


class Archive(ArchiveSource, Protocol):
    """A place for files that never change, whose `str` is its location.

    Calls block, may come from several threads, and raise `StorageFailed`, with the detail `reason`.
    A change calls `check` before each attempt, because it may no longer be safe after minutes of
    retries.
    """

    parallel_reads: int
    has_cold_storage: bool
    """Whether an old file may be listed, and yet not be readable."""

    def entries(self, folder: str) -> Iterator[ArchiveEntry]:
        """Yield the files below a folder, in any order."""

    def folders(self, folder: str) -> list[str]:
        """Return the folders directly within one, without their parent's name."""

    def read_range(self, name: str, start: int, size: int) -> bytes | None:
        """Return a part of a file, or less if that ends before; None if it is missing."""

    def write(
        self, name: str, data: bytes | bytearray, check: Callable[[], None] = no_check
    ) -> None:
        """Add a file, or replace it."""

    def delete(self, *names: str, check: Callable[[], None] = no_check) -> None:
        """Remove those of the files that are there."""

    def forget_folder(self, folder: str) -> None:
        """Remove what an empty folder leaves behind."""

    def stop_retries(self) -> None:
        """Let calls fail at their next error, also those in other threads."""


class Directory:
    """An archive in a directory. Only its owner may read it, because it has users' credentials.

    must_exist: without the directory, calls fail. It may be a file system that is not mounted.
    """

    parallel_reads = 4
    has_cold_storage = False

    def __init__(self, path: Path, *, must_exist: bool = False) -> None:
        self._path = path
        self._must_exist = must_exist

    def __str__(self) -> str:
        return str(self._path)

    def entries(self, folder: str) -> Iterator[ArchiveEntry]:
        with self._explained("read"), suppress(FileNotFoundError):
            for child in list((self._path / folder).iterdir()):
                name = f"{folder}/{child.name}"
                with suppress(FileNotFoundError):
                    if child.is_dir():
                        yield from self.entries(name)
                    else:
                        stat = child.stat()
                        yield ArchiveEntry(name, stat.st_size, stat.st_mtime)

    def folders(self, folder: str) -> list[str]:
        with self._explained("read"), suppress(FileNotFoundError):
            return [child.name for child in (self._path / folder).iterdir() if child.is_dir()]
        return []

    def read_range(self, name: str, start: int, size: int) -> bytes | None:
        with (
            self._explained("read"),
            suppress(FileNotFoundError),
            (self._path / name).open("rb") as file,
        ):
            file.seek(start)
            return file.read(size)
        return None

    def read(self, name: str) -> bytes | None:
        with self._explained("read"), suppress(FileNotFoundError):
            return (self._path / name).read_bytes()
        return None

    def write(
        self, name: str, data: bytes | bytearray, check: Callable[[], None] = no_check
    ) -> None:
        check()
        path = self._path / name
        with self._explained("written"):
            if point := missing_mount_of(self._path):
                raise OSError(f"{point} is listed in /etc/fstab, but nothing is mounted there")
            _make_folder(path.parent)
            with replacing(path) as aside, open(aside, "xb", opener=_open_private) as file:
                owners.give(aside)
                file.write(data)
                file.flush()
                system.sync_file(file.fileno())
                system.forget_cached(file.fileno(), 0, len(data))
            _sync_folder(path.parent)

    def delete(self, *names: str, check: Callable[[], None] = no_check) -> None:
        for path in map(self._path.joinpath, names):
            check()
            with self._explained("changed"), suppress(FileNotFoundError):
                path.unlink()
                _sync_folder(path.parent)

    def forget_folder(self, folder: str) -> None:
        with suppress(OSError):  # it is gone, or has a new file
            (self._path / folder).rmdir()

    def stop_retries(self) -> None:
        """A directory makes no retries."""

    @contextmanager
    def _explained(self, verb: str) -> Iterator[None]:
        try:
            self._require_directory()
            yield
            self._require_directory()  # or a file would seem to be missing
        except OSError as error:
            advice = (
                FREE_SPACE
                if error.errno in (errno.ENOSPC, errno.EDQUOT)
                else "Fix that, and try again."
            )
            raise StorageFailed(
                f"The backups in {self} cannot be {verb}: {error.strerror or error}. Finished"
                f" backups are not affected. {advice}",
                reason=error.strerror or str(error),
            ) from error

    def _require_directory(self) -> None:
        if self._must_exist and not self._path.is_dir():
            raise OSError("there is no such directory")


def _open_private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


def _make_folder(path: Path) -> None:
    if not path.is_dir():
        _make_folder(path.parent)
        owners.make_folders(path, 0o700)
        _sync_folder(path.parent)


def _sync_folder(path: Path) -> None:
    if system.has_file_modes():  # other systems cannot open a directory
        descriptor = system.open_directory(path)
        try:
            system.sync_file(descriptor)
        except OSError as error:
            if error.errno != errno.EINVAL:  # some network file systems have no such sync
                raise
        finally:
            os.close(descriptor)
