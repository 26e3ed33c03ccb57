"""Decides whether a node may raise its directory from the formats of an older release.

A node writes no format older than `versions.FLOOR`, so it raises an older directory when it opens
it. While other nodes of such a cluster run, they could still go back to a release that cannot read
what this node would send them. Only the operator may give that up, by finalizing the cluster.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from aegis_cluster import versions
from aegis_cluster.cluster import address_book
from aegis_cluster.config import control_endpoint
from aegis_cluster.node.directory.address_file import read_address_book
from aegis_cluster.node.directory.identity import has_data, load_identity
from aegis_cluster.node.node_security import operator_links
from aegis_cluster.storage.inspect.read_only import ReadOnlyDisk

if TYPE_CHECKING:
    from aegis_cluster.node_config import NodeConfig
    from aegis_cluster.security.keys import LinkKeys

type ReleaseAt = Callable[[Sequence[str], LinkKeys | None, str], int | None]
"""Returns the release at which the cluster with an id is finalized, by the nodes at some control
endpoints, or None if none of them runs."""


def require_no_older_peers(config: NodeConfig, release_at: ReleaseAt) -> None:
    """Raise `UnsupportedVersion` for a rolling upgrade of a cluster that was never finalized. This
    writes nothing."""
    if not has_data(config.data):
        return
    identity = load_identity(ReadOnlyDisk(), config)
    if identity.release >= versions.FLOOR:
        return
    book = address_book.at_start(
        read_address_book(config.data),
        me=identity.node,
        name=config.name,
        address=config.address,
        peers=config.numbered_peers,
        join=config.others,
    )
    others = {*book.listed, *filter(None, book.nodes.values())} - {config.address}
    if not others:
        return
    endpoints = [control_endpoint(*address, 0) for address in sorted(others)]
    release = release_at(endpoints, operator_links(config), identity.cluster_id)
    if release is not None and release < versions.FLOOR:
        raise versions.never_finalized(release)
