"""The memory and the files that the tables of a shard's event stores may use.

The tables are LSM trees: changed rows stay in memory until they are written to a run (SSTable).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from aegis_cluster import limits
from aegis_cluster.errors import Corruption, CorruptLog
from aegis_cluster.storage.files.reserve import NO_SPACE

if TYPE_CHECKING:
    from aegis_cluster.ids import LogId
    from aegis_cluster.storage.shard.run_files import RunFiles

CACHE_ROWS = limits.EVENT_STREAMS_CACHED
CHANGED_ROWS_MAX: Final = 8_192
"""Writing this number of rows delays the shard by about ten milliseconds."""
CHANGES_PER_STEP: Final = 64
"""Writing and merging keep up with appends, because each does a step after this many changes."""
SHARE_ROWS_MIN = 256
"""A smaller share would write a file for every few appends."""


class RowBudget:
    """Divides the rows that a shard keeps in memory equally among its partitions with events.

    memory_share: the factor by which a node with little memory scales its caches.
    """

    def __init__(self, memory_share: float = 1.0) -> None:
        self._rows = int(CACHE_ROWS * memory_share)
        self.logs: dict[LogId, None] = {}
        self.due: dict[LogId, None] = {}
        """The partitions whose tables may have rows to write, to merge or to evict."""
        self.cached_rows = 0
        """The streams that one partition may cache."""
        self.changed_rows = 0
        """The changed rows of one table that are written to a run together."""
        self.changes_per_step = 0
        self._divide()

    def note_use(self, log_id: LogId) -> None:
        self.due[log_id] = None
        if log_id not in self.logs:
            self.logs[log_id] = None
            self.due.update(self.logs)
            self._divide()

    def remove(self, log_id: LogId) -> None:
        self.due.pop(log_id, None)
        self.logs.pop(log_id, None)
        self._divide()

    def _divide(self) -> None:
        self.cached_rows = max(SHARE_ROWS_MIN, self._rows // max(1, len(self.logs)))
        self.changed_rows = max(1, min(CHANGED_ROWS_MAX, self.cached_rows // 4))
        self.changes_per_step = min(CHANGES_PER_STEP, self.changed_rows)


class TableStorage:
    """Connects the tables of one partition to its files and to the shard's budget.

    may_write: whether runs may be written now, which they may not on a full disk.
    can_spare: whether the disk has this number of bytes for a merge.
    on_damage: gets the error of a damaged run.
    on_failure: gets the error of a failing disk, and returns the one to raise.
    """

    def __init__(
        self,
        log_id: LogId,
        files: RunFiles,
        budget: RowBudget,
        *,
        may_write: Callable[[], bool],
        can_spare: Callable[[int], bool],
        on_damage: Callable[[Corruption], None],
        on_failure: Callable[[OSError], Exception],
    ) -> None:
        self.files = files
        self.budget = budget
        self.can_spare = can_spare
        self.unsaved_rows = 0
        """A measure of the work since the last snapshot, which a restart would repeat."""
        self._log_id = log_id
        self._may_write = may_write
        self._on_damage = on_damage
        self._on_failure = on_failure

    @property
    def may_write(self) -> bool:
        return not self.files.is_closed and self._may_write()

    def note_use(self) -> None:
        self.budget.note_use(self._log_id)

    def failed(self, error: Corruption | OSError) -> Exception:
        """Report an error of the files, and return the one to raise."""
        failure: Exception
        if isinstance(error, FileNotFoundError):
            failure = CorruptLog(f"A file of the table of streams is missing: {error}")
        elif isinstance(error, OSError):
            failure = self._on_failure(error)
        else:
            failure = error
        if isinstance(failure, Corruption):
            self._on_damage(failure)
        return failure


def is_disk_full(error: Exception) -> bool:
    return isinstance(error, OSError) and error.errno in NO_SPACE
