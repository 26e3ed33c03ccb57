"""Decides which writes a replica still takes while disks are full."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import (
    DiskFull,
    Throttled,
    TopicFull,
)
from aegis_cluster.ids import (
    METADATA_LOG,
    LogId,
    TopicPartition,
    is_internal_topic,
)
from aegis_cluster.wire.frame import DATA, FrameKind

if TYPE_CHECKING:
    from aegis_cluster.raft.messages import (
        AppendRequest,
    )
    from aegis_cluster.storage.store import ShardStore

_NEED_SPACE: Final = frozenset({DATA, FrameKind.POSITION})
"""The frames of users' writes, which are not accepted while the disk is full."""


class DiskSpaceGuard:
    """The rules of one replica for a full disk."""

    def __init__(self, name: TopicPartition, log_id: LogId, store: ShardStore) -> None:
        self.others_are_full = False
        """Whether the followers with space on their disks make no majority; see `disks`."""
        self.full_at: int | None = None
        """The limit of size that the unfinished work of queues has reached; see `retention`."""
        self._name = name
        self._log_id = log_id
        self._is_internal = is_internal_topic(name.topic)
        self._store = store

    @property
    def lacks_space(self) -> bool:
        """Whether the disk is too full for this log's data. Offsets and acknowledgements may use
        half of the reserve, and the cluster's metadata all of it."""
        space = self._store.space
        if not space.is_full:
            return False
        return not self._is_internal or (space.is_exhausted and self._log_id != METADATA_LOG)

    def lacks_space_for(self, request: AppendRequest) -> bool:
        """Whether a request has writes that the full disk can't take."""
        if not self.lacks_space:
            return False
        size = sum(entry.size for entry in request.entries if entry.kind in _NEED_SPACE)
        if not size:
            return False
        if self._is_internal and not self._store.space.has_space_for_deletions:
            return True
        # Uncommitted entries may need this replica for their majority.
        is_needed = request.entries[0].index > request.commit_index
        return not (is_needed and self._store.space.takes_last_frames(size))

    def check(self) -> None:
        """On the leader, raise `DiskFull` or `Throttled` unless there is space for a write."""
        if self.lacks_space:
            # The clients of coordinators retry after `Throttled`.
            kind = Throttled if self._is_internal else DiskFull
            raise kind(
                f"The disk of the node that leads {self._name} is full; nothing was written. It"
                " resumes automatically when there is room."
            )
        if self.others_are_full:
            raise DiskFull(
                f"Too many replicas of {self._name} have a full disk; nothing was written. Writes"
                " resume automatically when there is room."
            )


def topic_full_error(topic: str) -> TopicFull:
    return TopicFull(
        f"Topic {topic} is full of unfinished work, so the message was not stored. Let its workers"
        " catch up, resolve failed tasks, or raise its retention_bytes; `aegis queue list` shows"
        " what waits.",
        topic=topic,
    )
