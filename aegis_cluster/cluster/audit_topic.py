"""The controller's decision to create the audit topic. It is a pure function."""

from __future__ import annotations

from collections.abc import Container
from typing import TYPE_CHECKING, Final

from aegis_cluster.cluster.internal_logs import size_for
from aegis_cluster.cluster.metadata import CreateTopic
from aegis_cluster.cluster.placement import new_partitions
from aegis_cluster.ids import AUDIT_TOPIC
from aegis_cluster.limits import MIB
from aegis_cluster.wire.descriptions import TopicInfo, TopicSettings

if TYPE_CHECKING:
    from aegis_cluster.cluster.metadata_table import MetadataTable
    from aegis_cluster.ids import NodeId

SETTINGS: Final = TopicSettings(retention_ms=90 * 24 * 3_600_000, retention_bytes=1_024 * MIB)


def create_audit_topic(table: MetadataTable, down: Container[NodeId] = ()) -> CreateTopic | None:
    """Return the command that creates the audit topic; None if the topic exists, or if no node can
    hold it yet."""
    nodes = len(table.hosting_nodes())  # the nodes that may have replicas
    if AUDIT_TOPIC in table.topics or not nodes:
        return None
    partitions = new_partitions(table, 1, size_for(table, nodes), down)
    # The base is added to Raft terms to make Kafka's leader epochs.
    return CreateTopic(TopicInfo(AUDIT_TOPIC, SETTINGS, partitions, epoch_base=table.epoch_base))
