"""The metrics of quotas, from the controller's usage table, which counts for all gateways."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aegis_cluster.client.admin.quotas import read_usages
from aegis_cluster.errors import AegisError
from aegis_cluster.http.metrics.text import Metric

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient

ANSWER_S: Final = 0.5


async def quota_metrics(cluster: ClusterClient) -> list[Metric]:
    """The metrics of the quotas in use; none while there is no controller."""
    try:
        usages = await read_usages(cluster, cluster.deadline_in(ANSWER_S))
    except AegisError:
        return []
    rates = Metric("aegis_quota_bytes_per_second", "The quota of a user")
    sizes = Metric("aegis_quota_bytes_total", "Bytes that count against a quota", "counter")
    delays = Metric(
        "aegis_quota_delay_seconds_total", "Time in which a quota has delayed answers", "counter"
    )
    for budget, size, delayed_ms in usages:
        user, client_id = budget.entity
        labels = {"user": user or "", "client_id": client_id or "", "direction": budget.direction}
        rates.add(budget.rate, **labels)
        sizes.add(size, **labels)
        delays.add(delayed_ms / 1_000, **labels)
    return [rates, sizes, delays]
