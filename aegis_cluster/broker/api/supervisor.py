"""Forwards requests about leases and the cluster view to the node's supervisor process."""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster.errors import NotReady
from aegis_cluster.wire.messages.records import AskView, LeaseAction

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.network.supervisor_channel import SupervisorChannel


def register(env: Environment, line: SupervisorChannel | None) -> None:
    def pass_on(exchange: Exchange, request: AskView | LeaseAction) -> None:
        if env.context.leases is not None:
            exchange.reply(env.context.leases(request))
            return
        if line is None:
            raise NotReady("This node runs without a supervisor, so it has no cluster view.")
        line.pass_on(exchange, env.now_ms)

    env.registry.register(
        handlers={AskView: pass_on, LeaseAction: pass_on},
        tick=None if line is None else lambda: line.expire(env.now_ms),
    )
