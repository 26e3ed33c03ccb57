"""Tells a simulated node's gateway which nodes are up, as the cluster view does.

A simulation runs no supervisors. This one knows what the view would say: a node is up until nothing
was heard from it for the view's time, and a node without a majority has no view.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster.broker.network.supervisor_line import SupervisorLine
from aegis_cluster.errors import NotReady
from aegis_cluster.node.view.table import UP_MS
from aegis_cluster.wire.protocol import Api

if TYPE_CHECKING:
    from collections.abc import Mapping

    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.config import HostPort
    from aegis_cluster.testing.simulator.node import SimulatedNode


class SimulatedSupervisor(SupervisorLine):
    """Answers at once, and only to the gateways of its node."""

    def __init__(self, node: SimulatedNode, brokers: Mapping[SimulatedNode, HostPort]) -> None:
        self._node = node
        self._brokers = brokers
        self._heard_ms: dict[SimulatedNode, int] = {}

    def pass_on(self, exchange: Exchange, now_ms: int) -> None:
        is_own = self._node.network.machine_of(exchange.client.origin) == self._node.number
        if exchange.request.api != Api.CLUSTER_VIEW or not is_own:
            raise NotReady("This node runs without a supervisor, so it has no cluster view.")
        heard = [other for other in self._brokers if self._hears(other)]
        self._heard_ms |= dict.fromkeys(heard, now_ms)
        nodes = [
            {
                "node": other.number,
                "up": now_ms - self._heard_ms.setdefault(other, now_ms) < UP_MS,
                "kafka": list(address),
            }
            for other, address in self._brokers.items()
        ]
        exchange.reply([{"state": "up" if 2 * len(heard) > len(nodes) else "down", "nodes": nodes}])

    def _hears(self, other: SimulatedNode) -> bool:
        is_cut = self._node.network.is_cut(other.number, self._node.number)
        return other.up and not other.paused and not is_cut

    def expire(self, now_ms: int) -> None:
        """Do nothing: no question waits."""
