"""Budgets the file descriptors of a shard.

The idea: there are three kinds. The store's *files* can be closed and opened again, so they use
what the others leave (`shard_disk`). *Connections* of clients are refused before they take what the
logs need. All *others* are measured: listeners, links to peers, SQLite, pipes, and those of a
program in which the shard is embedded.

The rule it protects: `SPARE` descriptors stay free for what is opened only for a moment.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from aegis_cluster.storage.files.disk import Disk

SPARE: Final = 48
FILES_MIN: Final = 16
"""The files beside one for each log: journals, checkpoints, and older segments that are read."""
CONNECTIONS_MIN: Final = 8
"""The number of clients that are served under any limit."""
UNLIMITED: Final = 1 << 30


class Descriptors:
    """The descriptors of one shard.

    files, logs: return the number of the store's open files, and that of its logs.
    """

    def __init__(self, disk: Disk, files: Callable[[], int], logs: Callable[[], int]) -> None:
        self._disk = disk
        self._files = files
        self._logs = logs
        self.limit = UNLIMITED
        self.connections = 0
        """The connections that the listeners have accepted. The shard's sockets keep this up to
        date."""
        self.wait_for_closed_connections: Callable[[], bool] = lambda: False
        """Waits a moment for connections above the limit to be closed, in any thread. Returns False
        if there can be none."""
        self._others = 0

    def measure(self, more: int = 0) -> None:
        """Ask the system, which raises the limit if `more` descriptors would come close to it."""
        used, self.limit = self._disk.descriptors(more)
        if used is not None:
            self._others = max(0, used - self._files() - self.connections)

    def maybe_measure(self) -> None:
        """Measure, unless the limit is far away. Call this regularly."""
        if 4 * (self._others + self._files() + self.connections) > self.limit:
            self.measure()

    @property
    def _shared(self) -> int:
        """The number for files and connections together."""
        return self.limit - self._others - SPARE

    @property
    def files_max(self) -> int:
        """The number of files that may be open now."""
        return max(FILES_MIN, self._shared - self.connections)

    @property
    def connections_max(self) -> int:
        """The number of connections that leaves each log its file, or the logs half of all."""
        shared = self._shared
        return max(CONNECTIONS_MIN, shared - min(self._logs() + FILES_MIN, shared // 2))

    def can_open_logs(self, count: int) -> bool:
        """Whether `count` more logs can keep a file open, as all others do."""
        self.measure(count)
        return self._logs() + count + FILES_MIN <= self._shared - self.connections
