"""Limits how many replicas start an election at once, after hundreds have lost their leaders.

The idea: every election costs its voters some work. If all replicas of a shard campaign at the same
moment, the votes arrive after the campaigns have timed out, everyone tries again, and no leader is
ever elected. So in each tick, time passes only for a limited number of replicas without a leader,
in rotation. Replicas that should lead by placement come first. If only a few lack a leader, none is
delayed. The cluster's own logs never are, because all clients depend on them. A node that loses
packets lets the others go first, since its own campaign would only disturb theirs.

The rule it protects: every replica gets ticks, so none has to wait for one that can't win.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.ids import LogId, NodeId

CAMPAIGNS_PER_TICK: Final = 64
LOSSY_SLOWDOWN: Final = 4
"""On a lossy node, replicas without a leader get one of this many ticks."""


class Campaigns:
    """The elections of one shard's replicas."""

    def __init__(self, node: NodeId) -> None:
        self.is_lossy = False
        """Whether this node's network loses packets, and no other's does."""
        self._ticks = 0
        self._wanted: dict[LogId, Partition] = {}
        """Replicas that are waiting to start a campaign."""
        self._remaining = CAMPAIGNS_PER_TICK
        """The number of campaigns that may still start before the next tick."""
        self._next = 2 * CAMPAIGNS_PER_TICK * node
        """The position in the rotation. It differs between nodes, so that few of them compete."""

    def want(self, partition: Partition) -> None:
        """Start a campaign now if the limit allows it, or else at a later tick."""
        if self.is_lossy and len(partition.replica.voters) > 1:
            return
        if self._remaining:
            self._remaining -= 1
            partition.replica.campaign()
        else:
            self._wanted[partition.log_id] = partition

    def those_to_tick(self, waiting: Sequence[Partition]) -> Iterator[Partition]:
        """Start the requested campaigns, and yield the replicas that may have a tick.

        waiting: all active replicas without a leader.
        """
        self._remaining = CAMPAIGNS_PER_TICK
        self._ticks += 1
        if self.is_lossy and self._ticks % LOSSY_SLOWDOWN:
            return
        yield from self._begin({partition.log_id: partition for partition in waiting})
        if len(waiting) > self._remaining:
            yield from [partition for partition in waiting if partition.is_internal]
            waiting = [partition for partition in waiting if not partition.is_internal]
        count = min(self._remaining, len(waiting))
        start = self._next
        self._next = self._next + count
        for number in range(start, start + count):
            yield waiting[number % len(waiting)]

    def _begin(self, waiting: dict[LogId, Partition]) -> Iterator[Partition]:
        for log_id, partition in list(self._wanted.items())[: self._remaining]:
            del self._wanted[log_id]
            if waiting.get(log_id) is partition:  # otherwise it has a leader by now, or is gone
                self._remaining -= 1
                partition.replica.campaign()
                yield partition
