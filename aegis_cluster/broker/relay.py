"""Passes a call on for a shard that has no link to its target.

If the network fails only between two nodes, both may go on leading, since each reaches a majority.
A coordinator on one then needs the partitions on the other, and reaches them through a third node.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster.broker.network.transport import PeerKey
from aegis_cluster.errors import AegisError, PeerViolation
from aegis_cluster.ids import NodeId, ShardId
from aegis_cluster.wire.messages.peers import RELAYED, Relay
from aegis_cluster.wire.protocol import Api

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.wire.protocol import Reply


def register(env: Environment) -> None:
    """Have a shard relay the calls of others."""

    def relay(exchange: Exchange, request: Relay) -> None:
        if request.relayed not in RELAYED:
            raise PeerViolation("A call of this kind is never relayed.", api=request.relayed)

        def answered(reply: Reply | AegisError) -> None:
            if isinstance(reply, AegisError):
                exchange.refuse(reply)
            else:
                exchange.reply_raw(reply.fields, reply.parts)

        key = PeerKey(NodeId(request.node), ShardId(request.shard))
        api = Api(request.relayed)
        env.call_directly(key, api, request.fields, answered, exchange.wait_ms, exchange.parts)

    env.registry.register(peer_handlers={Relay: relay})
