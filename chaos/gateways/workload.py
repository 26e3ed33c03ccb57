"""Workloads whose programs reach the cluster through the gateways of its nodes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aegis_cluster.testing.load.workload import Workload
from aegis_cluster.testing.simulator.scheduler import SECOND

if TYPE_CHECKING:
    from collections.abc import Sequence

    from aegis_cluster.testing.simulator.node import SimulatedNode

GATEWAY_SHARE: Final = 0.4
"""The share of its faults with which a gateway ends, too."""


class GatewayWorkload(Workload):
    """A workload whose faults also end gateways, while their nodes continue."""

    nodes: Sequence[SimulatedNode]
    """The simulation sets them."""
    can_spare_a_node = False
    """Whether all logs keep a majority without any one node, once the faults have ended."""
    longer_us = 2 * SECOND

    def disturb(self, name: str) -> None:
        super().disturb(name)
        if self.rng.random() < GATEWAY_SHARE:
            self.rng.choice(self.nodes).kill_gateways()

    def restart_gateways(self) -> None:
        """End all gateways, so that the next ones know only what the cluster has stored."""
        for node in self.nodes:
            node.kill_gateways()

    def some_host(self) -> str:
        """The name of a node that is up, if any is."""
        return self.rng.choice([node for node in self.nodes if node.up] or self.nodes).name
