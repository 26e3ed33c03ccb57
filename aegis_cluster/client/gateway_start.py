"""The steps with which every gateway starts: take over the listening socket, and reach the
cluster."""

from __future__ import annotations

import os
import socket
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from aegis_cluster.client.connection.cluster import ClusterClient
from aegis_cluster.client.connection.metadata import OneNodeRoutes
from aegis_cluster.config import SECRET_VARIABLE
from aegis_cluster.host import system
from aegis_cluster.host.child_log import log_to_parent
from aegis_cluster.network.gateway_arguments import read_arguments
from aegis_cluster.security.certificates import ReloadingTlsContext, TlsFiles

if TYPE_CHECKING:
    from aegis_cluster.config import HostPort
    from aegis_cluster.ids import NodeId
    from aegis_cluster.network.gateway_arguments import GatewayArguments
    from aegis_cluster.security.acl.model import Caller
    from aegis_cluster.security.keys import LinkKeys


@dataclass(frozen=True, slots=True)
class GatewayStart:
    """The values that a gateway's process has got from its parent."""

    listener: socket.socket
    """Clients may wait in it already."""
    arguments: GatewayArguments

    @property
    def node(self) -> NodeId:
        """The node that this gateway belongs to."""
        return self.arguments.node

    @property
    def advertised(self) -> HostPort:
        """The address at which clients reach this gateway."""
        return self.arguments.advertised

    def tls_context(self, *, asks_clients: bool = True) -> ReloadingTlsContext | None:
        """The TLS context of a server; None: connections are not encrypted.

        asks_clients: for their certificates, if the node has authorities for them.

        Raises `ConfigError`.
        """
        given = self.arguments
        if not given.certificate:
            return None
        clients = given.client_authorities if asks_clients else ""
        return ReloadingTlsContext(TlsFiles(given.certificate, given.certificate_key, clients))


def cluster_of(given: GatewayArguments, caller: Caller | None = None) -> ClusterClient:
    """A gateway's client of the cluster, for the running event loop.

    caller: for whom it acts.
    """
    return ClusterClient(
        given.nodes,
        routes=OneNodeRoutes(given.nodes[0], given.data) if given.data else None,
        keys=link_keys(given) if given.has_keys else None,
        insecure=given.insecure,
        cluster_id=given.cluster_id,
        caller=caller,
    )


def gateway_start(argument: str) -> GatewayStart:
    """Set up this process as a gateway, from the only argument of its command line.

    Its log goes to standard error, which the parent reads.
    """
    given = read_arguments(argument)
    log_to_parent()
    system.raise_open_files_limit()
    return GatewayStart(socket.socket(fileno=given.listener), given)


def link_keys(given: GatewayArguments) -> LinkKeys:
    from aegis_cluster.security.keys import KeyList, LinkKeys, PublicKey, load_pair
    from aegis_cluster.security.secret import gateway_links, read_secrets

    if given.has_secret:
        return gateway_links(read_secrets(os.environ[SECRET_VARIABLE], None))
    own_node = PublicKey(given.server)
    return LinkKeys(load_pair(Path(given.key)), KeyList(Path(given.servers)), (own_node,))
