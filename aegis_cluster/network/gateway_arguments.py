"""The settings that a gateway's process gets from its parent, as its only argument."""

from __future__ import annotations

from importlib.util import find_spec
from typing import Final, NamedTuple

import msgspec

from aegis_cluster.basics.text.extras import install_command
from aegis_cluster.config import HostPort
from aegis_cluster.errors import ConfigError
from aegis_cluster.ids import NodeId  # noqa: TC001 - msgspec reads the annotations
from aegis_cluster.limits import KAFKA_PARTITIONS_DEFAULT

EXIT_CONFIG: Final = 3
"""The exit code of a gateway whose settings are wrong, as that of a shard."""


class ListeningSocket(NamedTuple):
    """Another listening socket of a gateway."""

    name: str
    descriptor: int
    advertised: HostPort


class GatewayArguments(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """How to serve clients of another protocol for one node. Paths are absolute."""

    node: NodeId
    """The node that it belongs to."""
    nodes: tuple[str, ...]
    """Control endpoints of the cluster's nodes, its own first."""
    cluster_id: str = ""
    """The cluster of that node. Another one may answer at the other endpoints."""
    shards: tuple[str, ...] = ()
    """Control endpoints of the shards of its own node."""
    board: int = 0
    """The descriptor of the shared memory with its shards' heartbeats; 0: it has none."""
    listener: int = 0
    """The descriptor of the listening socket. The parent keeps it, so clients wait while the
    gateway starts again, and no other program can take the port meanwhile."""
    advertised: HostPort = HostPort("", 0)
    """The address at which clients reach it."""
    others: tuple[ListeningSocket, ...] = ()
    """The sockets of `kafka_listeners`, or that of `http_metrics`."""
    only_metrics: bool = False
    """Whether `listener` is that of `http_metrics`, because the node has no `http`."""
    data: str = ""
    """The data endpoint of an embedded node; "": the nodes are in the metadata."""
    directory: str = ""
    """The files of that node, if it runs in the gateway's process, as that of a test does."""
    insecure: bool = False
    """Whether to connect to other machines without keys."""
    key: str = ""
    """The key pair with which it connects to the nodes; "": it needs none."""
    servers: str = ""
    """The public keys of the other nodes."""
    server: str = ""
    """The public key of its own node."""
    has_secret: bool = False
    """Whether its keys follow from the secret in its environment instead."""
    users: bool = False
    """Whether clients must log in, whatever the ACLs say."""
    without_login: tuple[str, ...] = ()
    """The node's setting of this name."""
    is_closed: bool = False
    """Whether a client without a login is refused unless ACLs name the anonymous user."""
    serves_data: bool = False
    """Whether HTTP has the routes of messages and events."""
    serves_ui: bool = False
    """Whether it also has the dashboard."""
    public_url: str = ""
    allowed_origins: tuple[str, ...] = ()
    trusted_proxies: tuple[str, ...] = ()
    """The node's `http_public_url`, `http_allowed_origins` and `http_trusted_proxies`."""
    first_join_ms: int = 0
    """How long an empty group waits for more members before it assigns partitions."""
    create_topics: bool = True
    """Whether a topic is created when a client names it."""
    partitions: int = KAFKA_PARTITIONS_DEFAULT
    """The partitions of a topic that a client creates without giving a number."""
    has_remote_storage: bool = False
    certificate: str = ""
    """The certificate for TLS, a PEM file; "": connections are not encrypted."""
    certificate_key: str = ""
    client_authorities: str = ""
    """The issuers of the certificates that clients must have, a PEM file; "": they need none."""
    memory_share: float = 1.0
    """The factor by which a node with little memory scales its buffers."""

    @property
    def has_keys(self) -> bool:
        return bool(self.key) or self.has_secret

    def written(self) -> str:
        """The argument for the command line."""
        return msgspec.json.encode(self).decode()


def read_arguments(text: str) -> GatewayArguments:
    """Read the argument of the command line. Raises `msgspec.MsgspecError`."""
    return msgspec.json.decode(text, type=GatewayArguments)


HTTP_LIBRARIES: Final = (
    "uvicorn", "starlette", "google", "google.protobuf", "google.type", "grpc_tools", "jsonschema",
    "referencing", "itsdangerous", "prometheus_client", "cryptography",
)  # fmt: skip
"""The modules of the extra `http`, each after its package."""


def require_http_libraries() -> None:
    """Raise `ConfigError` if the gateway for HTTP cannot run with this Python."""
    for name in HTTP_LIBRARIES:
        if find_spec(name) is None:
            raise ConfigError(
                f"HTTP needs the module {name}, which is missing: run `{install_command('http')}`."
            )
