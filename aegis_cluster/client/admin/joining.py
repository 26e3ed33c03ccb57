"""Asks a cluster to accept a node."""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster.wire.descriptions import node_to_fields
from aegis_cluster.wire.messages.joining import AddNode

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.wire.descriptions import NodeInfo
    from aegis_cluster.wire.messages.joining import NodeAdded


async def add_node(
    cluster: ClusterClient,
    info: NodeInfo,
    deadline: float,
    *,
    replaces: bool = False,
    dry_run: bool = False,
) -> NodeAdded:
    """Get the id of a node, and metadata that has it. A repeat gets the same id.

    Raises `ConfigError` with the controller's reason, `RequestTimeout`, `OutcomeUnknown`.
    """
    await cluster.refresh([], deadline)
    added = await cluster.ask_controller(AddNode(node_to_fields(info), replaces, dry_run), deadline)
    await cluster.refresh([], deadline, added.index)
    return added
