"""A stand-in for a simulated node's supervisor, which serves the cluster view to its gateways.

The cluster view lists the nodes' Kafka addresses, and is down on a node without a majority.
Gateways need it until an upgrade is finalized, after which the metadata has the addresses.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from aegis_cluster.broker.network.supervisor_channel import SupervisorChannel
from aegis_cluster.errors import NotReady
from aegis_cluster.wire.messages.records import View
from aegis_cluster.wire.protocol import Api

if TYPE_CHECKING:
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.testing.simulator.node import SimulatedNode


class SimulatedSupervisor(SupervisorChannel):
    """Answers at once, and only to the gateways of its node."""

    def __init__(self, node: SimulatedNode, nodes: Sequence[SimulatedNode]) -> None:
        self._node = node
        self._nodes = nodes

    def pass_on(self, exchange: Exchange, now_ms: int) -> None:
        is_own = self._node.network.machine_of(exchange.client.origin) == self._node.number
        if exchange.request.api != Api.CLUSTER_VIEW or not is_own:
            raise NotReady("This node runs without a supervisor, so it has no cluster view.")
        nodes = [
            {"node": other.number, "kafka": other.listeners and other.listeners[0][1:]}
            for other in self._nodes
        ]
        is_up = 2 * sum(map(self._hears, self._nodes)) > len(nodes)
        exchange.reply(View(view={"state": "up" if is_up else "down", "nodes": nodes}))

    def _hears(self, other: SimulatedNode) -> bool:
        is_cut = self._node.network.is_cut(other.number, self._node.number)
        return other.up and not other.paused and not is_cut

    def expire(self, now_ms: int) -> None:
        """Do nothing: no request waits."""
