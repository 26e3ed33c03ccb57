"""Finds the persistent subscriptions through which a share group of Kafka reads.

Such a group has members but no positions: its progress is in the subscriptions of its own name.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Timeout
    from aegis_cluster.client.read.consumer_group import GroupDescription
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.ids import TopicPartition


async def shared_topics(
    engine: StreamingEngine, group: GroupDescription, timeout: Timeout = None
) -> list[str]:
    """The topics of a share group; none for a consumer group."""
    if group.positions or group.last or any(member.unacknowledged for member in group.members):
        return []
    listings = await engine.list_subscriptions(timeout=timeout)
    topics = sorted(listing.topic for listing in listings if listing.name == group.name)
    read = {partition.topic for member in group.members for partition in member.target}
    return topics if not read or read.intersection(topics) else []


async def group_lag(
    engine: StreamingEngine, name: str, timeout: Timeout = None
) -> dict[TopicPartition, int]:
    """The lag in each partition, of a group of either kind."""
    handle = engine.group(name)
    lag = await handle.lag(timeout=timeout)
    if not lag:
        for topic in await shared_topics(engine, await handle.describe(timeout=timeout), timeout):
            queue = await engine.persistent_subscription(topic, name).describe(timeout=timeout)
            lag |= queue.lag
    return lag
