"""Topics that named no replication factor, and so get more replicas as nodes are added.

The metadata lists such a topic only until it has `DEFAULT_REPLICATION` replicas. From then on it
keeps them, like a topic that asked for them.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from aegis_cluster import versions
from aegis_cluster.cluster.metadata import SetFollowing
from aegis_cluster.limits import DEFAULT_REPLICATION, RULES_AT_ONCE_MAX

if TYPE_CHECKING:
    from aegis_cluster.cluster.metadata import Command
    from aegis_cluster.cluster.metadata_table import MetadataTable
    from aegis_cluster.wire.descriptions import TopicInfo


def may_follow(topic: TopicInfo, release: int) -> bool:
    """Whether a topic whose creator has named no factor is to be listed."""
    return (
        topic.role.replicas == "user"
        and topic.replication_factor < DEFAULT_REPLICATION
        and versions.supports_feature(versions.FOLLOWING_TOPICS, release)
    )


def on_upgrade(table: MetadataTable, release: int) -> list[Command]:
    """List the topics of release 0.7, which did not record who chose a factor.

    A topic that is on all nodes has the default. Any other keeps its factor, which may be meant.
    """
    nodes = len(table.hosting_nodes())
    names = [
        name
        for name, topic in sorted(table.topics.items())
        if may_follow(topic, release) and not may_follow(topic, table.release)
        if topic.replication_factor >= nodes
    ]
    return [
        SetFollowing(tuple(names[at : at + RULES_AT_ONCE_MAX]), is_following=True)
        for at in range(0, len(names), RULES_AT_ONCE_MAX)
    ]


def to_resize(table: MetadataTable) -> Iterator[tuple[TopicInfo, int]]:
    """Yield the listed topics that should have another number of replicas, with that number."""
    wanted = min(DEFAULT_REPLICATION, len(table.hosting_nodes()))
    if not wanted or table.widths.keys() <= {wanted}:
        return
    for name in sorted(table.following):
        topic = table.topics[name]
        if any(len(partition.replicas) != wanted for partition in topic.partitions):
            yield topic, wanted
