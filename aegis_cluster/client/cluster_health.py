"""The requests behind `engine.healthy()`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.errors import AegisError, Unavailable
from aegis_cluster.wire.messages.records import AskMetadata

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient


async def check_cluster(cluster: ClusterClient, topics: Iterable[str], seconds: float) -> None:
    """Raise unless the controller answers, and the leader of every partition of these topics."""
    deadline = cluster.deadline_in(seconds)
    await cluster.refresh([], deadline)
    try:
        await _ask_controller(cluster, deadline)
    except AegisError as error:
        raise Unavailable(
            "The cluster has no controller that answers, so most of its nodes are down or cut off,"
            f" or they are electing one.{cluster.unreachable_hint()}"
        ) from error
    for topic in topics:
        await list_offsets(cluster, topic, deadline)


async def _ask_controller(cluster: ClusterClient, deadline: float) -> None:
    asked = cluster.metadata.controller
    reply = await cluster.ask_controller(AskMetadata(0, []), deadline)
    if reply.controller not in (asked, cluster.metadata.controller) or not reply.controller:
        raise Unavailable("The controller has stepped down.")
