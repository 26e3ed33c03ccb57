"""Finds the file system that a directory is on, or should be on."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path

FSTAB = Path("/etc/fstab")


def file_system_of(folder: Path) -> str:
    """Return a name such as "ext4"; "" if it is not known."""
    real = Path(os.path.realpath(folder))
    with suppress(OSError):
        mounts = _mounts()
        return next((mounts[path] for path in (real, *real.parents) if path in mounts), "")
    return ""


def missing_mount_of(folder: Path) -> Path | None:
    """Return the mount point that `FSTAB` lists for a directory, if nothing is mounted there."""
    real = Path(os.path.realpath(folder))
    with suppress(OSError):
        lines = (line.split() for line in os.fsdecode(FSTAB.read_bytes()).splitlines())
        points = (it[1] for it in lines if it[1:] and it[0][0] != "#" and it[1].startswith("/"))
        # A space is written as \040.
        listed = {Path(re.sub(r"\\([0-7]{3})", lambda it: chr(int(it[1], 8)), p)) for p in points}
        above = [path for path in (real, *real.parents) if path != path.parent]
        if listed.intersection(above):
            mounts = _mounts()
            nearest = next(path for path in above if path in listed or path in mounts)
            return None if nearest in mounts else nearest
    return None


def _mounts() -> dict[Path, str]:
    import psutil

    return {Path(each.mountpoint): each.fstype for each in psutil.disk_partitions(all=True)}
