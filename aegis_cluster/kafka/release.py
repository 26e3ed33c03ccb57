"""Whether the cluster's release can store what Kafka's clients ask for."""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster import versions

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient


async def can_store(cluster: ClusterClient, addition: versions.Addition, deadline: float) -> bool:
    """A client gives up for good after a no, so all nodes are asked: one that has just joined does
    not know the release yet. Raises `Unavailable`."""
    if not versions.may_write(addition, cluster.metadata.release):
        await cluster.refresh([], deadline)
    if not versions.may_write(addition, cluster.metadata.release):
        await cluster.ask_around(lambda told: versions.may_write(addition, told.release), deadline)
    return await cluster.may_write(addition, deadline)
