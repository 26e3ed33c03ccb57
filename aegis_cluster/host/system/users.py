"""System calls for users, groups and the owners of files."""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from typing import TYPE_CHECKING

from aegis_cluster.host.system import optional
from aegis_cluster.host.system.files import open_directory

if TYPE_CHECKING:
    from pathlib import Path


def user_id() -> str:
    """The user of this process, as a part of a file's name."""
    if hasattr(os, "getuid"):
        return str(os.getuid())
    return "".join(filter(str.isalnum, os.environ.get("USERNAME", ""))) or "user"


def has_file_modes() -> bool:
    """Whether a file's mode says who may read it. On Windows, every mode allows it to all."""
    return hasattr(os, "getuid")


def is_in_group(group: int) -> bool:
    """Whether this process belongs to a group. Only where `has_file_modes`."""
    return group == os.getegid() or group in os.getgroups()


def is_root() -> bool:
    return hasattr(os, "geteuid") and os.geteuid() == 0


def effective_user() -> int:
    """The number of the user who owns the files that this process creates."""
    return os.geteuid() if hasattr(os, "geteuid") else 0


def user_name(user: int) -> str:
    """The name of a user, or its number if it has none."""
    with suppress(KeyError, AttributeError):
        return str(optional.pwd.getpwuid(user).pw_name)
    return str(user)


def give_entry(folder: str, name: str, like: os.stat_result | None = None) -> None:
    """Give root's entry of a folder to the owner of `like`, by default that of the folder. No link
    can make it give away a file that is elsewhere. Raises `OSError`."""
    descriptor = open_directory(folder)
    try:
        owner = like or os.fstat(descriptor)
        if not owner.st_uid or owner.st_mode & stat.S_ISVTX:  # such a folder is everybody's
            return
        entry = os.lstat(name, dir_fd=descriptor)
        if not entry.st_uid and (entry.st_nlink == 1 or stat.S_ISDIR(entry.st_mode)):
            os.chown(name, owner.st_uid, owner.st_gid, dir_fd=descriptor, follow_symlinks=False)
    finally:
        os.close(descriptor)


def give_to(user: str, path: Path) -> None:
    """Make a user the owner of a file. Only root can."""
    entry = optional.required_for_nodes(optional.pwd, "getpwnam")(user)
    os.chown(path, entry.pw_uid, entry.pw_gid)
