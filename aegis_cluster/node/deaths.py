"""`node.deaths`: the processes of a node that have lately ended without being asked to.

The idea: the supervisor starts them again within a second, and soon nothing else shows that they
died. It notes each death in a file, which outlives the supervisor too; shards report its content.
"""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from aegis_cluster.host import owners
from aegis_cluster.host.control_group import Cgroup
from aegis_cluster.node.supervision import exit_reason

if TYPE_CHECKING:
    from pathlib import Path

DEATHS_NAME: Final = "node.deaths"
NEW_DEATHS_NAME: Final = "node.deaths.new"
KEPT: Final = 20
RECENT_MS: Final = 24 * 3_600_000
_SIGKILL: Final = -9
_ASKED: Final = (0, -1, -2, -15)
"""A terminal or a service manager sends SIGHUP, SIGINT or SIGTERM to all processes at once."""
_SAME_MOMENT_MS: Final = 5_000
"""A process that is killed this soon after the kernel has counted a kill was its victim."""


class Death(msgspec.Struct, frozen=True):
    """The end of a process of the node.

    why: continues a sentence that begins with the process.
    """

    process: str
    at_ms: int
    why: str
    for_memory: bool = False


class ProcessExitLog:
    """Writes the file. Any thread may call it."""

    def __init__(self, directory: Path, group: Cgroup | None = None) -> None:
        self._directory = directory
        self._group = group or Cgroup()
        self._lock = threading.Lock()
        self._kills = self._group.memory_kills()
        self._last_kill_ms = 0

    def poll(self) -> None:
        """Follow the kernel's count of kills. Call this about once a second."""
        with self._lock:
            if (kills := self._group.memory_kills()) > self._kills:
                self._kills = kills
                self._last_kill_ms = _now_ms()

    def died(self, process: str, code: int) -> None:
        """Note the exit of a process. A negative code is a signal's number."""
        if code in _ASKED:
            return
        self.poll()
        if code == _SIGKILL and _now_ms() - self._last_kill_ms < _SAME_MOMENT_MS:
            self._add(Death(process, _now_ms(), "was killed for lack of memory", for_memory=True))
        elif code == _SIGKILL:
            self._add(Death(process, _now_ms(), "was killed (SIGKILL)"))
        else:
            self._add(
                Death(process, _now_ms(), exit_reason(code).replace("; see the lines above", ""))
            )

    def was_cut_short(self) -> None:
        """Note that the last run of the whole node did not end cleanly."""
        why = "was killed, by a command or for lack of memory, or its machine stopped"
        self._add(Death("the whole node", _now_ms(), why))

    def _add(self, death: Death) -> None:
        with self._lock, suppress(OSError):  # on a full disk, the log has to do
            new = self._directory / NEW_DEATHS_NAME
            new.write_bytes(
                msgspec.json.encode([*recent_process_exits(self._directory), death][-KEPT:])
            )
            owners.give(new)
            new.replace(self._directory / DEATHS_NAME)


def recent_process_exits(directory: Path) -> list[Death]:
    """The deaths of the last day, the oldest first."""
    try:
        deaths = msgspec.json.decode((directory / DEATHS_NAME).read_bytes(), type=list[Death])
    except OSError, msgspec.MsgspecError:
        return []
    return [death for death in deaths if _now_ms() - death.at_ms < RECENT_MS]


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
