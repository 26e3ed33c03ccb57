"""Builds a node's Kafka gateway, for its process and for the simulator.

`GroupHosts` holds the consumer groups that the gateway coordinates.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from aegis_cluster.client.gateway_start import cluster_of
from aegis_cluster.kafka.brokers import Broker, Brokers
from aegis_cluster.kafka.gateway import Gateway, Settings
from aegis_cluster.kafka.groups.host import GroupHosts
from aegis_cluster.kafka.handlers import HANDLERS
from aegis_cluster.kafka.server import Server
from aegis_cluster.kafka.share.sessions import ShareSessionCache
from aegis_cluster.wire.descriptions import FIRST_LISTENER

if TYPE_CHECKING:
    from aegis_cluster.network.gateway_arguments import GatewayArguments


def assemble(given: GatewayArguments) -> Server:
    """The server of a gateway and its client of the cluster, for the running event loop."""
    cluster = cluster_of(given)
    others = {other.name: other.advertised for other in given.others}
    local_broker = Broker(given.node, {FIRST_LISTENER: given.advertised, **others})
    brokers = Brokers(local_broker, cluster, given.nodes[0])
    is_exempt = "kafka" in given.without_login
    is_closed = given.is_closed and not is_exempt
    security = ("SASL_" if given.users or is_closed else "") + (
        "SSL" if given.certificate else "PLAINTEXT"
    )
    settings = Settings(
        given.create_topics,
        given.partitions,
        given.first_join_ms,
        security,
        given.memory_share,
        given.has_remote_storage,
        has_keys=given.has_keys,
        is_closed=is_closed,
        is_exempt=is_exempt,
    )
    server = Server(Gateway(cluster, given.node, brokers, settings), HANDLERS, users=given.users)
    brokers.table_sizes = partial(_table_sizes, server)
    return server


def _table_sizes(server: Server) -> dict[str, int]:
    gateway = server.gateway
    return {
        "connections": len(server.clients),
        "groups": gateway.state(GroupHosts).count(),
        "share_sessions": gateway.state(ShareSessionCache).count(),
        **gateway.cluster.table_sizes(),
    }
