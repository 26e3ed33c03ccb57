"""Finds the archive that a user has named."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final

from aegis_cluster.archives.archive import Archive, Directory
from aegis_cluster.archives.object_store import SCHEMES, ObjectStore
from aegis_cluster.errors import ConfigError

_URL: Final = re.compile(rf"\s*([a-z][a-z0-9+]+:/|({'|'.join(SCHEMES)})(:|//))", re.IGNORECASE)
"""A URL, also a mistyped one such as `s3:/bucket`, which must not become a local folder."""


def open_archive(location: str | os.PathLike[str], *, must_exist: bool = False) -> Archive:
    """Return the archive at a path, or at a URL like s3://bucket/path. Raises `ConfigError`.

    must_exist: see `Directory`.
    """
    text = os.fspath(location) if isinstance(location, str | os.PathLike) else ""
    if not text.removeprefix("file://") or "\0" in text:
        raise ConfigError(
            f"{location!r} is no place for backups. Name a directory, or an object store such as"
            " s3://bucket/prefix."
        )
    if (path := directory_of(text)) is None:
        return ObjectStore(text)
    return Directory(path, must_exist=must_exist)


def directory_of(location: str) -> Path | None:
    """Return the path that a location names; None if it is a URL."""
    text = location.removeprefix("file://")
    return None if _URL.match(text) else Path(os.path.expanduser(text))
