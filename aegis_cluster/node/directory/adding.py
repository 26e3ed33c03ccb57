"""Prepares the data directory of a node that a running cluster has accepted."""

from __future__ import annotations

import uuid
from collections.abc import Iterable
from dataclasses import replace
from typing import TYPE_CHECKING

from aegis_cluster.cluster.address_book import of_new_node
from aegis_cluster.errors import ConfigError
from aegis_cluster.ids import NodeId
from aegis_cluster.node.directory.address_file import read_address_book, write_address_book
from aegis_cluster.node.directory.identity import (
    check_identity,
    make_directory,
    read_identity,
    write_identity,
)
from aegis_cluster.node.directory.lock import lock_directory
from aegis_cluster.node.directory.removal import require_member
from aegis_cluster.node.node_security import listening_host, node_keys
from aegis_cluster.node_config import NodeSecurity
from aegis_cluster.storage.files.disk import RealDisk
from aegis_cluster.wire.descriptions import NodeInfo

if TYPE_CHECKING:
    from aegis_cluster.node.directory.identity import Identity
    from aegis_cluster.node_config import NodeConfig


def examine(config: NodeConfig) -> Identity | None:
    """Return the identity in the node's directory, or None if that is empty. Raises `ConfigError`
    or `CorruptLog` for a node that could not start, before its cluster hears of it."""
    require_member(config.data)
    node_keys(config)
    listening_host(config)
    identity = read_identity(RealDisk(), str(config.data))
    if identity is not None:
        check_identity(config, identity)
    return identity


def without_keys(config: NodeConfig) -> NodeConfig:
    """Return the settings for a dry run, which creates no keys."""
    return replace(config, security=NodeSecurity())


def ids_in(nodes: Iterable[NodeConfig]) -> set[int]:
    """Return the ids of these nodes, and of all that they have heard of."""
    ids: set[int] = {0}
    for config in nodes:
        book = read_address_book(config.data)  # its stored address book
        ids |= {config.node_id, *((*book.nodes, *book.removed) if book else ())}
    return ids


def described(config: NodeConfig) -> NodeInfo:
    """Return the node as a new member that has not run yet. Its id is not known."""
    incarnation = uuid.uuid4().hex
    rack = config.rack or ""
    return NodeInfo(
        NodeId(1), incarnation, config.name, *config.address, config.shards, "", (), rack
    )


def check_id(config: NodeConfig, node: int) -> None:
    """Raise `ConfigError` if the file names another id than the cluster gives."""
    if config.id not in (None, node):
        raise ConfigError(
            f"The cluster gives {config.name} the id {node}, and its file has `id = {config.id}`."
            " Remove that line."
        )


def prepare(config: NodeConfig, identity: Identity, nodes: Iterable[NodeInfo]) -> None:
    """Store where the other nodes are, and the identity unless the directory has it already."""
    disk = RealDisk()
    directory = str(config.data)
    book = of_new_node(identity.node, config.name, config.address, config.others, nodes)
    make_directory(disk, directory)
    lock = lock_directory(disk, directory)
    try:
        write_address_book(disk, config.data, book)
        if read_identity(disk, directory) is None:
            write_identity(disk, directory, identity)
    finally:
        lock.release()
