"""Whether the cluster's release can store what Kafka clients ask for.

It may be written once
the cluster has completed its upgrade to that release.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from aegis_cluster import versions
    from aegis_cluster.client.connection.cluster import ClusterClient


async def can_store(
    cluster: ClusterClient, addition: versions.FormatFeature, deadline: float
) -> bool:
    """Whether a format may be written.

    Clients take a refusal as final, so all nodes are asked first: one that has just joined does not
    know the release yet. Raises `Unavailable`.
    """
    release = addition.since
    if cluster.metadata.release < release:
        await cluster.refresh([], deadline)
    if cluster.metadata.release < release:
        await cluster.ask_around(lambda reply: reply.release >= release, deadline)
    return cluster.metadata.release >= release or await cluster.supports_feature(addition, deadline)
