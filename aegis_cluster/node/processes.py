"""Recognises processes that we started, and ends them with all their children.

The idea: process ids are reused, so an id alone does not identify a process. It is ours if its id,
its start time and its command line agree with its run (pid) file. The start time is measured in
clock ticks since boot, because seconds since 1970 change when the clock is set. A *mark* is the
`ProcessIdentity` that records these.

The rule it protects: no signal is ever sent to a process that we did not start.
"""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Iterator
from typing import Final, NamedTuple

import psutil

from aegis_cluster.errors import Misuse, Unauthorized
from aegis_cluster.host import system
from aegis_cluster.host.process_tree import runs
from aegis_cluster.node.polling import tries_for

CREATED_TOLERANCE_SECONDS: Final = 2.0
"""The tolerance for marks without ticks, because the clock may be adjusted."""
_SEARCH_SECONDS: Final = 2.0
_NAMELESS_SECONDS: Final = 1.0
"""The longest time until a new process has its command line, on a busy machine."""


class ProcessIdentity(NamedTuple):
    """Identifies one process of this machine, even after its id is reused."""

    pid: int
    created: float
    """Seconds since 1970, from psutil."""
    group: int
    """The process group. Nodes started by `up` lead their own, so it equals `pid`."""
    marker: str
    """An argument that other programs do not have: the path of the node's file."""
    ticks: int | None = None
    """Clock ticks from boot to the start of the process. None if release 0.1.0 wrote the mark, or
    on a system without /proc.
    """


def process_identity(pid: int, marker: str) -> ProcessIdentity:
    """Return the mark of a running process: this one, or a child that was not reaped yet."""
    created = psutil.Process(pid).create_time()
    return ProcessIdentity(pid, created, system.group_of(pid), marker, system.start_ticks(pid))


def find(mark: ProcessIdentity) -> psutil.Process | None:
    """Return the process, or None if it has ended, is a zombie, or its id was reused.

    Call this before sending a signal, because a process that is ending has no command line.
    """
    try:
        process = psutil.Process(mark.pid)
        same = _began(process, mark) and mark.marker in _command_line(process)
    except psutil.Error:
        # It has ended or belongs to another user, so it is not ours.
        return None
    return process if same and runs(process) else None


def _began(process: psutil.Process, mark: ProcessIdentity) -> bool:
    """Whether the process started at the time in the mark."""
    ticks = None if mark.ticks is None else system.start_ticks(mark.pid)
    if ticks is not None:
        return ticks == mark.ticks
    return abs(process.create_time() - mark.created) <= CREATED_TOLERANCE_SECONDS


def _command_line(process: psutil.Process) -> list[str]:
    """Return the command line, which a new process may get only after a moment."""
    for _ in tries_for(_NAMELESS_SECONDS):
        if (words := process.cmdline()) or not runs(process):
            break
    return words


def user_of_file(path: str) -> tuple[int, str] | None:
    """The id and the name of a process that has a file open, this one only if no other has; None
    if there is none among those that this user may see, or if the search takes too long."""
    if not os.path.exists(path):
        return None
    path = os.path.realpath(path)
    deadline = time.monotonic() + _SEARCH_SECONDS
    for pid in sorted(psutil.pids(), key=lambda pid: (pid == os.getpid(), -pid)):
        if time.monotonic() > deadline and pid != os.getpid():
            continue
        with contextlib.suppress(psutil.Error, OSError):
            process = psutil.Process(pid)
            if any(file.path == path for file in process.open_files()):
                return pid, process.name()
    return None


def is_alive(mark: ProcessIdentity) -> bool:
    """Whether the process still runs."""
    return find(mark) is not None


def terminate(process: psutil.Process, *, at_once: bool = False) -> None:
    """Ask a process to stop. Does nothing if it has already ended.

    at_once: send a second request, which asks a supervisor not to wait for leaders to hand over.
        It is another signal, because two equal pending signals count as one.

    Raises `Unauthorized` for another user's process.
    """
    with _permitted(process.pid), contextlib.suppress(psutil.NoSuchProcess):
        process.send_signal(signal.SIGTERM)
        if at_once:
            process.send_signal(signal.SIGINT)


def kill(mark: ProcessIdentity, timeout_ms: int) -> bool:
    """Kill the process and its children at the same time. Returns whether it was running.

    Returns when all of them have ended, so that their ports and files are free. Raises
    `Unauthorized` for another user's process.
    """
    process = find(mark)
    if process is None:
        return False
    if mark.pid == os.getpid():
        raise Misuse("a process does not kill itself here", pid=mark.pid)
    ending = _with_children(process)
    with _permitted(mark.pid):
        if _leads_its_group(mark):
            system.signal_group(mark.group, "SIGKILL")
        else:
            # It shares a group with other processes, so only it is killed; its child processes then
            # end by themselves (see `orphans`).
            process.kill()
    wait_for_end(ending, timeout_ms)
    return True


def suspend(mark: ProcessIdentity, *, is_paused: bool) -> None:
    """Let the process and its children stand still, or go on."""
    if (process := find(mark)) is not None:
        for member in _with_children(process):
            with contextlib.suppress(psutil.NoSuchProcess):
                if is_paused:
                    member.suspend()
                else:
                    member.resume()


@contextlib.contextmanager
def _permitted(pid: int) -> Iterator[None]:
    try:
        yield
    except (PermissionError, psutil.AccessDenied) as error:
        reason = f"Process {pid} belongs to another user; end it as that user."
        raise Unauthorized(reason, pid=pid) from error


def wait_for_end(processes: list[psutil.Process], timeout_ms: int) -> list[psutil.Process]:
    """Wait until all processes have ended. Returns those that still run after the time limit."""
    for _ in tries_for(timeout_ms / 1000):
        if not (processes := list(filter(runs, processes))):
            break
    return processes


def _with_children(process: psutil.Process) -> list[psutil.Process]:
    try:
        return [process, *process.children(recursive=True)]
    except psutil.NoSuchProcess:
        return [process]


def _leads_its_group(mark: ProcessIdentity) -> bool:
    try:
        return mark.group == mark.pid == system.group_of(mark.pid)
    except ProcessLookupError:
        return False
