"""Tracks how far the durable snapshot of a replica reaches, and when the next snapshot is due."""

from __future__ import annotations

from typing import Final

from aegis_cluster.ids import LogIndex, RecordOffset
from aegis_cluster.limits import KIB, MIB

SNAPSHOT_FRAMES = 100_000
SNAPSHOT_BYTES: Final = 64 * MIB
OWN_SNAPSHOT_FRAMES: Final = 2_500
OWN_SNAPSHOT_BYTES: Final = MIB // 2
"""The limits for the cluster's own logs, whose many small frames are all applied again after a
restart. As their state may be large, the new data must also reach half its size."""
TOPIC_SNAPSHOT_FRAMES: Final = 10_000
"""The limit for users' topics. Applying this number of frames again takes a third of a second, and
no partition is served until all have done so. See also `replay_budget`."""
FRAME_COST_BYTES: Final = 16 * KIB
"""Reading this many bytes takes about as long as applying one frame."""
ANNOTATION_COST_BYTES: Final = 64
"""So does applying this many bytes of annotations, which name a frame's streams and event ids."""


class LastSnapshot:
    """A replica's last snapshot.

    is_internal: whether the log is one of the cluster's own.
    """

    def __init__(self, *, is_internal: bool) -> None:
        self._is_internal = is_internal
        self.index = LogIndex(0)
        self.offset = RecordOffset(0)
        """The next offset after `index`."""
        self.state_index = LogIndex(0)
        """The last index that its state includes. Compaction has removed no later frame."""
        self.size_bytes = 0
        """The size of its state."""
        self.bytes_since = 0
        """The size of the frames that were applied after it."""
        self.annotation_bytes = 0
        """The part of that in annotations."""
        self.is_requested = False
        """Whether the shard needs the next one, to stay within its budget."""

    def move_to(self, index: LogIndex, offset: RecordOffset, state_index: LogIndex) -> None:
        self.state_index = max(index, state_index)
        self.index = index
        self.offset = offset
        self.bytes_since = 0
        self.annotation_bytes = 0
        self.is_requested = False

    def replay_cost(self, applied: LogIndex) -> int:
        """Return the work that a snapshot would save the next start, in frames. It is 0 while that
        is small beside the state, which would be written again and again."""
        if self.bytes_since < self.size_bytes // 2:
            return 0
        reading = self.bytes_since // FRAME_COST_BYTES
        return applied - self.index + reading + self.annotation_bytes // ANNOTATION_COST_BYTES

    def is_due(self, applied: LogIndex) -> bool:
        """Whether there are enough new frames for the next one."""
        frames = applied - self.index
        if frames >= SNAPSHOT_FRAMES or self.bytes_since >= SNAPSHOT_BYTES or self.is_requested:
            return True
        if self.bytes_since < self.size_bytes // 2:
            return False
        if not self._is_internal:
            return frames >= TOPIC_SNAPSHOT_FRAMES
        return frames >= OWN_SNAPSHOT_FRAMES or self.bytes_since >= OWN_SNAPSHOT_BYTES
