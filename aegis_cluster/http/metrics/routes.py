"""The routes of metrics.

`/metrics` has those of the whole cluster, so Prometheus needs it from one node only.
`/metrics/node` has those of the node itself.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from starlette.responses import Response

from aegis_cluster.errors import AegisError
from aegis_cluster.http.access import AccessLevel, DeclaredRoute, request_access
from aegis_cluster.http.cache import Cached
from aegis_cluster.http.metrics.cluster import cluster_metrics
from aegis_cluster.http.metrics.collector import Collector
from aegis_cluster.http.metrics.connectors import Connectors
from aegis_cluster.http.metrics.consumers import consumer_metrics
from aegis_cluster.http.metrics.node import gateway_metric, node_metrics, time_metrics
from aegis_cluster.http.metrics.quotas import quota_metrics
from aegis_cluster.http.metrics.text import MEDIA_TYPE, render
from aegis_cluster.http.metrics.visibility import RenderedMetrics
from aegis_cluster.monitoring.consumer_collector import ConsumerCollector
from aegis_cluster.security.certificate_dates import expiry_of
from aegis_cluster.wire.messages.records import AskView

if TYPE_CHECKING:
    from starlette.requests import Request

    from aegis_cluster.client.session import Session
    from aegis_cluster.http.own_node import OwnNode

FRESH_S: Final = 1.0
SHARE: Final = 0.05
"""The largest part of the time that collecting may take."""
ANSWER_S: Final = 2.0


class MetricRoutes:
    """The metrics of a cluster, and of the node that serves them, if one does.

    table_sizes: counts the entries of the gateway's other tables.
    """

    def __init__(
        self,
        session: Session,
        node: OwnNode | None,
        table_sizes: Callable[[], dict[str, int]] = dict,
    ) -> None:
        self._table_sizes = table_sizes
        self._session = session
        self._node = node
        self._figures = Cached(self._ask_cluster, fresh_s=FRESH_S, share=SHARE)
        self._node_text = Cached(self._ask_node, fresh_s=FRESH_S, share=SHARE)
        self._collector = Collector(session)
        self._consumer_collector = ConsumerCollector(session, self._collector.groups)
        self._connectors = Connectors()

    def routes(self) -> list[DeclaredRoute]:
        return [
            self.of_cluster(),
            DeclaredRoute("/metrics/node", {"GET": (AccessLevel.TO_MONITORS, self._of_node)}),
        ]

    def of_cluster(self) -> DeclaredRoute:
        """The only route if there is no node."""
        return DeclaredRoute("/metrics", {"GET": (AccessLevel.TO_USERS, self._of_cluster)})

    async def close(self) -> None:
        await self._figures.close()
        await self._consumer_collector.close()

    async def _of_cluster(self, request: Request) -> Response:
        figures = await self._figures.get()
        return Response(figures.text_for(request_access(request)), media_type=MEDIA_TYPE)

    async def _of_node(self, _: Request) -> Response:
        return Response(await self._node_text.get(), media_type=MEDIA_TYPE)

    async def _ask_cluster(self) -> RenderedMetrics:
        figures = await self._collector.collect()
        feeds, quotas, found = await asyncio.gather(
            self._connectors.metrics(self._session.cluster),
            quota_metrics(self._session.cluster),
            self._consumer_collector.at(figures.snapshot, figures.groups),
        )
        consumers = consumer_metrics(found)
        return RenderedMetrics([*cluster_metrics(figures), *consumers, *feeds, *quotas])

    async def _ask_node(self) -> str:
        assert self._node is not None
        cluster = self._session.cluster
        deadline = cluster.deadline_in(ANSWER_S)
        shards = await self._node.status(cluster, deadline)
        asked = (at for at, shard in zip(self._node.shards, shards, strict=True) if shard)
        described: dict[str, Any] = {}
        if endpoint := next(asked, None):
            with suppress(AegisError, KeyError, TypeError):  # an embedded node has no view
                view = (await cluster.ask(endpoint, AskView(), deadline)).view
                described = next((n for n in view["nodes"] if n["node"] == self._node.id), {})
        certificate = self._node.certificate
        expiry = await asyncio.to_thread(expiry_of, certificate) if certificate else None
        metrics = node_metrics(shards, described.get("load", {}), self._node.stuck_ms())
        gateways = gateway_metric(shards, cluster.table_sizes() | self._table_sizes())
        return render([*metrics, gateways, *time_metrics(described.get("clock_ahead_ms"), expiry)])
