"""Which of the processes that share a directory should serve it.

Each engine locks a file `standby-RANK-…` in the shared folder, and writes a heartbeat counter
(beats) to it. So the others see who lives, who is suspended, and who has been there for a while. A
lower rank is better.

The rule it protects: this only advises. The lock `server` alone decides who writes.
"""

from __future__ import annotations

import os
import re
import uuid
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.host import system
from aegis_cluster.host.task_process import TaskLoad, task_load
from aegis_cluster.storage.files.disk import RealLock

if TYPE_CHECKING:
    from pathlib import Path

BEAT_S: Final = 1.0
SETTLED_BEATS: Final = 2
"""A server hands over only to a process of this age, or each short script would cost two pauses."""
SILENT_S: Final = 5.0
"""A process that has not counted on for this time is suspended, and nobody waits for it."""
_NAME: Final = re.compile(r"standby-(\d+)-\w+")


def rank_here(*, is_guest: bool) -> int:
    """Any process of the owner is better than root's; then the fewer tasks, the better."""
    return is_guest * len(TaskLoad) + task_load()


class _Observation(NamedTuple):
    beats: int
    since: float


class ServerElection:
    """One engine's place among the others. Belongs to one thread.

    rank: returns the engine's rank, which may change.
    """

    def __init__(
        self, folder: Path, rank: Callable[[], int], now: Callable[[], float] = system.monotonic
    ) -> None:
        self._folder = folder
        self._rank_now = rank
        self._now = now
        self.rank = rank()
        self._file = folder
        self._lock: RealLock | None = None
        self._beats = 0
        self._beat_at = 0.0
        self._seen: dict[str, _Observation] = {}

    def announce(self) -> None:
        """Show the others that this engine could serve. Call it several times a second."""
        if (rank := self._rank_now()) != self.rank:
            self.withdraw()
            self.rank = rank
        if self._lock is not None and self._now() < self._beat_at + BEAT_S:
            return
        self._beat_at = self._now()
        with suppress(OSError):  # a full disk must not keep it from serving
            if self._lock is not None and self._lock.holds():
                self._beats += 1
                with self._file.open("r+b") as file:
                    file.write(b"%d" % self._beats)
            else:  # until it is locked, another process may take the file for stale
                self._enter()

    def _enter(self) -> None:
        self.withdraw()
        self._file = self._folder / f"standby-{self.rank}-{uuid.uuid4().hex}"
        self._lock = RealLock.open(str(self._file))
        self._beats = 0
        if not self._lock.acquire():
            self.withdraw()

    def withdraw(self) -> None:
        lock = self._lock
        self._lock = None
        if lock is not None:
            with suppress(OSError):
                self._file.unlink()
            lock.release()

    def has_better(self) -> bool:
        """Whether a better engine would take a directory that nobody serves."""
        return bool(self._better())

    def has_successor(self) -> bool:
        """Whether a better engine has come to stay."""
        return any(beats >= SETTLED_BEATS for beats in self._better())

    def remove_stale_files(self) -> None:
        for name, _ in self._listed():
            self._beats_of(name)

    def _better(self) -> list[int]:
        """Return the beats of the better engines that run."""
        if not self.rank:
            return []
        now = self._now()
        before = self._seen
        self._seen = {}
        for name, rank in self._listed():
            if rank < self.rank and (beats := self._beats_of(name)) is not None:
                is_same = name in before and before[name].beats == beats
                self._seen[name] = before[name] if is_same else _Observation(beats, now)
        return [seen.beats for seen in self._seen.values() if now - seen.since < SILENT_S]

    def _listed(self) -> Iterator[tuple[str, int]]:
        with suppress(OSError):
            for name in os.listdir(self._folder):
                if match := _NAME.fullmatch(name):
                    yield name, int(match[1])

    def _beats_of(self, name: str) -> int | None:
        """Read an engine's file, or remove it if its process has ended."""
        with suppress(OSError, ValueError), (self._folder / name).open("rb") as file:
            if not system.try_lock(file.fileno(), shared=True):
                return int(file.read() or 0)
            (self._folder / name).unlink()
        return None
