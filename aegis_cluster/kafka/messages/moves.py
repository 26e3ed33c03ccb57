"""Requests that move replicas and elect leaders."""

from collections.abc import Sequence
from typing import Annotated

from aegis_cluster.kafka.messages.base import (
    Api,
    Int8,
    Int16,
    Int32,
    KafkaRequest,
    MessagePart,
    Response,
)


class ReassignablePartitionResponse(MessagePart):
    partition_index: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None


class ReassignableTopicResponse(MessagePart):
    name: str = ""
    partitions: Sequence[ReassignablePartitionResponse] = ()


class AlterPartitionReassignmentsResponse(Response):
    throttle_time_ms: Int32 = 0
    allow_replication_factor_change: Annotated[bool, "1+"] = True
    error_code: Int16 = 0
    error_message: str | None = None
    responses: Sequence[ReassignableTopicResponse] = ()


class ReassignablePartition(MessagePart):
    partition_index: Int32 = 0
    replicas: Sequence[Int32] | None = None


class ReassignableTopic(MessagePart):
    name: str = ""
    partitions: Sequence[ReassignablePartition] = ()


class AlterPartitionReassignmentsRequest(KafkaRequest[AlterPartitionReassignmentsResponse]):
    api = Api(45, "0-1", flexible="0+")
    timeout_ms: Int32 = 60_000
    allow_replication_factor_change: Annotated[bool, "1+"] = True
    topics: Sequence[ReassignableTopic] = ()


class OngoingPartitionReassignment(MessagePart):
    partition_index: Int32 = 0
    replicas: Sequence[Int32] = ()
    adding_replicas: Sequence[Int32] = ()
    removing_replicas: Sequence[Int32] = ()


class OngoingTopicReassignment(MessagePart):
    name: str = ""
    partitions: Sequence[OngoingPartitionReassignment] = ()


class ListPartitionReassignmentsResponse(Response):
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    topics: Sequence[OngoingTopicReassignment] = ()


class ListPartitionReassignmentsTopics(MessagePart):
    name: str = ""
    partition_indexes: Sequence[Int32] = ()


class ListPartitionReassignmentsRequest(KafkaRequest[ListPartitionReassignmentsResponse]):
    api = Api(46, "0", flexible="0+")
    timeout_ms: Int32 = 60_000
    topics: Sequence[ListPartitionReassignmentsTopics] | None = None


class PartitionResult(MessagePart):
    partition_id: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None


class ReplicaElectionResult(MessagePart):
    topic: str = ""
    partition_result: Sequence[PartitionResult] = ()


class ElectLeadersResponse(Response):
    throttle_time_ms: Int32 = 0
    error_code: Annotated[Int16, "1+"] = 0
    replica_election_results: Sequence[ReplicaElectionResult] = ()


class TopicPartitions(MessagePart):
    topic: str = ""
    partitions: Sequence[Int32] = ()


class ElectLeadersRequest(KafkaRequest[ElectLeadersResponse]):
    api = Api(43, "0-2", flexible="2+")
    election_type: Annotated[Int8, "1+"] = 0
    topic_partitions: Sequence[TopicPartitions] | None = ()
    timeout_ms: Int32 = 60_000
