"""The metadata of a restored cluster: the old topics and users on the new nodes.

The rule it protects: every log keeps its id, because checksums, committed offsets and subscriptions
contain it. Nothing else about the old nodes is taken over.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from aegis_cluster import versions
from aegis_cluster.cluster.following import may_follow
from aegis_cluster.cluster.internal_logs import size_for
from aegis_cluster.cluster.metadata_table import MetadataTable, TableLoader
from aegis_cluster.cluster.placement import new_partitions
from aegis_cluster.ids import is_internal_topic
from aegis_cluster.limits import DEFAULT_REPLICATION
from aegis_cluster.wire.descriptions import topic_to_fields

if TYPE_CHECKING:
    from aegis_cluster.wire.descriptions import NodeInfo


def table_for(
    old: MetadataTable, nodes: Sequence[NodeInfo], replicas: int | None, grows_to: int = 0
) -> MetadataTable:
    """Place the topics on these nodes.

    replicas: for all topics of users; see `replicas_for`.
    grows_to: the number of nodes once the others have joined; topics then get more replicas.
    """
    loader = TableLoader()
    table = loader.table = old.restored()
    table.nodes = {node.node: node for node in nodes}
    table.quotas_index = min(old.quotas_index, 1)  # the new log begins again
    table.release = old.release
    table.finalize(versions.NEWEST)  # a new cluster has no older release to go back to
    old_nodes = len(old.hosting_nodes())
    # The size of the cluster's own topics depends on that of the others.
    for topic in sorted(old.topics.values(), key=lambda t: (is_internal_topic(t.name), t.name)):
        if is_internal_topic(topic.name):
            count = size_for(table, len(nodes))
        else:
            had = old.factors.get(topic.name, topic.replication_factor)
            wanted = replicas or replicas_for(had, old_nodes, max(len(nodes), grows_to))
            count = min(wanted, len(nodes))
            if wanted > count:
                table.factors[topic.name] = wanted
        placed = new_partitions(table, len(topic.partitions), count)
        partitions = tuple(
            partition._replace(replicas=new.replicas)
            for partition, new in zip(topic.partitions, placed, strict=True)
        )
        loader.add(["topics", topic_to_fields(replace(topic, partitions=partitions))])
        wants_more = topic.replication_factor >= min(old_nodes, DEFAULT_REPLICATION)
        if replicas is None and wants_more and may_follow(table.topics[topic.name], table.release):
            table.following[topic.name] = None
    return table


def replicas_for(had: int, old_nodes: int, nodes: int) -> int:
    """Return as many replicas as a topic had, and the default if its cluster was too small for
    that. Never more than there are nodes."""
    return min(nodes, max(had, DEFAULT_REPLICATION) if had >= old_nodes else had)
