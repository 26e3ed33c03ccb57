"""Changes and lists the cluster's quotas.

Quotas need a cluster whose upgrade to their release is finalized, which `supports_feature` checks.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from aegis_cluster import versions
from aegis_cluster.wire.messages.quotas import AskQuotas, AskUsages, ChangeQuotas

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.wire.messages.quotas import Quota, QuotaChange, Usage


async def set_quotas(
    cluster: ClusterClient, changes: Sequence[QuotaChange], deadline: float
) -> None:
    """Make all of these changes or none, on all nodes that answer. Raises `Refused`."""
    if not await cluster.supports_feature(versions.QUOTAS, deadline):
        raise versions.not_finalized("Quotas", cluster.metadata.release)
    done = await cluster.ask_controller(ChangeQuotas(list(changes)), deadline)
    # Wait until the reachable nodes have applied this entry of the metadata log.
    await cluster.await_propagation(done.index, deadline)


async def list_quotas(cluster: ClusterClient, deadline: float) -> list[Quota]:
    """Return all quotas. Raises `Unavailable`."""
    if not versions.supports_feature(versions.QUOTAS, cluster.metadata.release):
        await cluster.refresh([], deadline)
        if not versions.supports_feature(versions.QUOTAS, cluster.metadata.release):
            return []
    return (await cluster.ask_any(AskQuotas(), deadline)).quotas or []


async def read_usages(cluster: ClusterClient, deadline: float) -> list[Usage]:
    """Return the use of each quota in the last ten minutes. Raises `RequestTimeout`."""
    if not versions.supports_feature(versions.QUOTAS, cluster.metadata.release):
        return []
    return (await cluster.ask_controller(AskUsages(), deadline)).usages
