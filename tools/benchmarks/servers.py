"""The server processes of another system. They end with the block that started them."""

from __future__ import annotations

import contextlib
import subprocess
from typing import TYPE_CHECKING

import psutil

from aegis_cluster.errors import Unavailable
from aegis_cluster.node.processes import wait_for_end

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from pathlib import Path

type Commands = Mapping[str, Sequence[str | Path]]
"""The programs to run with their arguments, by the name of the node."""


class Servers:
    """One process for each node, with its output in `directory/NAME.log`."""

    def __init__(self, directory: Path, commands: Commands) -> None:
        self._directory = directory
        self._commands = commands
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    def start(self) -> None:
        """Start the nodes that do not run. Each one leads a process group, so that Ctrl-C does not
        end it before its client."""
        for name, command in self._commands.items():
            if name not in self._processes or self._ended(name):
                with self._log(name).open("ab") as log:
                    self._processes[name] = subprocess.Popen(
                        command, stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                        start_new_session=True,
                    )  # fmt: skip

    def _ended(self, name: str) -> bool:
        """Whether a node has ended. Its first thread ends before the others, and only then can the
        process be waited for."""
        process = self._processes[name]
        if process.poll() is None and not wait_for_end([psutil.Process(process.pid)], 0):
            process.wait()
        return process.returncode is not None

    def _log(self, name: str) -> Path:
        return self._directory / f"{name}.log"

    def pid(self, name: str) -> int:
        """The process of a node."""
        return self._processes[name].pid

    def check(self) -> None:
        """Raise `Unavailable`, with the end of its log, if a node has ended."""
        for name, process in self._processes.items():
            if self._ended(name):
                said = self._log(name).read_text(encoding="utf-8", errors="replace")[-2_000:]
                raise Unavailable(f"{name} has ended with code {process.returncode}:\n{said}")

    def kill(self) -> None:
        """End all nodes."""
        for process in self._processes.values():
            process.kill()
        for process in self._processes.values():
            process.wait()


@contextlib.contextmanager
def running(directory: Path, commands: Commands) -> Iterator[Servers]:
    """Run a server for each command, by the name of its node, until the block ends."""
    servers = Servers(directory, commands)
    try:
        servers.start()
        yield servers
    finally:
        servers.kill()
