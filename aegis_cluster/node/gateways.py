"""Runs the gateways of a node: one process for each other protocol that its clients speak.

The idea: this process opens the listening sockets and passes them on. So a port that is taken is
found before anything starts, and clients that connect while a gateway starts again only wait. Each
is a `SupervisedProcess`: a child that is restarted when it ends.
"""

from __future__ import annotations

import errno
import os
import socket
import stat
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from aegis_cluster import versions
from aegis_cluster.cluster.closing import is_closed
from aegis_cluster.config import HostPort, control_endpoint, is_loopback
from aegis_cluster.errors import ConfigError
from aegis_cluster.host import children, system
from aegis_cluster.ids import ShardId
from aegis_cluster.network.gateway_arguments import GatewayArguments, ListeningSocket
from aegis_cluster.node.polling import tries_for
from aegis_cluster.node.side_process import SupervisedProcess
from aegis_cluster.security.keys import load_pair

if TYPE_CHECKING:
    from aegis_cluster.node_config import NodeConfig

BACKLOG: Final = 1_024
"""Clients that may wait until the gateway accepts them."""
BIND_S: Final = 2.0
"""The longest wait for a port of a process that is ending."""


class Gateway(NamedTuple):
    """The program of a gateway, and its address."""

    name: str
    """Begins the lines of its output in the log."""
    module: str
    listens_at: HostPort
    """Port 0: any free one."""
    reached_at: HostPort | None = None
    """The address for clients; None: where it listens."""
    users: bool = False
    """Whether clients must log in."""
    others: tuple[tuple[str, HostPort, HostPort], ...] = ()
    """More listeners: the name of each, where it listens, and where it is reached."""
    only_metrics: bool = False


KAFKA_MODULE: Final = "aegis_cluster.kafka"
HTTP_MODULE: Final = "aegis_cluster.http"


def gateways_of(config: NodeConfig) -> list[Gateway]:
    """Return the gateways that a node's file asks for."""
    gateways = []
    if config.kafka is not None:
        advertised = config.advertised_listeners
        others = tuple(
            (name, address, advertised[name]) for name, address, _ in config.kafka_listeners
        )
        reached_at = config.kafka_reached_at
        users = config.asks_login("kafka")
        gateways.append(Gateway("kafka", KAFKA_MODULE, config.kafka, reached_at, users, others))
    if first := config.http or config.http_metrics:
        metrics = config.http and config.http_metrics
        others = (("http_metrics", metrics, metrics),) if metrics else ()
        users = config.asks_login("http")
        gateways.append(Gateway("http", HTTP_MODULE, first, None, users, others, not config.http))
    return gateways


def warnings_of(config: NodeConfig) -> Iterator[str]:
    """Yield what makes the node less protected than its file suggests."""
    logins = [f"`{key}`" for key in ("kafka_users", "http_users") if getattr(config, key)]
    if logins and not config.has_keys:
        yield (
            f"With {' and '.join(logins)} clients authenticate, but this node has no keys: whoever"
            f" reaches its own ports at {config.listens_at} can read and write everything, and add"
            " users. Give it keys (`[node.security]`)."
        )
    if config.http and (url := config.http_public_url):
        if not (config.has_keys or config.http_users):
            yield f"Unless the proxy asks for a login, {url} is open to all. Give the node keys."
        elif not (is_loopback(config.http.host) or config.tls.certificate):
            yield f"HTTP from the proxy to {config.http} is not encrypted. Set `[node.tls]`."
    with suppress(OSError):  # the gateway says that it cannot read the file
        if config.tls.key and config.tls.key.stat().st_mode & stat.S_IROTH:
            yield f"Everybody can read the TLS key {config.tls.key}. Run `chmod 600` on it."


def arguments_of(
    config: NodeConfig, cluster_id: str = "", board: int = 0, release: int = versions.NEWEST
) -> GatewayArguments:
    """Return the arguments that all gateways of a node get.

    release: that of the node's data.
    """
    others = [control_endpoint(*peer) for peer in config.others]
    plain = GatewayArguments(
        node=config.node_id,
        nodes=(config.endpoint, *others),
        cluster_id=cluster_id,
        shards=tuple(config.control_endpoint(ShardId(shard)) for shard in range(config.shards)),
        board=board,  # the descriptor of the shared memory with the shards' heartbeats
        insecure=config.insecure,
        without_login=config.without_login,
        is_closed=config.has_keys and is_closed(release),
        serves_data=config.serves_data,
        serves_ui=config.http_ui,
        public_url=config.http_public_url or "",
        allowed_origins=config.http_allowed_origins,
        trusted_proxies=config.http_trusted_proxies,
        first_join_ms=config.kafka_first_join_ms,
        create_topics=config.kafka_create_topics,
        partitions=config.kafka_partitions,
        has_remote_storage=config.remote_storage is not None,
        certificate=str(config.tls.certificate or ""),
        certificate_key=str(config.tls.key or ""),
        client_authorities=str(config.tls.clients or ""),
        memory_share=config.memory_share,
    )
    security = config.security
    if security.key is None:
        return replace(plain, has_secret=config.has_secret)
    public_key = load_pair(security.key).public
    return replace(plain, key=str(security.gateway), servers=str(security.peers), server=public_key)


class GatewayProcess(SupervisedProcess):
    """Runs one gateway from `start` to `end`."""

    def __init__(
        self, gateway: Gateway, arguments: GatewayArguments, *, notify: Callable[[str], None]
    ) -> None:
        """Open its ports. Raises `ConfigError` if that is impossible.

        notify: writes a line to the log. The gateway's own thread calls it.
        """
        super().__init__(gateway.name, notify)
        with ExitStack() as opened:
            first = opened.enter_context(_listen(gateway.name, gateway.listens_at))
            others = tuple(
                ListeningSocket(
                    name, opened.enter_context(_listen(name, address)).fileno(), reached_at
                )
                for name, address, reached_at in gateway.others
            )
            self._ports = opened.pop_all()
        self._descriptors = (first.fileno(), *(other.descriptor for other in others))
        if arguments.board:
            self._descriptors += (arguments.board,)
        self.reached_at = gateway.reached_at or gateway.listens_at._replace(
            port=first.getsockname()[1]
        )
        """The address for clients."""
        with_keys = replace(
            arguments,
            listener=first.fileno(),
            advertised=self.reached_at,
            others=others,
            users=gateway.users,
            only_metrics=gateway.only_metrics,
        )
        self._command = children.python_command(gateway.module, with_keys.written())

    def _spawn(self) -> children.Process:
        return children.start_server(self._command, self._descriptors)

    def end(self) -> None:
        """End the gateway, and close its ports."""
        super().end()
        self._ports.close()


def _listen(name: str, wanted: HostPort) -> socket.socket:
    """Open a gateway's port, and wait a moment for a process that is ending. Raises
    `ConfigError`."""
    for _try in tries_for(BIND_S):
        try:
            if system.has_other_listener(*wanted):
                raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))
            (family, *_, address), *_ = socket.getaddrinfo(*wanted, type=socket.SOCK_STREAM)
            both = wanted.host == "::" and socket.has_dualstack_ipv6()  # "all addresses"
            return socket.create_server(
                address, family=family, backlog=BACKLOG, dualstack_ipv6=both
            )
        except OSError as error:
            failure = error
            if error.errno != errno.EADDRINUSE:
                break
    raise ConfigError(
        f"The address {wanted} of `{name}` cannot be used: {failure.strerror or failure}. Stop the"
        " program that has it, or choose another port.",
        address=str(wanted),
    ) from failure
