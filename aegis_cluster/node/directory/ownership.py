"""Who may use an embedded node's directory: its owner, and root, whose files the owner gets."""

from __future__ import annotations

import os
import shlex
import tempfile
from contextlib import suppress

from aegis_cluster.errors import ConfigError
from aegis_cluster.host import owners, system
from aegis_cluster.node.directory.identity import FILE_SYSTEM_ENTRIES, IDENTITY_NAME, has_data
from aegis_cluster.storage.files.checked_file import TEMPORARY_SUFFIX


def is_root_in_user_directory(directory: str) -> bool:
    """Whether this is root in another user's directory. Raises `ConfigError` for any other user,
    who could not give its files to the owner."""
    try:
        # The identity file, which has the node's ids, decides who the owner is.
        owner = owners.owner_of(directory, IDENTITY_NAME)
    except OSError:
        return False
    if owner in (0, system.effective_user()):
        return False
    if system.is_root():
        return True
    may_have_data = has_data(directory) or not os.access(directory, os.X_OK)
    if may_have_data and not _makes_files_of(owner, directory):
        name = system.user_name(owner)
        raise ConfigError(
            f"{directory} belongs to the user {name}, who could no longer open it after this"
            f" process. Run it as {name}, or take the directory over: {_chown(directory)}.",
            path=directory,
        )
    return False


def _makes_files_of(owner: int, directory: str) -> bool:
    """Some file systems give every file to one user, whoever creates it."""
    with suppress(OSError), tempfile.TemporaryFile(suffix=TEMPORARY_SUFFIX, dir=directory) as file:
        return os.fstat(file.fileno()).st_uid == owner
    return False


def require_own_files(directory: str) -> None:
    """Raise `ConfigError` if another user has left a file that this one cannot use."""
    for parent, folders, files in os.walk(directory):
        folders[:] = [name for name in folders if name not in FILE_SYSTEM_ENTRIES]
        for path in (os.path.join(parent, name) for name in (*folders, *files)):
            with suppress(OSError):
                owner = os.lstat(path).st_uid
                if owner != system.effective_user() and not os.access(path, os.R_OK | os.W_OK):
                    raise ConfigError(
                        f"{path} belongs to the user {system.user_name(owner)}, so this process"
                        f" cannot use the directory. Take it over: {_chown(directory)}.",
                        path=directory,
                    )


def _chown(directory: str) -> str:
    return f"`sudo chown -R {system.user_name(system.effective_user())} {shlex.quote(directory)}`"
