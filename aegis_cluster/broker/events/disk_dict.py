"""A dictionary that keeps its recent changes in memory, and all other rows in sorted files.

The idea: it is a log-structured merge tree, whose write-ahead log is the partition's log. Changed
rows are written to a new *run* (an SSTable, `storage/files/runs.py`) when there are enough of them.
Runs of similar sizes are merged in small steps, so their number grows with the logarithm of the
rows. Runs never change, so a snapshot only names them. They are sorted by *rank*, the first 8 bytes
of a key.

The rule it protects: the content never depends on when rows were written or merged. So replicas
agree whatever their memory, disks and releases are.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

import msgspec

from aegis_cluster.broker.events.backing import is_disk_full
from aegis_cluster.errors import Corruption
from aegis_cluster.storage.files.runs import RANKS_END, find

if TYPE_CHECKING:
    from aegis_cluster.broker.events.backing import TableStorage
    from aegis_cluster.storage.files.runs import RunWriter, SortedRun


MERGE_STEP_ROWS = 2_048
"""The rows that one step merges. Each row is merged ten to twenty times in its life."""
SIZE_RATIO: Final = 2
"""A run is merged with all newer ones unless it is this many times as large as they are."""
MERGE_WEIGHT: Final = 8
"""Merging this number of rows costs as much as applying and writing one."""


class _Merge:
    """Neighbouring runs on their way into one. The ranks below `rank` are done."""

    def __init__(self, runs: list[SortedRun], writer: RunWriter, rank: int) -> None:
        self.runs = runs
        self.writer = writer
        self.rank = rank

    def step(self) -> int:
        """Merge the next rows, and return their number."""
        high = min([run.rank_after(self.rank, MERGE_STEP_ROWS // 4) for run in self.runs])
        rows: dict[bytes, msgspec.Raw] = {}
        for run in self.runs:
            rows.update(run.between(self.rank, high))
        self.writer.add(rows)
        self.rank = high
        return len(rows)


class DiskDict[K, V]:
    """The dictionary. Its values are immutable, and never None.

    A method that reads or writes raises `Corruption` or `StorageFailed` if the files fail.

    backing: the files and the memory budget; None keeps all rows in memory.
    encode_key: returns the key of a run.
    decode_value: makes a value from what msgpack has decoded.
    cache_share: the part of the partition's cache that it may use.
    merged_rows_max: larger runs are not made by merging.
    """

    def __init__(
        self,
        backing: TableStorage | None,
        encode_key: Callable[[K], bytes],
        decode_value: Callable[[Any], V],
        *,
        cache_share: float,
        merged_rows_max: int = RANKS_END,
    ) -> None:
        self.changed: dict[K, V] = {}
        """The rows that are newer than all runs."""
        self.runs: list[SortedRun] = []
        """The oldest comes first."""
        self.lowest_rank = 0
        """Rows with lower ranks have expired."""
        self._backing = backing
        self._encode_key = encode_key
        self._decode_value = decode_value
        self._cache_share = cache_share
        self._merged_rows_max = merged_rows_max
        self._cache: dict[K, V | None] = {}
        self._has_all_cached = True
        self._merges: list[_Merge] = []
        """The one with the newest runs comes last."""
        self._may_merge = False
        self._backlog = 0
        """The changed rows that the last attempt to write has left."""

    @property
    def is_empty(self) -> bool:
        return not self.changed and not self.runs

    @property
    def rows_in_memory(self) -> int:
        return len(self.changed) + len(self._cache)

    def get(self, key: K) -> V | None:
        """Return a value. Until the next `step`, a second call does not read the disk."""
        value = self.changed.get(key)
        backing = self._backing
        if value is not None or not self.runs or backing is None:
            return value
        if self._has_all_cached or key in self._cache:
            return self._cache.get(key)
        try:
            stored = find(self.runs, self._encode_key(key))
        except (Corruption, OSError) as error:
            raise backing.failed(error) from None
        value = None if stored is None else self._decode_value(stored)
        self._cache[key] = value
        backing.note_use()
        return value

    def put(self, key: K, value: V) -> None:
        self.changed[key] = value
        if self._cache:
            self._cache.pop(key, None)

    # ---- snapshots

    def open_runs(self, numbers: Sequence[int]) -> None:
        """Begin with the runs of the stored snapshot."""
        backing = self._backing
        if backing is None:
            raise ValueError("only the node that has written this state can read its runs")
        try:
            self.runs = [backing.files.open(number) for number in numbers]
        except (Corruption, OSError) as error:
            raise backing.failed(error) from None
        self._has_all_cached = not numbers
        self._may_merge = True

    def stored_rows(self, at_once: int) -> Iterator[list[tuple[bytes, Any]]]:
        """Yield the rows that runs have at the time of the call, about `at_once` at a time. A later
        row replaces an earlier one with the same key."""
        return self._read(list(self.runs), self.lowest_rank, at_once)

    def _read(
        self, runs: list[SortedRun], lowest_rank: int, at_once: int
    ) -> Iterator[list[tuple[bytes, Any]]]:
        for run in runs:
            low = lowest_rank
            while low < RANKS_END:
                high = run.rank_after(low, at_once)
                rows = self._between(run, low, high)
                if rows:
                    yield [(key, msgspec.msgpack.decode(value)) for key, value in rows.items()]
                low = high

    def _between(self, run: SortedRun, low: int, high: int) -> dict[bytes, msgspec.Raw]:
        assert self._backing is not None
        try:
            return run.between(low, high)
        except (Corruption, OSError) as error:
            raise self._backing.failed(error) from None

    # ---- maintenance

    def step(self, *, is_idle: bool = False) -> bool:
        """Do a few milliseconds of writing or merging, and return whether more is due.

        is_idle: also write the rows that have piled up while no run could be written.
        """
        backing = self._backing
        if backing is None:
            return False
        limit = backing.budget.changed_rows
        try:
            if len(self.changed) >= limit + (0 if is_idle and not self._merges else self._backlog):
                self._write_changed(backing, limit)
            if self._merges or self._may_merge:
                self._merge(backing)
        except (Corruption, OSError) as error:
            self._merges.clear()
            self._may_merge = True  # the next step deletes the incomplete files
            if not is_disk_full(error):
                raise backing.failed(error) from None
        self._trim_cache(int(backing.budget.cached_rows * self._cache_share))
        return bool(self._merges) or self._may_merge or len(self.changed) >= limit

    def free_memory(self) -> bool:
        """Empty the cache, and write the changed rows. Returns whether a run was written."""
        backing = self._backing
        if backing is None:
            return False
        runs = len(self.runs)
        try:
            if self.changed:
                self._write_changed(backing, backing.budget.changed_rows)
                backing.note_use()  # schedules the `step` that merges
        except (Corruption, OSError) as error:
            self._may_merge = True  # the next step deletes the incomplete file
            if not is_disk_full(error):
                raise backing.failed(error) from None
        self._trim_cache(0)
        return len(self.runs) > runs

    def _write_changed(self, backing: TableStorage, limit: int) -> None:
        self._backlog = len(self.changed)
        if not backing.may_write:
            return
        rows = dict(islice(self.changed.items(), limit + limit // 2))
        writer = backing.files.create()
        writer.add({self._encode_key(key): value for key, value in rows.items()})
        self.runs.append(backing.files.finish(writer))
        if len(rows) == len(self.changed):
            self.changed.clear()
        else:
            for key in rows:
                del self.changed[key]
        if self._cache_share:
            self._cache.update(rows)
        else:
            self._has_all_cached = False
        self._backlog = len(self.changed)
        self._may_merge = True
        # `unsaved_rows` measures the work since the last snapshot, which a restart would repeat.
        backing.unsaved_rows += len(rows)

    def _merge(self, backing: TableStorage) -> None:
        """Continue the merge of the newest runs, so that small ones never wait for a large one."""
        if not backing.may_write:
            self._merges.clear()
            self._may_merge = False
        rows = 0
        rows_max = MERGE_STEP_ROWS * max(1, len(self._merges))  # more, if merges fall behind
        while rows < rows_max and (self._merges or self._may_merge):
            if self._may_merge:
                self._may_merge = False
                self._begin_merge(backing)
            elif self._merges[-1].rank < RANKS_END:
                rows += self._merges[-1].step()
            else:
                self._finish_merge(backing)
        backing.files.delete_unused()

    def _begin_merge(self, backing: TableStorage) -> None:
        if not self._merges:
            self.runs = [run for run in self.runs if run.last_rank >= self.lowest_rank]
        first_free = self.runs.index(self._merges[-1].runs[-1]) + 1 if self._merges else 0
        chosen: list[SortedRun] = []
        newer_rows = 0
        for number in range(len(self.runs) - 1, first_free - 1, -1):
            rows = self.runs[number].ref.rows
            if rows <= min(SIZE_RATIO * newer_rows, self._merged_rows_max - newer_rows):
                chosen = self.runs[number:]
            newer_rows += rows
        if len(chosen) > 1 and backing.can_spare(sum([run.ref.index_position for run in chosen])):
            self._merges.append(_Merge(chosen, backing.files.create(), self.lowest_rank))

    def _finish_merge(self, backing: TableStorage) -> None:
        merge = self._merges.pop()
        start = self.runs.index(merge.runs[0])
        self.runs[start : start + len(merge.runs)] = [backing.files.finish(merge.writer)]
        self._may_merge = True
        backing.unsaved_rows += merge.writer.rows // MERGE_WEIGHT

    def _trim_cache(self, capacity: int) -> None:
        """Evict the rows that were read or written longest ago."""
        if len(self._cache) > capacity:
            evicted = len(self._cache) - capacity * 7 // 8
            self._cache = dict(islice(self._cache.items(), evicted, None))
            self._has_all_cached = False
