"""The client keys that a node accepts, and their owners."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aegis_cluster.wire.messages.users import Key

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment

ISSUED: Final = "credential"
"""Stands for the file of a key that the cluster has issued."""


def keys_of(env: Environment) -> list[Key]:
    """Return the client keys in this node's files, and those that the cluster has issued."""
    gateways = [
        *env.context.gateway_keys,
        *(info.gateway_key for info in env.metadata.nodes.values()),
    ]
    states = dict.fromkeys(env.metadata.revoked_keys, "revoked") | dict.fromkeys(
        gateways, "gateway"
    )
    issued = ((user, public, ISSUED) for public, user in env.metadata.issued_keys.items())
    keys = (*env.context.client_keys(), *issued)
    return [Key(user, public, file, states.get(public, "active")) for user, public, file in keys]


def key_owners(env: Environment) -> set[str]:
    """Return the users who have a valid key."""
    return {key.user for key in keys_of(env) if key.state == "active"}


def key_file_owners(env: Environment) -> set[str]:
    """Return those whose key is in a file, which only the node's operator can add."""
    return {key.user for key in keys_of(env) if key.state == "active" and key.file != ISSUED}
