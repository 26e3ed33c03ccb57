"""Finds commits that take too long with a bare majority, so that all members are asked.

The Raft core counts in ticks, which are much longer than a commit (`raft/lazy_replication.py`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.values import Value

if TYPE_CHECKING:
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.ids import LogId, LogIndex

HURRY_MS: Final = 4
"""A time longer than a commit takes on a machine and disk that are not overloaded."""
CROWD_MAX: Final = 8


class _Commit(Value):
    partition: Partition
    index: LogIndex
    due_ms: int


class SlowCommits:
    """The oldest such commit of each partition in one shard."""

    def __init__(self) -> None:
        self._commits: dict[LogId, _Commit] = {}
        self.due_ms: int | None = None
        """The time of the next check, or None."""
        self.crowd = 1
        """The most partitions in a recent round. A follower answers after all of them, so each adds
        to the time. Asking a further member would only add load."""

    def tick(self) -> None:
        self.crowd = max(1, self.crowd - 1)

    def follow(self, partition: Partition, now_ms: int) -> None:
        """Watch a leader as long as its newest entries were sent only to a bare majority."""
        replica = partition.replica
        commits = self._commits
        if partition.log_id in commits:
            if replica.commit_index < commits[partition.log_id].index:
                return
            del commits[partition.log_id]
        if replica.relies_on_few:
            due_ms = now_ms + HURRY_MS * self.crowd
            commits[partition.log_id] = _Commit(partition, replica.log.last_index, due_ms)
            if self.due_ms is None:
                self.due_ms = due_ms
        elif not commits:
            self.due_ms = None  # the loop need not wake up

    def late(self, now_ms: int) -> list[Partition]:
        """Return the partitions that should send their entries to all members now."""
        ended = [commit for commit in self._commits.values() if commit.due_ms <= now_ms]
        for commit in ended:
            del self._commits[commit.partition.log_id]
        self.due_ms = min((commit.due_ms for commit in self._commits.values()), default=None)
        return [one.partition for one in ended if one.partition.replica.commit_index < one.index]
