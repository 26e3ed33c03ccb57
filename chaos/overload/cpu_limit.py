"""Limits the CPU time of shards as a container does, with a cgroup for each. It needs root."""

from __future__ import annotations

import os
import threading
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import psutil

if TYPE_CHECKING:
    from collections.abc import Iterator

CGROUPS: Final = Path("/sys/fs/cgroup")
PERIOD_US: Final = 100_000
LOOK_S: Final = 0.5


def _root() -> Path:
    return CGROUPS / "cpu" if (CGROUPS / "cpu").is_dir() else CGROUPS


def is_possible() -> bool:
    """Whether this process may create cgroups with a limit of CPU time."""
    enabled = CGROUPS / "cgroup.subtree_control"
    has_cpu = _root() != CGROUPS or (enabled.exists() and "cpu" in enabled.read_text().split())
    return has_cpu and os.access(_root(), os.W_OK)


def _shards_in(directory: Path) -> Iterator[int]:
    for process in psutil.process_iter(["cmdline"]):
        words = " ".join(process.info["cmdline"] or ())
        if "shard_main" in words and f"{directory}{os.sep}" in words:
            yield process.pid


def _confine(pid: int, group: Path, share: float) -> None:
    group.mkdir()
    quota_us = round(share * PERIOD_US)
    if _root() == CGROUPS:
        (group / "cpu.max").write_text(f"{quota_us} {PERIOD_US}")
    else:
        (group / "cpu.cfs_period_us").write_text(str(PERIOD_US))
        (group / "cpu.cfs_quota_us").write_text(str(quota_us))
    with suppress(ProcessLookupError):
        (group / "cgroup.procs").write_text(str(pid))


def _release(group: Path) -> None:
    for pid in (group / "cgroup.procs").read_text().split():
        with suppress(ProcessLookupError):
            (_root() / "cgroup.procs").write_text(pid)
    group.rmdir()


@contextmanager
def limited(directory: Path, share: float) -> Iterator[None]:
    """Give each shard of the cluster in this directory a share of one core, also later ones."""
    groups: dict[int, Path] = {}
    ended = threading.Event()

    def confine_new() -> None:
        for pid in set(_shards_in(directory)) - groups.keys():
            groups[pid] = _root() / f"aegis-shard-{pid}"
            _confine(pid, groups[pid], share)

    def follow() -> None:
        while not ended.wait(LOOK_S):
            confine_new()

    confine_new()
    if not groups:
        raise RuntimeError(f"No shard of {directory} was found, so none is limited.")
    follower = threading.Thread(target=follow)
    follower.start()
    try:
        yield
    finally:
        ended.set()
        follower.join()
        for group in groups.values():
            _release(group)
