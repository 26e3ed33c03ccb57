"""Finds the kind of file system that a directory is on."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

import psutil


def file_system_of(folder: Path) -> str:
    """Return a name such as "ext4"; "" if it is not known."""
    real = Path(os.path.realpath(folder))
    with suppress(OSError):
        mounts = {Path(each.mountpoint): each.fstype for each in psutil.disk_partitions(all=True)}
        return next((mounts[path] for path in (real, *real.parents) if path in mounts), "")
    return ""
