"""Whether the cluster's release can store what Kafka's clients ask for."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from aegis_cluster import versions
    from aegis_cluster.client.connection.cluster import ClusterClient


async def is_finalized_at(cluster: ClusterClient, release: int, deadline: float) -> bool:
    """All nodes are asked before a no: one that has just joined does not know the release yet.
    Raises `Unavailable`."""
    if cluster.metadata.release < release:
        await cluster.refresh([], deadline)
    if cluster.metadata.release < release:
        await cluster.ask_around(lambda told: told.release >= release, deadline)
    return cluster.metadata.release >= release


async def can_store(cluster: ClusterClient, addition: versions.Addition, deadline: float) -> bool:
    """A client gives up for good after a no. Raises `Unavailable`."""
    is_ready = await is_finalized_at(cluster, addition.since, deadline)
    return is_ready or await cluster.may_write(addition, deadline)
