"""A simulated cluster with remote storage and gateways, which has no keys."""

from __future__ import annotations

import random
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any

from aegis_cluster.testing.simulator.gateways import add_gateways
from aegis_cluster.testing.simulator.object_store import SimulatedStore
from chaos.application.cluster import Cluster

if TYPE_CHECKING:
    from contextlib import AbstractContextManager

    from aegis_cluster.testing.simulator.node import SimulatedNode
    from aegis_cluster.testing.world import World


class TieredCluster(Cluster):
    """A restored cluster uses the same store."""

    store: Any = None

    def with_keys(self) -> AbstractContextManager[None]:
        return nullcontext()

    def equip(self, world: World) -> None:
        old = self.store
        self.store = SimulatedStore(world.scheduler, random.Random(f"store {world.seed}"))
        if old is not None:
            self.store.files = old.files
            self.store.marks = old.marks
        for node in world.nodes:
            node.kill()
            node.remote_storage = self.store
            node.start()

    def equip_node(self, node: SimulatedNode) -> None:
        node.remote_storage = self.store
        add_gateways(self.world.nodes, self.world._programs)
