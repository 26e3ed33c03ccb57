"""Spreads a periodic check over time, so that each run visits only a share of the replicas.

The idea: it takes a millisecond just to touch a thousand replicas that are in no processor cache.
So of hundreds, each check sees a share, and a shard's idle cost hardly grows with their number.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.ids import LogId

REPLICAS_PER_CHECK: Final = 128
CHECKS_MAX: Final = 25
"""A round over all replicas takes at most this number of checks."""


class StaggeredCheck:
    """The shares of one regular check."""

    def __init__(self, partitions: Mapping[LogId, Partition]) -> None:
        self._partitions = partitions
        self._left: list[LogId] = []
        """The replicas that this round has not seen yet."""
        self._share = 0

    def due(self, *, everyone: bool = False, also: Iterable[LogId] = ()) -> list[Partition]:
        """Return the replicas of the next share.

        also: those that cannot wait for theirs.
        """
        partitions = self._partitions
        if everyone or len(partitions) < REPLICAS_PER_CHECK:
            self._left = []
            return list(partitions.values())
        if not self._left:
            self._left = list(partitions)
            checks = min(1 + len(partitions) // REPLICAS_PER_CHECK, CHECKS_MAX)
            self._share = -(-len(partitions) // checks)
        logs = sorted({*self._left[-self._share :], *also})
        del self._left[-self._share :]
        return [partitions[log_id] for log_id in logs if log_id in partitions]
