"""`node.run`: identifies the process that runs a node, for commands that stop it.

The command that starts the process writes the file first, so that even a process that has just
started can be stopped. Then the process writes it itself.

The idea: the file is only a hint. The lock on the directory decides which process may run a node.
The file says which process to signal, and `processes` checks that it is the right one. A copy
of a running node's directory has the file too, and must never lead to that node's process.
"""

from __future__ import annotations

import contextlib
import os
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import msgspec

from aegis_cluster.errors import AegisError
from aegis_cluster.host import owners
from aegis_cluster.node.processes import ProcessIdentity, is_alive, user_of_file
from aegis_cluster.node_config import load_node_config

RUN_NAME: Final = "node.run"


class RunFile(msgspec.Struct, frozen=True, kw_only=True):
    """The content of `node.run`."""

    pid: int
    created: float
    ticks: int | None = None
    """The start time in clock ticks since boot. Release 0.1.0 does not write this field."""
    group: int
    marker: str = msgspec.field(name="config")  # the path of the node's configuration file
    boot_id: str
    """Identifies the supervisor's start; empty until it has written the file itself."""
    started: str
    """The start time in ISO 8601, UTC."""

    @property
    def mark(self) -> ProcessIdentity:
        """The values that identify the process, even if its pid is reused."""
        return ProcessIdentity(self.pid, self.created, self.group, self.marker, self.ticks)


def write_run_file(directory: Path, mark: ProcessIdentity, *, boot_id: str) -> None:
    """Write the file. Readers see either the old or the new content, never a part."""
    started = datetime.now(UTC).isoformat(timespec="seconds")
    content = RunFile(**mark._asdict(), boot_id=boot_id, started=started)
    # Separate temporary files, because a node and the command that started it may write at the same
    # time.
    writer = "node" if boot_id else "starter"
    temporary = directory / f"{RUN_NAME}.{writer}.tmp"
    temporary.write_bytes(msgspec.json.format(msgspec.json.encode(content), indent=2) + b"\n")
    owners.give(temporary)
    temporary.replace(directory / RUN_NAME)


def read_run_file(directory: Path) -> RunFile | None:
    """Return the content of the file, or None if it is missing or malformed."""
    try:
        return msgspec.json.decode((directory / RUN_NAME).read_bytes(), type=RunFile)
    except OSError, msgspec.MsgspecError:
        return None


def running_process(directory: Path) -> ProcessIdentity | None:
    """Return the mark of the process that runs this directory's node, or None if none does."""
    run = _running(directory)
    return None if run is None else run.mark


def _running(directory: Path) -> RunFile | None:
    run = read_run_file(directory)
    if run is None or not is_alive(run.mark):
        return None
    with contextlib.suppress(AegisError, OSError):  # its file may have moved with the directory
        theirs = load_node_config(Path(run.marker)).data
        other = None if theirs.samefile(directory) else read_run_file(theirs)
        if other is not None and other.pid == run.pid:
            return None
    return run


def remove_run_file(directory: Path) -> None:
    """Remove the file, after the node has stopped."""
    with contextlib.suppress(FileNotFoundError):
        os.unlink(directory / RUN_NAME)


def holder_of(directory: str, lock: str) -> str | None:
    """Describe the process that uses this directory; None if none is found.

    lock: the name of the file that it keeps open.
    """
    run = _running(Path(directory))
    if run is not None:
        return f"process {run.mark.pid} (`aegis node run`, since {run.started})"
    user = user_of_file(f"{directory}/{lock}")
    if user is None:
        return None
    pid, name = user
    if pid == os.getpid():
        return f"another engine of this process ({pid}), to which the application still refers"
    return f"process {pid} (`{name}`)"
