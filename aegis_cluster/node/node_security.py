"""Loads the keys that a node's file refers to.

The idea: besides its own key pair, a running node has an *operator* key, which is created at every
start and stored in its data directory. With it, the supervisor and anyone who can read that
directory can send requests to this node's shards. Other nodes do not accept it.
"""

from __future__ import annotations

import socket
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import NotReady
from aegis_cluster.host import owners
from aegis_cluster.node_config import NoAddress
from aegis_cluster.security.keys import (
    KeyList,
    LinkKeys,
    NodeKeys,
    PublicKey,
    load_pair,
    new_pair,
    replace_pair,
)
from aegis_cluster.security.secret import SecretKeys, admin_links, derive, read_secrets
from aegis_cluster.storage.files.disk import RealDisk
from aegis_cluster.storage.files.reserve import NO_SPACE, retry_with_reserve

if TYPE_CHECKING:
    from aegis_cluster.node_config import NodeConfig

OPERATOR_NAME: Final = "operator.key"


def secrets_of(config: NodeConfig) -> list[str]:
    """Return the node's secrets; none if it has key files or no keys. Raises `ConfigError`."""
    return read_secrets(config.secret, config.secret_file)


def node_keys(config: NodeConfig, operator: PublicKey | None = None) -> NodeKeys | None:
    """Load the keys that the node's file names, or return None if it names none. Raises
    `ConfigError` if a file is missing or invalid, or if other users can read the secret key."""
    if secrets := secrets_of(config):
        return SecretKeys(secrets, operator)
    security = config.security
    if security.key is None or security.peers is None or security.clients is None:
        return None
    node_pair = load_pair(security.key)
    peers = KeyList(security.peers)
    clients = KeyList(security.clients)
    return NodeKeys(node_pair, peers=peers, clients=clients, operator=operator)


def gateway_keys(config: NodeConfig) -> tuple[str, ...]:
    """Return the public keys of the node's gateways; none if it has no keys, or no such file in
    use. Raises `ConfigError`."""
    file = config.security.gateway
    if file is not None and config.gateway_addresses:
        return (load_pair(file).public,)
    return tuple(derive(secret).gateway.public for secret in secrets_of(config))


def new_operator(config: NodeConfig) -> PublicKey | None:
    """Create and store the operator key for this start. Returns its public key, or None for a node
    without key files.

    Raises `ConfigError` if the node's own keys are wrong, so that not every shard has to fail.
    """
    if node_keys(config) is None or config.has_secret:
        return None
    pair = new_pair("operator")
    file = config.data / OPERATOR_NAME
    try:
        retry_with_reserve(RealDisk(), str(config.data), lambda: replace_pair(pair, file))
        owners.give(file)
    except OSError as error:
        if error.errno not in NO_SPACE or not file.exists():
            raise
        pair = load_pair(file)  # that of the last start
    return pair.public


def operator_links(config: NodeConfig) -> LinkKeys | None:
    """Return the keys for requests to this node's own shards, or None if it has none. Raises
    `NotReady` before the node's first start, which stores the operator key."""
    if secrets := secrets_of(config):
        return admin_links(secrets)
    if config.security.key is None:
        return None
    if not (config.data / OPERATOR_NAME).exists():
        raise NotReady(f"{config.name} has not started yet.")
    node_pair = load_pair(config.security.key)
    return LinkKeys(load_pair(config.data / OPERATOR_NAME), None, (node_pair.public,))


def listening_host(config: NodeConfig) -> str:
    """Return the numeric address to bind. Raises `ConfigError` if a name has none."""
    try:
        addresses = socket.getaddrinfo(config.listens_at, None, type=socket.SOCK_STREAM)
    except OSError as error:
        raise NoAddress(
            f"`node.host` is {config.listens_at!r}, a name that leads to no address here: {error}."
            " Name an address of this machine, or set `node.bind`.",
            host=config.listens_at,
        ) from error
    # Clients connect to a name's IPv4 address if it has one, so the node listens there.
    addresses.sort(key=lambda item: item[0] != socket.AF_INET)
    return str(addresses[0][4][0])
