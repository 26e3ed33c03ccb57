"""Finds commits that take too long with a bare majority, so that all members are asked.

A leader first sends new entries only to as many followers as it needs for a majority.

The idea: a commit is slow if it takes longer than 19 in 20 of the recent ones (hedged requests, as
in "The Tail at Scale"). With a fixed time, a busy machine would ask all members for every entry,
which makes it busier.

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
HURRY_MS_MAX: Final = 32
AFTER_SLOW: Final = 1.2
AFTER_QUICK: Final = 0.99
"""The factors for the time after each commit. They cancel if one commit in 20 is slow."""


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
        self._wait_ms = float(HURRY_MS)

    def follow(self, partition: Partition, now_ms: int) -> None:
        """Watch a leader as long as its newest entries were sent only to a bare majority."""
        replica = partition.replica
        commits = self._commits
        if partition.log_id in commits:
            if replica.commit_index < commits[partition.log_id].index:
                return
            del commits[partition.log_id]
            if self._wait_ms > HURRY_MS:
                self._wait_ms *= AFTER_QUICK
        if replica.relies_on_few:
            due_ms = now_ms + round(self._wait_ms)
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
        slow = [
            commit.partition
            for commit in ended
            if commit.partition.replica.commit_index < commit.index
        ]
        for _ in slow:
            self._wait_ms = min(self._wait_ms * AFTER_SLOW, HURRY_MS_MAX)
        return slow
