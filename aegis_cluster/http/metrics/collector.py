"""Collects the metrics of the whole cluster.

What it costs is limited: one status request for each shard, and then
what `monitoring.groups` asks. `Cached` sees to it that collecting takes only a small part of the
time, however often somebody asks.
"""

from __future__ import annotations

import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.admin.status import take_status_snapshot
from aegis_cluster.client.publish import delayed
from aegis_cluster.errors import AegisError, Unavailable
from aegis_cluster.http.metrics.cluster import ClusterFigures
from aegis_cluster.ids import DELAYED_TOPIC
from aegis_cluster.monitoring.groups import GroupCollector

if TYPE_CHECKING:
    from aegis_cluster.client.session import Session

SHARDS_S: Final = 2.0


class Collector:
    """Collects figures, and remembers what the next collection needs."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self.groups = GroupCollector(session)

    async def collect(self) -> ClusterFigures:
        """Collect all figures. Raises `Unavailable` if no node has ever answered."""
        began = time.monotonic()
        cluster = self._session.cluster
        try:
            await cluster.refresh(None, cluster.deadline_in(SHARDS_S))
        except Unavailable:
            if not cluster.metadata.is_complete:
                raise
        snapshot = await take_status_snapshot(cluster, cluster.deadline_in(SHARDS_S))
        groups = await self.groups.groups_at(snapshot)
        waiting = None
        if DELAYED_TOPIC in cluster.metadata.topics:
            with suppress(AegisError):
                waiting = (
                    *await delayed.count(cluster, cluster.deadline_in(SHARDS_S)),
                    time.time(),
                )
        return ClusterFigures(snapshot, groups, time.monotonic() - began, waiting)
