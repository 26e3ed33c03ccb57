"""Finds records that a reader skips because it starts at its first read, not at its creation."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.errors import AegisError

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient

SEARCH_TIMEOUT_S: Final = 2.0
"""Seconds that the search may delay a first read."""


async def topic_written_between(
    cluster: ClusterClient, topics: Iterable[str], since_ms: int, until_ms: int
) -> str | None:
    """Return one of the topics that has records of this period. The result serves only a warning,
    so it is also None if the cluster does not answer."""
    if until_ms - since_ms <= 1:  # the resolution of timestamps
        return None
    deadline = cluster.deadline(SEARCH_TIMEOUT_S)
    with suppress(AegisError):
        for topic in topics:
            first = await list_offsets(cluster, topic, deadline, time_ms=since_ms)
            later = await list_offsets(cluster, topic, deadline, time_ms=until_ms)
            for partition in first.keys() & later:
                if first[partition].at_time not in (None, later[partition].at_time):
                    return topic
    return None
