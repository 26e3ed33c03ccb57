"""Finds the nodes that `aegis cluster up` has started for a project."""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster.node.local_cluster.discovery import cluster_here

if TYPE_CHECKING:
    from pathlib import Path


def project_nodes(nodes: Path) -> tuple[list[str], str | None]:
    """Return their addresses and their cluster's id. Raises `Unavailable` if all are stopped."""
    addresses, cluster_id = cluster_here(nodes.parent)
    return addresses.split(","), cluster_id or None
