"""Chooses the replicas at which a regular check looks.

The idea: it takes a millisecond just to touch a thousand replicas that are in no processor cache.
So of hundreds, each check sees a share, and a shard's idle cost hardly grows with their number.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Container, Mapping

    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.ids import LogId

REPLICAS_PER_CHECK: Final = 128
CHECKS_MAX: Final = 10
"""Each replica is seen within this number of checks."""


class Patrol:
    """The shares of one regular check."""

    def __init__(self, partitions: Mapping[LogId, Partition]) -> None:
        self._partitions = partitions
        self._checks = 0

    def due(self, *, everyone: bool = False, also: Container[LogId] = ()) -> list[Partition]:
        """Return the replicas of the next share. also: those that cannot wait for theirs."""
        period = 1 if everyone else min(1 + len(self._partitions) // REPLICAS_PER_CHECK, CHECKS_MAX)
        self._checks += 1
        share = self._checks % period
        return [
            partition
            for log_id, partition in self._partitions.items()
            if log_id % period == share or log_id in also
        ]
