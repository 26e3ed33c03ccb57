"""A database server for tests, as an ordinary process with its own data directory.

These servers refuse to run as root; if we are root, they run as another user.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, ClassVar, Final

import psutil

from aegis_cluster.errors import SourceUnavailable
from aegis_cluster.host import system
from aegis_cluster.host.process_tree import ProcessTree

USER: Final = "nobody"
"""The user who runs the server if we are root."""
START_S: Final = 60.0
STOP_S: Final = 60.0


def runner() -> dict[str, Any]:
    """The arguments for `subprocess` that choose the user who runs the server's programs."""
    return {"user": USER} if system.is_root() else {}


class DatabaseServer:
    """A server that can be started and stopped; its data stays in `directory`."""

    _crash: ClassVar = system.SIGKILL
    _stop: ClassVar = signal.SIGTERM

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._process: subprocess.Popen[bytes] | None = None

    def _command(self) -> list[str | Path]:
        """The server's program and its options."""
        raise NotImplementedError

    def _answers(self) -> bool:
        """Whether the server accepts connections."""
        raise NotImplementedError

    def start(self) -> None:
        """Start the server, and return when it accepts connections. Raises `SourceUnavailable`."""
        quiet = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
        self._process, self._tree = ProcessTree.new().start(
            self._command(), os.environ, cwd="/", **quiet, **runner()
        )
        deadline = time.monotonic() + START_S
        while not self._answers():
            if time.monotonic() > deadline or self._process.poll() is not None:
                raise SourceUnavailable(f"The server in {self.directory} does not start.")
            time.sleep(0.01)

    def kill(self) -> None:
        """End the server as a crash does, so that it writes nothing more to disk."""
        self._end(self._crash)

    def stop(self) -> None:
        """Shut the server down. Raises `subprocess.TimeoutExpired` if its clients keep it from
        ending; a note lists the remaining processes."""
        self._end(self._stop)

    def _end(self, how: signal.Signals) -> None:
        if self._process is not None:
            self._process.send_signal(how)
            try:
                self._process.wait(STOP_S)
            except subprocess.TimeoutExpired as error:
                left = psutil.Process(self._process.pid).children()
                command_lines = (" ".join(process.cmdline()).strip() for process in left)
                error.add_note("\n".join(("Processes that are left:", *command_lines)))
                raise
            self._tree.close()
            self._process = None


@contextmanager
def running[Server: DatabaseServer](make: Callable[[Path], Server]) -> Iterator[Server]:
    """Run a server in a temporary directory, and remove both at the end."""
    directory = Path(tempfile.mkdtemp(prefix="aegis-db-"))
    try:
        if system.is_root():
            system.give_to(USER, directory)
        server = make(directory)
        try:
            server.start()
            yield server
        finally:
            server.kill()
    finally:
        shutil.rmtree(directory, ignore_errors=True)
