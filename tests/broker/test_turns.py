"""A turn over many replicas may remove one of them."""

from __future__ import annotations

from types import SimpleNamespace
from typing import TYPE_CHECKING, cast

from aegis_cluster.ids import LogId
from tests.broker.harness import Cluster

if TYPE_CHECKING:
    from collections.abc import Callable

    from aegis_cluster.broker.replica.partition import Partition


class FakePartition:
    """Runs a function where a replica would step."""

    def __init__(self, log_id: int, step: Callable[[], object]) -> None:
        self.log_id = LogId(log_id)
        self.step = step
        self.integrity = SimpleNamespace(damage=None)
        self.replica = SimpleNamespace(quiet=True, leadership=None, damaged=False)


def test_a_replica_removed_during_a_turn_is_not_stepped() -> None:
    """A deletion applied by `__cluster/0` removes replicas that may be due in the same turn.
    Stepping one of them would stop the process, and again after each restart."""
    manager = Cluster().host(1).alive.manager
    stepped: list[int] = []
    removed = FakePartition(98, lambda: stepped.append(98))

    def remove() -> None:
        stepped.append(97)
        del manager.partitions[removed.log_id]

    for fake in (FakePartition(97, remove), removed):
        partition = cast("Partition", fake)
        manager.partitions[fake.log_id] = partition
        manager.due(partition)
    manager.turn(0)
    assert stepped == [97]
