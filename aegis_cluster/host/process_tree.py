"""Ends the programs that a process has started, also after `kill -9` of all processes involved.

The kernel ties only a direct child to its parent (`orphans`). Its descendants are recognized by
their session, or by a variable that they inherit, if they have left the session.

As a program, this module is the *reaper*. It reads from a pipe which trees exist, and kills those
that are left when the pipe ends, which it does with its writer.
"""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Final, NamedTuple

import psutil

from aegis_cluster.host import children, system

_REAPER: Final = children.python_command(__name__, outlives_parent=True)
_POLL_S: Final = 0.01
_POLLS_MAX: Final = 1_000
"""A killed process that waits for a disk runs no more code, so the wait for its end is limited."""


class ProcessTree(NamedTuple):
    """A process with its descendants.

    variable: set in their environment.
    since_ticks: the earliest start time among them, in clock ticks since boot.
    session: the id of their session; 0 if they have none of their own.
    """

    variable: str
    since_ticks: int
    session: int = 0

    @classmethod
    def new(cls) -> ProcessTree:
        return cls(
            f"_AEGIS_TREE_{os.urandom(8).hex().upper()}", system.start_ticks(os.getpid()) or 0
        )

    def start(
        self, command: Sequence[str | os.PathLike[str]], env: Mapping[str, str], **options: Any
    ) -> tuple[children.Process, ProcessTree]:
        """Start the root in a session of its own. Returns it, and the tree with that session."""
        _reaper.announce(*self)
        env = {**env, self.variable: "1"}
        root = children.start(command, env=env, start_new_session=True, **options)
        tree = self._replace(since_ticks=system.start_ticks(root.pid) or 0, session=root.pid)
        _reaper.announce(*tree)
        return root, tree

    def members(self) -> Iterator[psutil.Process]:
        """Yield its running processes, without this one."""
        for pid in psutil.pids():
            if pid != os.getpid() and (system.start_ticks(pid) or 0) >= self.since_ticks:
                # On macOS, psutil raises `SystemError` for the environment of some processes.
                with suppress(psutil.Error, OSError, SystemError):
                    process = psutil.Process(pid)
                    in_session = self.session and system.session_of(pid) == self.session
                    if (in_session or self.variable in process.environ()) and runs(process):
                        yield process

    def kill(self) -> None:
        """Kill all its processes, and wait for their end."""
        if self.session:
            system.kill_rest_of_group(self.session)  # most of them, without a search
        for _ in range(_POLLS_MAX):
            if not kill_with_descendants(member.pid for member in self.members()):
                return
            time.sleep(_POLL_S)

    def close(self) -> None:
        """Let the reaper forget the tree."""
        _reaper.announce(self.variable)


@contextmanager
def guarded_descendants() -> Iterator[None]:
    """If this process is killed within the block, so is all that it has started there."""
    tree = ProcessTree.new()
    _reaper.announce(*tree)
    os.environ[tree.variable] = "1"
    try:
        yield
    finally:
        os.environ.pop(tree.variable, None)
        tree.close()


def kill_with_descendants(pids: Iterable[int]) -> bool:
    """Kill these processes and their descendants. Returns whether there were any."""
    stopped: list[psutil.Process] = []
    left = list(pids)
    while left:
        with suppress(psutil.Error):
            process = psutil.Process(left.pop())
            if process not in stopped and process.pid != os.getpid():
                process.suspend()  # or it could start another child meanwhile
                stopped.append(process)
                left += [child.pid for child in process.children()]
    for process in stopped:
        with suppress(psutil.Error):
            process.kill()
    return bool(stopped)


def runs(process: psutil.Process) -> bool:
    """Whether the process runs and is not a zombie. In a container, zombies may never be reaped.

    It looks like one as soon as its first thread has ended, but the last one closes its ports.
    """
    try:
        return process.is_running() and (
            process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1
        )
    except psutil.NoSuchProcess:
        return False


class _Reaper:
    """The pipe to this process's reaper, which is started on demand."""

    def __init__(self) -> None:
        self._pipe: int | None = None
        self._lock = threading.Lock()
        self._trees: dict[str, str] = {}

    def announce(self, variable: str, *numbers: int) -> None:
        """Announce a tree by its fields, or its end by its variable alone."""
        with self._lock:
            line = self._trees[variable] = " ".join([variable, *map(str, numbers)]) + "\n"
            if not numbers:
                del self._trees[variable]
            if self._pipe is not None:
                with suppress(OSError):  # somebody has killed the reaper
                    os.write(self._pipe, line.encode())
                    return
            if numbers:
                self._start()

    def _start(self) -> None:
        self._close()
        read_end, self._pipe = os.pipe()
        with open(read_end, "rb") as lines:
            reaper = children.start(
                _REAPER,
                stdin=lines,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )
            if system.CAN_FORK:
                reaper.wait()  # it goes on in a process that is not our child
            os.write(self._pipe, "".join(self._trees.values()).encode())

    def _close(self) -> None:
        if self._pipe is not None:
            os.close(self._pipe)
        self._pipe = None

    def forked(self) -> None:
        """Leave the pipe to the parent, with which it has to end."""
        self._close()
        self._lock = threading.Lock()
        self._trees = {}


_reaper: Final = _Reaper()
system.after_fork(_reaper.forked)


def _reap() -> None:
    system.leave_parent()
    trees = {}
    for variable, *numbers in map(str.split, sys.stdin):
        if numbers:
            trees[variable] = ProcessTree(variable, *map(int, numbers))
        else:
            trees.pop(variable, None)
    for tree in trees.values():
        tree.kill()


if __name__ == "__main__":
    _reap()
