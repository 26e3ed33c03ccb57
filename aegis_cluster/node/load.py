"""Measures the load of a node's processes, machine and disk with psutil.

The idea: measuring once a second is cheap (a few reads of /proc) and never fails. If a process has
ended or a disk does not respond, its figures are missing. The use of processors is measured since
the previous call.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import psutil

if TYPE_CHECKING:
    from pathlib import Path


def machine_load(directory: Path) -> dict[str, Any]:
    """Return the load of the machine: processor use in percent of all processors, memory and the
    disk of this directory in bytes."""
    memory = psutil.virtual_memory()
    load: dict[str, Any] = {
        "cpu_percent": psutil.cpu_percent(None),
        "memory_bytes": memory.total,
        "memory_free_bytes": memory.available,
    }
    try:
        disk = psutil.disk_usage(str(directory))
    except OSError:
        return load
    return load | {"disk_bytes": disk.total, "disk_free_bytes": disk.free}


def process_load(process: psutil.Process) -> dict[str, Any]:
    """Return a process's use of one processor in percent, and its memory in bytes. The result is
    empty if the process has ended."""
    try:
        with process.oneshot():
            cpu_percent = process.cpu_percent(None)
            return {"cpu_percent": cpu_percent, "memory_bytes": process.memory_info().rss}
    except psutil.Error:
        return {}
