"""Reports to the Kafka gateways of other nodes whether this node's gateway works.

The idea: the kernel accepts connections for a gateway that is paused or stuck, so only its loop can
show that it works. It calls the first shard once a second. If those calls stop, the other gateways
stand in for it (`kafka.brokers`).

The rule it protects: a gateway that has never called is not judged, and a pause of this shard does
not count against it.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

from aegis_cluster.wire.messages.records import AskNodeState, NodeState

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.maintenance.liveness import Liveness
    from aegis_cluster.broker.network.exchange import Exchange

CALLS_EVERY_MS: Final = 1_000
BUSY_FACTOR: Final = 5
"""On an overloaded node, the gateway may be silent this many times as long."""

log = logging.getLogger(__name__)


class GatewayWatch:
    """When the gateway of this shard's node has last called."""

    def __init__(self, env: Environment, liveness: Liveness) -> None:
        self._env = env
        self._liveness = liveness
        self._silent_ms = CALLS_EVERY_MS + env.context.timeouts.stuck_ms
        self._called_ms: int | None = None
        self._is_silent = False
        self.tables: dict[str, int] = {}
        """The entries of the gateway's tables at its last call."""
        env.registry.register(handlers={AskNodeState: self._ask})

    def _ask(self, exchange: Exchange, request: AskNodeState) -> None:
        if request.asker == self._env.own_peer_key.node and exchange.client.caller.is_trusted:
            self._called()
            self.tables = request.tables or {}
        else:
            self._evaluate()
        controller = self._env.controller
        exchange.reply(
            NodeState(
                controller=controller.node if controller else 0, is_gateway_silent=self._is_silent
            )
        )

    def _called(self) -> None:
        if self._is_silent:
            log.info("This node's Kafka gateway works again.")
        # This clock leaves out the pauses of this process.
        self._called_ms = self._liveness.clock_ms
        self._is_silent = False

    def _evaluate(self) -> None:
        if self._called_ms is None or self._is_silent:
            return
        silent_ms = self._liveness.clock_ms - self._called_ms
        if silent_ms >= self._silent_ms * (BUSY_FACTOR if self._liveness.is_busy else 1):
            self._is_silent = True
            log.warning(
                "This node's Kafka gateway has been silent for %.1f s. It is stuck, paused or down."
                " Other gateways serve its clients until it works again.",
                silent_ms / 1_000,
            )
