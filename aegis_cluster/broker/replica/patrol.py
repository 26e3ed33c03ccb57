"""Chooses the replicas at which a regular check looks.

The idea: it takes a millisecond just to touch a thousand replicas that are in no processor cache.
So if a shard has hundreds, they take turns, and its idle cost hardly grows with their number.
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
    """The turns of one check."""

    def __init__(self, partitions: Mapping[LogId, Partition]) -> None:
        self._partitions = partitions
        self._checks = 0

    def due(self, *, everyone: bool = False, also: Container[LogId] = ()) -> list[Partition]:
        """Return the replicas whose turn it is. also: those that cannot wait for theirs."""
        period = 1 if everyone else min(1 + len(self._partitions) // REPLICAS_PER_CHECK, CHECKS_MAX)
        self._checks += 1
        turn = self._checks % period
        return [
            partition
            for log_id, partition in self._partitions.items()
            if log_id % period == turn or log_id in also
        ]
