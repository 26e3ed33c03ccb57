"""Buffers writes while their partition elects a leader.

The idea: an election takes a few milliseconds. If a write is refused meanwhile, nobody can name the
leader, so the client has to guess, and pauses between its attempts for longer than that. Instead,
this replica keeps the write until it leads, or can name the leader.

The rule it protects: a partition that finds no leader delays the others only briefly. A client gets
one answer for all batches of a request, so they only wait for the first `WAIT_MS` of an election.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.ids import LogId

WAIT_MS: Final = 200
EVERY_MS: Final = 1_000


class WritesAwaitingLeader:
    """The writes of one shard that wait for an election, by partition and in order."""

    def __init__(self, env: Environment) -> None:
        self._env = env
        self.waiting: dict[LogId, list[Callable[[], None]]] = {}
        self._until_ms: dict[LogId, int] = {}
        """The end of the wait, for each partition that had no leader when it was last written."""
        env.registry.register(jobs=[(EVERY_MS, self.tick)])

    def must_wait(self, partition: Partition) -> bool:
        """Whether a write that arrives now has to be kept."""
        log_id = partition.log_id
        now_ms = self._env.now_ms
        if log_id in self.waiting:
            return True
        if partition.is_electing:
            return now_ms < self._until_ms.setdefault(log_id, now_ms + WAIT_MS)
        if log_id in self._until_ms:
            del self._until_ms[log_id]
        return False

    def keep(self, partition: Partition, write: Callable[[], None]) -> None:
        """Call `write` when the wait has ended."""
        self.waiting.setdefault(partition.log_id, []).append(write)

    def turn(self) -> bool:
        """Continue the writes whose wait has ended. Returns whether there were any."""
        ended = [log_id for log_id in self.waiting if self._has_ended(log_id)]
        for log_id in ended:
            for write in self.waiting.pop(log_id):
                write()
        return bool(ended)

    def tick(self) -> None:
        """Forget the elections of partitions that have left this shard."""
        partitions = self._env.partitions
        for log_id in [log_id for log_id in self._until_ms if log_id not in partitions]:
            if log_id not in self.waiting:
                del self._until_ms[log_id]

    def _has_ended(self, log_id: LogId) -> bool:
        partition = self._env.partitions.get(log_id)
        is_late = self._env.now_ms >= self._until_ms[log_id]
        return is_late or partition is None or not partition.is_electing
