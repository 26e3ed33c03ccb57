"""Fetches from one partition with one request, for readers that need no fetch session."""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster.client.connection.cluster import CONNECT_S
from aegis_cluster.client.connection.link import reply_to
from aegis_cluster.errors import (
    OutcomeUnknown,
)
from aegis_cluster.wire.messages.base import read_result
from aegis_cluster.wire.messages.records import Fetch, FetchItem, FetchResult

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.connection.metadata import ShardAddress


async def fetch_once(
    cluster: ClusterClient,
    leader: ShardAddress,
    item: FetchItem,
    deadline: float,
    *,
    wait_ms: int = 0,
) -> tuple[FetchResult, bytes]:
    """Send one fetch for one partition. Returns the result and the raw log entries."""
    link = cluster.link(leader.endpoint)
    await link.ready(min(deadline, cluster.now() + CONNECT_S))
    request = Fetch(wait_ms, [item])
    reply = await link.request(request.api, request, deadline=deadline + wait_ms / 1000)
    results = reply_to(request, reply).results
    if len(results) != 1 or len(reply.parts) != 1:
        raise OutcomeUnknown("A node's reply to a fetch holds other partitions than the request.")
    return read_result(FetchResult, results[0]), bytes(reply.parts[0])
