"""System calls for files: syncs, positioned reads and writes, locks, and the descriptor limit."""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import ConfigError
from aegis_cluster.host.system import optional

if TYPE_CHECKING:
    from pathlib import Path

    Buffer = bytes | bytearray | memoryview


_NO_FULL_SYNC: Final = (errno.ENOTSUP, errno.EINVAL, errno.ENOTTY)
"""The errors of file systems on macOS that cannot flush their drive, such as those of a network."""
_SYNC_FILE_RANGE_WRITE: Final = 2
"""The flag that starts a write, without the flags that wait. They would take the report of an error
away from `sync_data`."""


def sync_file(descriptor: int) -> None:
    """Return once a file or directory survives a power loss. On macOS, `fsync` leaves the bytes in
    the drive's cache."""
    full_sync = getattr(optional.fcntl, "F_FULLFSYNC", None)
    if full_sync is not None:
        try:
            optional.fcntl.fcntl(descriptor, full_sync)
            return
        except OSError as error:
            if error.errno not in _NO_FULL_SYNC:
                raise
    os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """Like `sync_file`, but a file's times and a smaller size need not be written."""
    # `hasattr` is slow for a name that a module lacks.
    if hasattr(os, "fdatasync") and "F_FULLFSYNC" not in getattr(optional.fcntl, "__dict__", ()):
        os.fdatasync(descriptor)
    else:
        sync_file(descriptor)


def start_sync(descriptor: int) -> None:
    """Let the disk begin with a file's written bytes, if the system takes such a hint."""
    begin = optional.c_function("sync_file_range")
    if begin is not None:
        begin(descriptor, _whole_file(), _whole_file(), _SYNC_FILE_RANGE_WRITE)


@cache
def _whole_file() -> object:
    import ctypes

    return ctypes.c_int64(0)


def open_directory(path: str | Path) -> int:
    """Return a descriptor with which a directory can be synced or locked."""
    return os.open(path, os.O_RDONLY | optional.required_for_nodes(os, "O_DIRECTORY"))


def read_at(descriptor: int, size: int, position: int) -> bytes:
    """Read up to `size` bytes. Several threads may use the descriptor."""
    data: bytes = optional.required_for_nodes(os, "pread")(descriptor, size, position)
    return data


def write_at(descriptor: int, buffers: Sequence[Buffer], position: int) -> int:
    """Write buffers one after the other. Returns the number of bytes, which may be too few."""
    if len(buffers) > 1 and hasattr(os, "pwritev"):
        return os.pwritev(descriptor, buffers, position)
    data = buffers[0] if len(buffers) == 1 else b"".join(buffers)
    written: int = optional.required_for_nodes(os, "pwrite")(descriptor, data, position)
    return written


def reserve_space(descriptor: int, start: int, end: int) -> bool:
    """Give a file space on the disk without writing it. Returns False if the system cannot."""
    if not hasattr(os, "posix_fallocate"):
        return False
    os.posix_fallocate(descriptor, start, end - start)
    return True


def forget_cached(descriptor: int, start: int, end: int) -> None:
    """Let a range of a file leave the page cache, if the system takes such a hint."""
    if hasattr(os, "posix_fadvise"):
        os.posix_fadvise(descriptor, start, end - start, os.POSIX_FADV_DONTNEED)


def anonymous_file() -> int:
    """Return the descriptor of a file without a name. On Linux it needs no writable directory."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create("aegis")
    import tempfile

    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())


def try_lock(descriptor: int, *, shared: bool = False) -> bool:
    """Lock a file until the descriptor is closed, or its process ends in any way. Returns False if
    another descriptor has the lock. Windows has no shared locks."""
    if optional.fcntl is not None:
        try:
            optional.fcntl.flock(
                descriptor,
                (optional.fcntl.LOCK_SH if shared else optional.fcntl.LOCK_EX)
                | optional.fcntl.LOCK_NB,
            )
        except BlockingIOError:
            return False
        return True
    if optional.msvcrt is None:
        raise ConfigError("This Python cannot lock files: it has neither fcntl nor msvcrt.")
    try:
        optional.msvcrt.locking(descriptor, optional.msvcrt.LK_NBLCK, 1)
    except PermissionError:
        return False
    return True


def unlock(descriptor: int) -> None:
    optional.required_for_nodes(optional.fcntl, "flock")(
        descriptor, optional.required_for_nodes(optional.fcntl, "LOCK_UN")
    )


@contextmanager
def short_path(directory: str) -> Iterator[str]:
    """Yield another path of a directory, since that of a socket has at most 103 bytes."""
    descriptor = open_directory(directory)
    try:
        if os.path.isdir(path := f"/proc/self/fd/{descriptor}"):
            yield path
            return
        import shutil
        import tempfile

        # A `TemporaryDirectory` would also be deleted at the exit of a forked child.
        owner = os.getpid()
        folder = tempfile.mkdtemp(prefix="aegis-", dir="/tmp")
        try:
            os.symlink(directory, f"{folder}/d")
            yield f"{folder}/d"
        finally:
            if os.getpid() == owner:
                shutil.rmtree(folder, ignore_errors=True)
    finally:
        os.close(descriptor)


def drop_local_sockets(endings: tuple[str, ...]) -> None:
    """Let go of this process's Unix sockets at or to paths with these endings. Their numbers stay
    taken, so that their owners close nothing else."""
    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in map(int, os.listdir("/dev/fd")):
        with suppress(OSError):
            # With this flag, a default timeout does not make the socket non-blocking.
            handle = socket.socket(type=getattr(socket, "SOCK_NONBLOCK", -1), fileno=descriptor)
            try:
                if str(handle.getsockname() or handle.getpeername()).endswith(endings):
                    os.dup2(null, descriptor, inheritable=False)
            finally:
                handle.detach()
    os.close(null)


# ---- the limit of open files

_UNLIMITED_FILES: Final = 2**20
_MACOS_FILES_MAX: Final = 10_240
"""OPEN_MAX, which macOS always grants, though its hard limit is "unlimited"."""


def open_files() -> int | None:
    """The number of this process's descriptors; None if none is left to look with."""
    with suppress(OSError):
        if count := os.stat("/proc/self/fd").st_size:  # since Linux 6.2, without a list of all
            return count + 1
    try:
        return len(os.listdir("/dev/fd"))
    except OSError:
        return None


def open_files_limit() -> int:
    """The number of descriptors that this process may have now."""
    if optional.resource is None:
        return _UNLIMITED_FILES
    return _as_count(optional.resource.getrlimit(optional.resource.RLIMIT_NOFILE)[0])


def raise_open_files_limit(wanted: int | None = None) -> int:
    """Raise the limit to `wanted`, or as close to it as the system allows; None: as far as it goes.
    Returns the limit."""
    limit = open_files_limit()
    if optional.resource is None:
        return limit
    hard = optional.resource.getrlimit(optional.resource.RLIMIT_NOFILE)[1]
    asked = _as_count(hard) if wanted is None else min(wanted, _as_count(hard))
    while asked > limit:
        with suppress(OSError, ValueError):
            optional.resource.setrlimit(optional.resource.RLIMIT_NOFILE, (asked, hard))
            return asked
        asked = max(asked // 2, _MACOS_FILES_MAX) if asked > _MACOS_FILES_MAX else asked // 2
    return limit


def _as_count(limit: int) -> int:
    return _UNLIMITED_FILES if limit == optional.resource.RLIM_INFINITY else limit
