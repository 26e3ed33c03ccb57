"""Finding the brokers: versions, topics with their leaders, and coordinators."""

from collections.abc import Sequence
from typing import Annotated

from aegis_cluster.kafka.messages.base import (
    NO_ID,
    UNKNOWN_OPERATIONS,
    Api,
    Int8,
    Int16,
    Int32,
    Int64,
    KafkaRequest,
    MessagePart,
    Response,
    Tag,
    Uuid,
)


class ApiVersion(MessagePart):
    api_key: Int16 = 0
    min_version: Int16 = 0
    max_version: Int16 = 0


class SupportedFeatureKey(MessagePart):
    name: str = ""
    min_version: Int16 = 0
    max_version: Int16 = 0


class FinalizedFeatureKey(MessagePart):
    name: str = ""
    max_version_level: Int16 = 0
    min_version_level: Int16 = 0


class ApiVersionsResponse(Response):
    error_code: Int16 = 0
    api_keys: Sequence[ApiVersion] = ()
    throttle_time_ms: Annotated[Int32, "1+"] = 0
    supported_features: Annotated[Sequence[SupportedFeatureKey], "3+", Tag(0)] = ()
    finalized_features_epoch: Annotated[Int64, "3+", Tag(1)] = -1
    finalized_features: Annotated[Sequence[FinalizedFeatureKey], "3+", Tag(2)] = ()


class ApiVersionsRequest(KafkaRequest[ApiVersionsResponse]):
    api = Api(18, "0-4", flexible="3+")
    client_software_name: Annotated[str, "3+"] = ""
    client_software_version: Annotated[str, "3+"] = ""


class MetadataResponseBroker(MessagePart):
    node_id: Int32 = 0
    host: str = ""
    port: Int32 = 0
    rack: Annotated[str | None, "1+"] = None


class MetadataResponsePartition(MessagePart):
    error_code: Int16 = 0
    partition_index: Int32 = 0
    leader_id: Int32 = 0
    leader_epoch: Annotated[Int32, "7+"] = -1
    replica_nodes: Sequence[Int32] = ()
    isr_nodes: Sequence[Int32] = ()
    offline_replicas: Annotated[Sequence[Int32], "5+"] = ()


class MetadataResponseTopic(MessagePart):
    error_code: Int16 = 0
    name: str | None = ""
    topic_id: Annotated[Uuid, "10+"] = NO_ID
    is_internal: Annotated[bool, "1+"] = False
    partitions: Sequence[MetadataResponsePartition] = ()
    topic_authorized_operations: Annotated[Int32, "8+"] = UNKNOWN_OPERATIONS


class MetadataResponse(Response):
    throttle_time_ms: Annotated[Int32, "3+"] = 0
    brokers: Sequence[MetadataResponseBroker] = ()
    cluster_id: Annotated[str | None, "2+"] = None
    controller_id: Annotated[Int32, "1+"] = -1
    topics: Sequence[MetadataResponseTopic] = ()
    cluster_authorized_operations: Annotated[Int32, "8-10"] = UNKNOWN_OPERATIONS


class MetadataRequestTopic(MessagePart):
    topic_id: Annotated[Uuid, "10+"] = NO_ID
    name: str | None = ""


class MetadataRequest(KafkaRequest[MetadataResponse]):
    api = Api(3, "0-12", flexible="9+")
    topics: Sequence[MetadataRequestTopic] | None = ()
    allow_auto_topic_creation: Annotated[bool, "4+"] = True
    include_cluster_authorized_operations: Annotated[bool, "8-10"] = False
    include_topic_authorized_operations: Annotated[bool, "8+"] = False


class Coordinator(MessagePart):
    key: str = ""
    node_id: Int32 = 0
    host: str = ""
    port: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None


class FindCoordinatorResponse(Response):
    throttle_time_ms: Annotated[Int32, "1+"] = 0
    error_code: Annotated[Int16, "0-3"] = 0
    error_message: Annotated[str | None, "1-3"] = None
    node_id: Annotated[Int32, "0-3"] = 0
    host: Annotated[str, "0-3"] = ""
    port: Annotated[Int32, "0-3"] = 0
    coordinators: Annotated[Sequence[Coordinator], "4+"] = ()


class FindCoordinatorRequest(KafkaRequest[FindCoordinatorResponse]):
    api = Api(10, "0-4", flexible="3+")
    key: Annotated[str, "0-3"] = ""
    key_type: Annotated[Int8, "1+"] = 0
    coordinator_keys: Annotated[Sequence[str], "4+"] = ()


class DescribeClusterBroker(MessagePart):
    broker_id: Int32 = 0
    host: str = ""
    port: Int32 = 0
    rack: str | None = None


class DescribeClusterResponse(Response):
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    endpoint_type: Annotated[Int8, "1+"] = 1
    cluster_id: str = ""
    controller_id: Int32 = -1
    brokers: Sequence[DescribeClusterBroker] = ()
    cluster_authorized_operations: Int32 = UNKNOWN_OPERATIONS


class DescribeClusterRequest(KafkaRequest[DescribeClusterResponse]):
    api = Api(60, "0-1", flexible="0+")
    include_cluster_authorized_operations: bool = False
    endpoint_type: Annotated[Int8, "1+"] = 1
