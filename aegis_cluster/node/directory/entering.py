"""Turns an empty data directory into that of a cluster's member, on the node's own machine."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from aegis_cluster import versions
from aegis_cluster.cluster.address_book import of_new_node
from aegis_cluster.config import NodeAddress
from aegis_cluster.errors import CorruptLog
from aegis_cluster.node.directory.address_file import write_address_book
from aegis_cluster.node.directory.duplicates import unmark_duplicate
from aegis_cluster.node.directory.identity import (
    CANDIDATE_NAME,
    Identity,
    InitialMember,
    require_no_restore,
    write_identity,
)
from aegis_cluster.storage.files.checked_file import read_typed, write_checked

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.storage.files.disk import Disk
    from aegis_cluster.wire.descriptions import NodeInfo


def own_incarnation(disk: Disk, directory: str, draw: Callable[[], str]) -> str:
    """Return the incarnation (a random id from `draw`) of an empty directory. It is durable, so
    that a restart during the bootstrap does not look like a lost disk."""
    # This file holds the incarnation until the node has joined a cluster.
    path = f"{directory}/{CANDIDATE_NAME}"
    version = versions.BOOTSTRAP.newest
    with suppress(FileNotFoundError, CorruptLog):
        incarnation = read_typed(disk, path, kind=CANDIDATE_NAME, version=version, shape=str)
        disk.sync_dir(directory)  # the last start may have ended before that
        return incarnation
    incarnation = draw()
    write_checked(disk, path, kind=CANDIDATE_NAME, version=version, body=incarnation)
    return incarnation


def enter_cluster(
    disk: Disk,
    data: Path,
    listed: Sequence[NodeAddress],
    cluster_id: str,
    release: int,
    me: NodeInfo,
    nodes: Sequence[NodeInfo],
    is_initial_member: bool,
) -> None:
    """Make a waiting node a member; see `store_membership`."""
    require_no_restore(disk, str(data))
    store_membership(disk, data, listed, cluster_id, release, me, nodes, is_initial_member)
    end_waiting(disk, data)


def store_membership(
    disk: Disk,
    data: Path,
    listed: Sequence[NodeAddress],
    cluster_id: str,
    release: int,
    me: NodeInfo,
    nodes: Sequence[NodeInfo],
    is_initial_member: bool,
) -> None:
    """Store where the other nodes are, and then the identity.

    is_initial_member: `nodes` are the initial members.
    """
    address = NodeAddress(me.host, me.base_port)
    write_address_book(disk, data, of_new_node(me.node, me.name, address, listed, nodes))
    first = nodes if is_initial_member else ()
    initial_members = tuple(
        InitialMember(*node.member, node.host, node.base_port) for node in first
    )
    names = tuple(node.name for node in first)
    write_identity(
        disk, str(data), Identity(cluster_id, *me.member, initial_members, release, names, True)
    )


def end_waiting(disk: Disk, data: Path) -> None:
    """Remove the files of a waiting node, once its directory has an identity."""
    disk.remove(f"{data}/{CANDIDATE_NAME}")
    unmark_duplicate(disk, str(data))
