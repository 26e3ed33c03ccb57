"""Limits what the replicas of one shard together have to apply again at their next start.

The idea: a shard serves only when all its replicas have caught up with their logs, so a limit for
each replica bounds nothing. When the sum is over the budget, the replicas with the most frames get
snapshots. The budget grows with the number of replicas, as the rest of a start does. So a snapshot
always covers enough frames to be worth its two syncs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.ids import LogId

EVERY_MS: Final = 100
SHARD_FRAMES = 10_000
REPLICA_FRAMES = 50
"""The budget is `SHARD_FRAMES`, and this for each replica."""
STOP_SHARE: Final = 10
"""An orderly stop leaves the budget divided by this."""


class ReplayBudget:
    """Requests the snapshots that keep a shard within its budget."""

    def __init__(self, env: Environment) -> None:
        self._env = env
        self.changed: dict[LogId, Partition] = {}
        """The replicas that have applied frames since the last check, or wait for a snapshot."""
        self._costs: dict[LogId, int] = {}
        """The `replay_cost` of the replicas for which no snapshot is requested."""
        env.registry.register(jobs=[(EVERY_MS, self._check)], before_stop=self._before_stop)

    @property
    def frames(self) -> int:
        """The budget."""
        return SHARD_FRAMES + REPLICA_FRAMES * len(self._env.partitions)

    def _check(self) -> None:
        if self.changed:
            self._keep_within(self.frames)

    def _before_stop(self) -> bool:
        self._keep_within(self.frames // STOP_SHARE)
        return bool(self.changed)

    def _keep_within(self, frames: int) -> None:
        self._count_changed()
        costs = self._costs
        total = sum(costs.values())
        if total <= frames or self._env.store.space.is_full:
            return
        # It goes somewhat below the limit, so that most checks sort nothing.
        for log_id in sorted(costs, key=costs.__getitem__, reverse=True):
            total -= costs.pop(log_id)
            if (partition := self._env.partitions.get(log_id)) is not None:
                partition.snapshot.is_requested = True
                partition.want_snapshot()
                self.changed[log_id] = partition
            if total <= frames - frames // 16:
                return

    def _count_changed(self) -> None:
        changed = self.changed
        self.changed = {}
        for log_id, partition in changed.items():
            last = partition.snapshot
            if not (self._env.has(partition) and partition.integrity.is_usable):
                self._costs.pop(log_id, None)
                continue
            if self._env.store.space.is_full:
                last.is_requested = False
            if last.is_requested:
                partition.want_snapshot()  # it is refused while the log is ahead of the disk
                self.changed[log_id] = partition
            elif cost := last.replay_cost(partition.applied):
                self._costs[log_id] = cost
            else:
                self._costs.pop(log_id, None)
