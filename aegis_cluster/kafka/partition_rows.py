"""The partitions in answers to Metadata requests.

Every member of a group asks for all partitions of its topics. Requests that have shared a lookup of
the leaders also share the rows that are made from it, and their encoding.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from aegis_cluster.kafka import codec
from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.in_sync import InSync
from aegis_cluster.kafka.messages.cluster import MetadataResponse, MetadataResponsePartition

if TYPE_CHECKING:
    from aegis_cluster.ids import LogId
    from aegis_cluster.kafka.gateway import Gateway
    from aegis_cluster.kafka.leaders import LeaderAndTerm
    from aegis_cluster.kafka.messages.cluster import MetadataResponseTopic
    from aegis_cluster.wire.descriptions import PartitionInfo, TopicInfo


class PartitionRows:
    """A gateway's cache of the rows for its latest lookup of leaders."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._leaders: Mapping[LogId, LeaderAndTerm] = {}
        self._rows: dict[str, list[MetadataResponsePartition]] = {}
        self._encoded: dict[tuple[str, int], list[codec.Encoded]] = {}

    def of(
        self, info: TopicInfo, leaders: Mapping[LogId, LeaderAndTerm]
    ) -> Sequence[MetadataResponsePartition]:
        """Return the rows of a topic, which the caller must not change."""
        if leaders is not self._leaders:
            self._leaders = leaders
            self._rows = {}
            self._encoded = {}
        if info.name not in self._rows:
            self._rows[info.name] = [
                _partition(self._gateway, info, row, leaders.get(row.log_id))
                for row in info.partitions
            ]
        return self._rows[info.name]

    def encoded(self, topic: MetadataResponseTopic, version: int) -> Sequence[Any]:
        """Return the rows of a topic for sending: encoded, if they are those of the cache."""
        if topic.name is None or topic.partitions is not self._rows.get(topic.name):
            return topic.partitions
        key = topic.name, version
        if key not in self._encoded:
            self._encoded[key] = [
                codec.encode_row(row, MetadataResponse, version) for row in topic.partitions
            ]
        return self._encoded[key]


def _partition(
    gateway: Gateway, topic: TopicInfo, info: PartitionInfo, lead: LeaderAndTerm | None
) -> MetadataResponsePartition:
    replicas = gateway.cluster.metadata.nodes_of(topic, info.partition)
    leader = None if lead is None else lead.node
    down = [node for node in replicas if gateway.brokers.is_down(node) and node != leader]
    up = [node for node in replicas if node not in down]
    return MetadataResponsePartition(
        error_code=ErrorCode.LEADER_NOT_AVAILABLE if lead is None else ErrorCode.NONE,
        partition_index=info.partition,
        leader_id=-1 if lead is None else gateway.brokers.of(lead.node).node,
        leader_epoch=-1 if lead is None else topic.leader_epoch(lead.term),
        replica_nodes=replicas,
        isr_nodes=gateway.state(InSync).among(info, up, leader),
        offline_replicas=down,
    )
