"""The free space of a shard's disk, and what may use it.

The reserve is a preallocated ballast file, which shrinks to let essential writes succeed. It is
"whole" while it has its full size.

The rule it protects: users' appends stop while there is still space, so that deletes, offset
commits and membership changes work on a full disk.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from aegis_cluster.storage.files.shard_disk import ShardDisk
    from aegis_cluster.storage.types import StoreLimits


class DiskSpace:
    """The free space under `directory`, which is measured once for each checkpoint interval."""

    def __init__(self, disk: ShardDisk, directory: str, limits: StoreLimits) -> None:
        self._disk = disk
        self._directory = directory
        self._limits = limits
        self._reserve = disk.reserve
        self.free_bytes = 0
        """The free space at the last check, minus the bytes written since then."""
        self.snapshot_space = 0
        """The bytes that the largest snapshot needs. No log can be trimmed without a snapshot, so
        they stay free."""
        self.coordinator_space = 0
        """The bytes for a snapshot of the logs of coordinators, which go on when users' logs have
        stopped."""
        self._checked_ms: int | None = None
        self._full_checks = 0
        """The number of checks in a row that have found the disk full."""

    @property
    def is_full(self) -> bool:
        """Whether less than the reserve is free. This ends by itself when there is space again."""
        least = max(self._limits.reserve_bytes, self.snapshot_space)
        return not self._reserve.is_whole or self.free_bytes < least

    @property
    def is_exhausted(self) -> bool:
        """Whether what is left is only for freeing space: half of the reserve, and a snapshot."""
        is_half = 2 * self._reserve.left < self._limits.reserve_bytes
        return is_half or not self.has_space_for(self.coordinator_space // 2)

    @property
    def has_space_for_deletions(self) -> bool:
        """Whether a quarter of the reserve is left. The rest is for metadata and for a start."""
        return 4 * self._reserve.left >= self._limits.reserve_bytes

    def lend(self) -> bool:
        """Free a part of the reserve for SQLite or compaction, which write without it. Returns
        False once a quarter is gone. Any thread may call it."""
        size = self._limits.reserve_bytes
        with suppress(OSError):
            if self.is_full and 4 * self._reserve.left > 3 * size:
                return self._reserve.release(size // 16)
        return False

    def has_space_for(self, size: int) -> bool:
        """Whether a snapshot of `size` bytes may be written.

        Twice its size must be free, because logs grow in the meantime. Half of the reserve counts
        as free, because a log is trimmed only after a snapshot.
        """
        free = max(0, self.free_bytes) if self._reserve.is_whole else 0
        return 2 * size <= free + self._reserve.left // 2

    def takes_last_frames(self, size: int) -> bool:
        """Whether the full disk takes users' log entries that a log cannot go on without. A leader
        that has had time to hear of the full disk sends no others."""
        return self._full_checks > 2 and self.has_space_for(size)

    def can_spare(self, size: int) -> bool:
        """Whether `size` bytes are at most half of the free space above the reserve. The rest is
        for users' messages."""
        if 2 * size <= self.free_bytes - self._limits.reserve_bytes:
            self.free_bytes = self._measure()  # other shards and programs take space too
        return 2 * size <= self.free_bytes - self._limits.reserve_bytes

    def fill_reserve(self) -> None:
        """Fill the reserve up at once, before another program takes what is free."""
        if not self._reserve.is_whole:
            self._reserve.grow(self._measure())

    def is_due(self, now_ms: int) -> bool:
        """Whether it is time to `refresh`."""
        checked_ms = self._checked_ms
        return checked_ms is None or now_ms - checked_ms >= self._limits.checkpoint_interval_ms

    def refresh(self, now_ms: int) -> None:
        """Measure the free space and the free descriptors. Raises `OSError`."""
        self.free_bytes = self._measure()
        if self._reserve.update(self.free_bytes):
            self.free_bytes = self._measure()
        self._disk.count.maybe_measure()
        self._disk.trim()
        self._full_checks = self._full_checks + 1 if self.is_full else 0
        self._checked_ms = now_ms

    def _measure(self) -> int:
        return self._disk.free_bytes(self._directory)
