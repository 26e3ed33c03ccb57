"""Control groups below that of this process, so that no limit of the machine changes.

They need root, and version 1 of cgroups.
"""

from __future__ import annotations

import os
import time
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

ROOT: Final = Path("/sys/fs/cgroup")
_REMOVAL_S: Final = 60.0


def own_groups() -> dict[str, Path]:
    """The folder of this process's group, by the controllers of its hierarchy; "" is version 2."""
    groups = {}
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        folder = ROOT / (controllers.removeprefix("name=") or "unified") / path.lstrip("/")
        if folder.is_dir():
            groups[controllers] = folder
    return groups


def can_be_made() -> bool:
    return ROOT.exists() and os.access(own_groups().get("memory", ROOT / "none"), os.W_OK)


@contextmanager
def child_group(parent: Path, name: str) -> Iterator[Path]:
    """Create a group, and remove it with all below it once their processes have ended."""
    group = parent / f"aegis-{os.getpid()}-{name}"
    group.mkdir()
    try:
        for file in ("cpuset.cpus", "cpuset.mems"):
            if (group / file).exists():
                (group / file).write_text((parent / file).read_text())
        yield group
    finally:
        deadline = time.monotonic() + _REMOVAL_S
        while not _removed(group):
            if time.monotonic() > deadline:
                raise RuntimeError(f"{group} still has processes.")
            time.sleep(0.1)


def _removed(group: Path) -> bool:
    try:
        for folder, _, _ in os.walk(group, topdown=False):
            os.rmdir(folder)
    except OSError:
        return False
    return True


def within(groups: Iterable[Path]) -> list[str]:
    """The beginning of a command line whose rest runs in these groups."""
    joins = "".join(f"echo $$ > '{group}/cgroup.procs'; " for group in groups)
    return ["sh", "-ec", f'{joins}exec "$@"', "sh"]
