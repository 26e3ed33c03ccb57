"""The CURVE keys that `aegis cluster up` creates for local nodes, gateways and clients.

The rule it protects: keys are written before the node files that refer to them, and never replaced.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.project import PROJECT_FILE
from aegis_cluster.config import load_streaming_config
from aegis_cluster.errors import ConfigError
from aegis_cluster.node.local_cluster.toml_text import update_project_file
from aegis_cluster.security.keys import (
    PUBLIC_SUFFIX,
    is_key_name,
    load_pair,
    new_pair,
    write_new_pair,
    write_public,
)

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.node_config import NodeConfig

KEYS_DIRECTORY: Final = "keys"
"""Lies beside the node files."""
NODE_KEY: Final = "node.security.key"
GATEWAY_KEY: Final = "node.security.gateway"

CLIENT: Final = "client"
"""The user as whom commands act in the directory of a new cluster."""


def key_settings(node: NodeConfig, *, secure: bool, with_gateway: bool) -> dict[str, str]:
    """Return the settings about keys that a node lacks.

    secure: it is to have keys.
    """
    settings = {}
    if secure and not node.has_keys:
        settings = {
            NODE_KEY: f"{KEYS_DIRECTORY}/{node.name}.key",
            "node.security.peers": f"{KEYS_DIRECTORY}/peers",
            "node.security.clients": f"{KEYS_DIRECTORY}/clients",
        }
    if with_gateway and (secure or node.has_keys) and node.security.gateway is None:
        settings[GATEWAY_KEY] = f"{KEYS_DIRECTORY}/gateway.key"
    return settings


def write_keys(folder: Path, node: NodeConfig, settings: Mapping[str, object]) -> None:
    """Create the keys that these new settings of a node need.

    folder: that of the node files.

    Raises `ConfigError` if they would not be used or not be accepted.
    """
    keys = folder / KEYS_DIRECTORY
    clients = node.security.clients or keys / "clients"
    if NODE_KEY in settings:
        file = folder.parent / PROJECT_FILE
        if not file.exists() or load_streaming_config(file).security.key is None:
            _name_client_keys(folder.parent, CLIENT)
        _write_pair(keys, node.name, keys / "peers")
        _write_pair(keys, CLIENT, clients)
    if GATEWAY_KEY in settings:
        if clients.is_file():
            raise ConfigError(
                f"{node.name} accepts only the client {clients}, so no key can be added for its"
                f" gateways. Set `{GATEWAY_KEY}` to the .key file of that client.",
                key=GATEWAY_KEY,
            )
        _write_pair(keys, "gateway", clients)


def write_node_key(node: NodeConfig, others: Iterable[NodeConfig]) -> None:
    """Create the pair of a new node, and let the others accept it. Raises `ConfigError`."""
    if node.security.key is None:
        return
    for accepted in dict.fromkeys(filter(None, (other.security.peers for other in others))):
        if accepted.is_file():
            raise ConfigError(
                f"The nodes accept only the key {accepted}, so none can be added. Write a file for"
                " the new node that uses this key, and add it with --config."
            )
        _write_pair(node.security.key.parent, node.name, accepted)


def can_name_client(user: str) -> bool:
    """Whether a user's key pair can be beside those of the nodes and their gateways."""
    return is_key_name(user) and not re.fullmatch(r"gateway|node-\d+", user)


def act_as(folder: Path, user: str) -> None:
    """Give the commands of a new cluster this user's key pair.

    folder: that of the node files.
    """
    _write_pair(folder / KEYS_DIRECTORY, user, folder / KEYS_DIRECTORY / "clients")
    _name_client_keys(folder.parent, user)


def _write_pair(keys: Path, name: str, accepted: Path) -> None:
    """Create a pair in `keys` if there is none, and put its public key into `accepted`."""
    secret = keys / f"{name}.key"
    if secret.exists():
        pair = load_pair(secret)
    else:
        pair = new_pair(name)
        write_new_pair(pair, keys)
    accepted.mkdir(exist_ok=True)
    write_public(pair, accepted / f"{name}{PUBLIC_SUFFIX}")


def _name_client_keys(directory: Path, user: str) -> None:
    settings = {
        "streaming.security.key": f"nodes/{KEYS_DIRECTORY}/{user}.key",
        "streaming.security.servers": f"nodes/{KEYS_DIRECTORY}/peers",
    }
    update_project_file(directory, settings)
