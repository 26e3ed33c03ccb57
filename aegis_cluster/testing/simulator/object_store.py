"""An object store that is slow, fails, loses replies and completes requests late."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple, cast

from aegis_cluster.archives.archive import ArchiveEntry, no_check
from aegis_cluster.broker.tiering.marked_store import LOCATIONS, MARK
from aegis_cluster.errors import StorageFailed
from aegis_cluster.testing.simulator.memory_archive import MemoryArchive
from aegis_cluster.testing.simulator.scheduler import MS, SECOND

if TYPE_CHECKING:
    import random

    from aegis_cluster.testing.simulator.scheduler import Scheduler

STALL_US_MAX: Final = 4 * SECOND
LATE_US_MAX: Final = 20 * SECOND


class StoreFaults(NamedTuple):
    """The probability of each fault in a request.

    lost_replies, late: a change fails, and has happened, or happens later.
    cut_writes: a write succeeds, and stores only a part.
    """

    stalls: float = 0
    refusals: float = 0
    lost_replies: float = 0
    late: float = 0
    cut_writes: float = 0


class ProxyPage(MemoryArchive):
    """A proxy in maintenance: it answers each read with its page, and drops each change."""

    PAGE: Final = b"<html>Back soon</html>"

    def read(self, name: str) -> bytes | None:
        return self.PAGE

    def read_range(self, name: str, start: int, size: int) -> bytes | None:
        return self.PAGE[:size]

    def write(
        self, name: str, data: bytes | bytearray, check: Callable[[], None] = no_check
    ) -> None:
        return


class SimulatedStore(MemoryArchive):
    """See `Archive`. `files` has the objects, and `marks` the marks and locations of clusters.

    stand_in: answers in its place, as an empty mount point or a proxy's page does.
    """

    def __init__(self, scheduler: Scheduler, rng: random.Random) -> None:
        super().__init__()
        self.faults = StoreFaults()
        self.is_down = False
        self.stand_in: MemoryArchive | None = None
        self.marks = MemoryArchive()
        self.latency_us = 2 * MS
        self.requests: Counter[str] = Counter()
        self.late_changes = 0
        """The number of changes that have failed, and will still happen."""
        self._scheduler = scheduler
        self._rng = rng

    def delay_us(self) -> int:
        """Draw the time that a request takes to the store, or its reply back."""
        stalls = self._rng.random() < self.faults.stalls
        return 1 + self._rng.randrange(STALL_US_MAX if stalls else self.latency_us)

    def entries(self, folder: str) -> Iterator[ArchiveEntry]:
        if folder.endswith(LOCATIONS):
            return self.marks.entries(folder)
        self._receive("list")
        return self._answering.entries(folder)

    def read(self, name: str) -> bytes | None:
        if name.endswith(MARK):
            self._receive("mark")
            return (self.stand_in or self.marks).read(name)
        self._receive("read")
        return self._answering.read(name)

    def read_range(self, name: str, start: int, size: int) -> bytes | None:
        self._receive("range")
        return self._answering.read_range(name, start, size)

    def write(
        self, name: str, data: bytes | bytearray, check: Callable[[], None] = no_check
    ) -> None:
        if f"/{LOCATIONS}/" in name:
            self.marks.write(name, data)
            return
        self._receive("write")
        if name.endswith(MARK):
            (self.stand_in or self.marks).write(name, data)
            return
        is_cut = self._rng.random() < self.faults.cut_writes
        stored = data[: len(data) // 2 if is_cut else None]
        self._change(partial(self._answering.write, name, stored))

    def delete(self, *names: str, check: Callable[[], None] = no_check) -> None:
        if names and f"/{LOCATIONS}/" in names[0]:
            self.marks.delete(*names)
            return
        self._receive("delete")
        self._change(partial(self._answering.delete, *names))

    @property
    def _answering(self) -> MemoryArchive:
        return self.stand_in or cast("MemoryArchive", super())

    def _receive(self, kind: str) -> None:
        self.requests[kind] += 1
        if self.is_down or self._rng.random() < self.faults.refusals:
            raise StorageFailed("no connection")

    def _change(self, change: Callable[[], None]) -> None:
        if self._rng.random() < self.faults.late:
            self.late_changes += 1
            self._scheduler.after(self._rng.randrange(LATE_US_MAX), self._complete, change)
            raise StorageFailed("a request timed out")
        change()
        if self._rng.random() < self.faults.lost_replies:
            raise StorageFailed("the connection broke")

    def _complete(self, change: Callable[[], None]) -> None:
        self.late_changes -= 1
        change()
