"""Changes and lists the cluster's quotas."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from aegis_cluster.wire.messages.quotas import AskQuotas, AskUsages, ChangeQuotas

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.wire.messages.quotas import Quota, QuotaChange, Usage


async def set_quotas(
    cluster: ClusterClient, changes: Sequence[QuotaChange], deadline: float
) -> None:
    """Make all of these changes or none, on all nodes that answer. Raises `Refused`."""
    done = await cluster.ask_controller(ChangeQuotas(list(changes)), deadline)
    # Wait until the reachable nodes have applied this entry of the metadata log.
    await cluster.await_propagation(done.index, deadline)


async def list_quotas(cluster: ClusterClient, deadline: float) -> list[Quota]:
    """Return all quotas. Raises `Unavailable`."""
    return (await cluster.ask_any(AskQuotas(), deadline)).quotas or []


async def read_usages(cluster: ClusterClient, deadline: float) -> list[Usage]:
    """Return the use of each quota in the last ten minutes. Raises `RequestTimeout`."""
    return (await cluster.ask_controller(AskUsages(), deadline)).usages
