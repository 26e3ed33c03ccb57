"""The limits of this process's control group: those of its container, or of its service.

Both versions of cgroups are read. A limit of an enclosing group holds too, so the lowest counts.
Where there are no such files, there is no limit.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import Final

from aegis_cluster.host import system

_NO_LIMIT: Final = 1 << 60
"""Version 1 writes a number close to 2**63 for no limit."""


class Cgroup:
    """The control group of this process.

    root: the directory with `proc` and `sys`.
    """

    def __init__(self, root: Path = Path("/")) -> None:
        self._root = root

    def memory_bytes(self) -> int | None:
        """The memory above which the kernel kills or slows down its processes."""
        names = ("memory.max", "memory.high", "memory.limit_in_bytes")
        words = (
            word
            for folder in self._folders("memory")
            for name in names
            for word in _words(folder / name)
        )
        limits = (int(word) for word in words if word.isdecimal())
        return min((limit for limit in limits if limit < _NO_LIMIT), default=None)

    def cores(self) -> float:
        """The processors that it can keep busy, which may be a fraction."""
        limits: list[float] = [system.usable_processors()]
        for folder in self._folders("cpu"):
            names = ("cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us")
            words = [word for name in names for word in _words(folder / name)]
            if len(words) == 2 and all(map(str.isdecimal, words)):
                limits.append(int(words[0]) / int(words[1]))
        return min(limits)

    def memory_kills(self) -> int:
        """How many of its processes the kernel has killed for lack of memory."""
        for folder in self._folders("memory"):
            words = _words(folder / "memory.events") + _words(folder / "memory.oom_control")
            if "oom_kill" in words:
                return int(words[words.index("oom_kill") + 1])
        return 0

    def _folders(self, controller: str) -> Iterator[Path]:
        """The folder of its group, then those of the enclosing groups that it can see."""
        memberships = [line.split(":", 2) for line in _lines(self._root / "proc/self/cgroup")]
        paths = {name: path for _, names, path in memberships for name in names.split(",")}
        is_first_version = controller in paths
        group_path = PurePosixPath(paths.get(controller) or paths.get("", "/"))
        for line in _lines(self._root / "proc/self/mountinfo"):
            _, _, _, top, mounted_at, *_, kind, _, options = line.split(" ")
            has_controller = kind == "cgroup" and controller in options.split(",")
            if (
                has_controller if is_first_version else kind == "cgroup2"
            ) and group_path.is_relative_to(top):
                inner = group_path.relative_to(top)
                for group in (inner, *inner.parents):
                    yield self._root / mounted_at.lstrip("/") / group


def _lines(file: Path) -> list[str]:
    with suppress(OSError):
        return [line for line in file.read_text(errors="replace").split("\n") if line]
    return []


def _words(file: Path) -> list[str]:
    return [word for line in _lines(file) for word in line.split()]
