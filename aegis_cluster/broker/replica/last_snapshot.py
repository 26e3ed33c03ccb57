"""What the durable snapshot of a replica covers, and when the next one is due."""

from __future__ import annotations

from typing import Final

from aegis_cluster.ids import LogIndex, RecordOffset
from aegis_cluster.limits import MIB

SNAPSHOT_FRAMES = 100_000
SNAPSHOT_BYTES: Final = 64 * MIB
OWN_SNAPSHOT_FRAMES: Final = 2_500
OWN_SNAPSHOT_BYTES: Final = MIB // 2
"""The limits for the cluster's own logs, whose many small frames are all applied again after a
restart. As their state may be large, the new data must also reach half its size."""
TOPIC_SNAPSHOT_FRAMES: Final = 10_000
"""The limit for users' topics. Applying this number of frames again takes a third of a second, and
no partition is served until all have done so."""


class LastSnapshot:
    """A replica's last snapshot.

    is_internal: whether the log is one of the cluster's own.
    """

    def __init__(self, *, is_internal: bool) -> None:
        self._is_internal = is_internal
        self.index = LogIndex(0)
        self.offset = RecordOffset(0)
        """The next offset after `index`."""
        self.folded = LogIndex(0)
        """The last index that its state includes. No gap ends after it."""
        self.size_bytes = 0
        """The size of its state."""
        self.bytes_since = 0
        """The size of the frames that were applied after it."""

    def move_to(self, index: LogIndex, offset: RecordOffset, folded: LogIndex) -> None:
        self.folded = max(index, folded)
        self.index = index
        self.offset = offset
        self.bytes_since = 0

    def is_due(self, applied: LogIndex) -> bool:
        """Whether there are enough new frames for the next one."""
        frames = applied - self.index
        if frames >= SNAPSHOT_FRAMES or self.bytes_since >= SNAPSHOT_BYTES:
            return True
        if self.bytes_since < self.size_bytes // 2:
            return False
        if not self._is_internal:
            return frames >= TOPIC_SNAPSHOT_FRAMES
        return frames >= OWN_SNAPSHOT_FRAMES or self.bytes_since >= OWN_SNAPSHOT_BYTES
