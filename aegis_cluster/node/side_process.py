"""A process that runs beside the shards of a node: a gateway, or the cluster view.

The idea: one thread starts it, copies its output to the log, and starts it again when it ends.

The rules it protects:
- It never outlives this process (`orphans`), also after `kill -9`.
- One that crashes does not affect the shards. One with wrong settings ends the node at its first
  start, as a shard does, because a loop of restarts would hide the reason.
"""

from __future__ import annotations

import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Final

from aegis_cluster.host import children
from aegis_cluster.node.supervision import EXIT_CONFIG, exit_reason, new_restarts

STOP_S: Final = 1.0


class SupervisedProcess(ABC):
    """Runs one program from `start` to `end`.

    notify: writes a line to the log.
    """

    def __init__(self, name: str, notify: Callable[[str], None]) -> None:
        self._name = name
        self._notify = notify
        self.failure: str | None = None
        """How it has last ended by itself, with its last line of output."""
        self.on_death: Callable[[str, int], None] = lambda _name, _code: None
        """Is called with its name and exit code whenever it ends by itself."""
        self._last_line = ""
        self._give_up: Callable[[str], None] = notify
        self._lock = threading.Lock()
        """Held while the process is started or ended, and for nothing else."""
        self._process: children.Process | None = None
        self._is_ending = threading.Event()
        # The kernel ends the process with this thread; see `orphans`.
        self._thread = threading.Thread(target=self._run, daemon=True, name=name)

    @abstractmethod
    def _spawn(self) -> children.Process:
        """Start the process, by `children.start_server`."""

    def start(self, give_up: Callable[[str], None]) -> None:
        """Start the process, and start it again whenever it ends.

        give_up: is called with the reason, in another thread, if another start would not help.
        """
        self._give_up = give_up
        self._thread.start()

    def terminate(self) -> None:
        """Ask the process to end, and do not start it again."""
        with self._lock:
            self._is_ending.set()
            if self._process is not None:
                self._process.terminate()

    def end(self) -> None:
        """End the process, and wait for that."""
        self.terminate()
        if self._process is not None:
            children.wait_or_kill(self._process, STOP_S)
        if self._thread.is_alive():
            self._thread.join()

    # ---- the thread

    def _run(self) -> None:
        restarts = new_restarts()
        while not self._is_ending.is_set():
            started = time.monotonic()
            code = self._run_once()
            lived_s = time.monotonic() - started
            if self._is_ending.is_set():
                return
            self.on_death(self._name, code)
            why = f"{self._name} {exit_reason(code)}"
            self.failure = f"{why}: {self._last_line}" if self._last_line else why
            if code == EXIT_CONFIG and not restarts.failures:
                self._give_up(why)
                return
            delay_s = restarts.pause_s(lived_s)
            self._notify(f"{why} after {lived_s:.1f} s; it starts again in {delay_s:.1f} s")
            self._is_ending.wait(delay_s)

    def _run_once(self) -> int:
        """Run the process, and return its exit code."""
        with self._lock:
            if self._is_ending.is_set():
                return 0
            try:
                self._process = self._spawn()
            except OSError as error:  # out of memory, for example
                self._hear(f"{self._name} cannot be started: {error}")
                return 1
        return children.follow(self._process, self._hear)

    def _hear(self, line: str) -> None:
        self._last_line = line.strip().rpartition("\n")[2].strip() or self._last_line
        self._notify(line)


def end_all(processes: Sequence[SupervisedProcess]) -> None:
    """End all processes at the same time."""
    for process in processes:
        process.terminate()
    for process in processes:
        process.end()
