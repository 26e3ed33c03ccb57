"""Creating, deleting and configuring topics."""

from collections.abc import Sequence
from typing import Annotated

from aegis_cluster.kafka.messages.base import (
    NO_ID,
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


class CreatableTopicConfigs(MessagePart):
    name: str = ""
    value: str | None = ""
    read_only: bool = False
    config_source: Int8 = -1
    is_sensitive: bool = False


class CreatableTopicResult(MessagePart):
    name: str = ""
    topic_id: Annotated[Uuid, "7+"] = NO_ID
    error_code: Int16 = 0
    error_message: str | None = None
    num_partitions: Annotated[Int32, "5+"] = -1
    replication_factor: Annotated[Int16, "5+"] = -1
    configs: Annotated[Sequence[CreatableTopicConfigs] | None, "5+"] = ()
    topic_config_error_code: Annotated[Int16, "5+", Tag(0)] = 0


class CreateTopicsResponse(Response):
    throttle_time_ms: Int32 = 0
    topics: Sequence[CreatableTopicResult] = ()


class CreatableReplicaAssignment(MessagePart):
    partition_index: Int32 = 0
    broker_ids: Sequence[Int32] = ()


class CreatableTopicConfig(MessagePart):
    name: str = ""
    value: str | None = ""


class CreatableTopic(MessagePart):
    name: str = ""
    num_partitions: Int32 = 0
    replication_factor: Int16 = 0
    assignments: Sequence[CreatableReplicaAssignment] = ()
    configs: Sequence[CreatableTopicConfig] = ()


class CreateTopicsRequest(KafkaRequest[CreateTopicsResponse]):
    api = Api(19, "2-7", flexible="5+")
    topics: Sequence[CreatableTopic] = ()
    timeout_ms: Int32 = 60000
    validate_only: bool = False


class DeletableTopicResult(MessagePart):
    name: str | None = ""
    topic_id: Annotated[Uuid, "6+"] = NO_ID
    error_code: Int16 = 0
    error_message: Annotated[str | None, "5+"] = None


class DeleteTopicsResponse(Response):
    throttle_time_ms: Int32 = 0
    responses: Sequence[DeletableTopicResult] = ()


class DeleteTopicState(MessagePart):
    name: str | None = None
    topic_id: Uuid = NO_ID


class DeleteTopicsRequest(KafkaRequest[DeleteTopicsResponse]):
    api = Api(20, "1-6", flexible="4+")
    topics: Annotated[Sequence[DeleteTopicState], "6+"] = ()
    topic_names: Annotated[Sequence[str], "1-5"] = ()
    timeout_ms: Int32 = 0


class CreatePartitionsTopicResult(MessagePart):
    name: str = ""
    error_code: Int16 = 0
    error_message: str | None = None


class CreatePartitionsResponse(Response):
    throttle_time_ms: Int32 = 0
    results: Sequence[CreatePartitionsTopicResult] = ()


class CreatePartitionsAssignment(MessagePart):
    broker_ids: Sequence[Int32] = ()


class CreatePartitionsTopic(MessagePart):
    name: str = ""
    count: Int32 = 0
    assignments: Sequence[CreatePartitionsAssignment] | None = ()


class CreatePartitionsRequest(KafkaRequest[CreatePartitionsResponse]):
    api = Api(37, "0-3", flexible="2+")
    topics: Sequence[CreatePartitionsTopic] = ()
    timeout_ms: Int32 = 0
    validate_only: bool = False


class DescribeConfigsSynonym(MessagePart):
    name: str = ""
    value: str | None = ""
    source: Int8 = 0


class DescribeConfigsResourceResult(MessagePart):
    name: str = ""
    value: str | None = ""
    read_only: bool = False
    config_source: Int8 = -1
    is_sensitive: bool = False
    synonyms: Sequence[DescribeConfigsSynonym] = ()
    config_type: Annotated[Int8, "3+"] = 0
    documentation: Annotated[str | None, "3+"] = ""


class DescribeConfigsResult(MessagePart):
    error_code: Int16 = 0
    error_message: str | None = None
    resource_type: Int8 = 0
    resource_name: str = ""
    configs: Sequence[DescribeConfigsResourceResult] = ()


class DescribeConfigsResponse(Response):
    throttle_time_ms: Int32 = 0
    results: Sequence[DescribeConfigsResult] = ()


class DescribeConfigsResource(MessagePart):
    resource_type: Int8 = 0
    resource_name: str = ""
    configuration_keys: Sequence[str] | None = ()


class DescribeConfigsRequest(KafkaRequest[DescribeConfigsResponse]):
    api = Api(32, "1-4", flexible="4+")
    resources: Sequence[DescribeConfigsResource] = ()
    include_synonyms: bool = False
    include_documentation: Annotated[bool, "3+"] = False


class AlterConfigsResourceResponse(MessagePart):
    error_code: Int16 = 0
    error_message: str | None = None
    resource_type: Int8 = 0
    resource_name: str = ""


class AlterConfigsResponse(Response):
    throttle_time_ms: Int32 = 0
    responses: Sequence[AlterConfigsResourceResponse] = ()


class AlterableConfig(MessagePart):
    name: str = ""
    value: str | None = ""


class AlterConfigsResource(MessagePart):
    resource_type: Int8 = 0
    resource_name: str = ""
    configs: Sequence[AlterableConfig] = ()


class AlterConfigsRequest(KafkaRequest[AlterConfigsResponse]):
    api = Api(33, "0-2", flexible="2+")
    resources: Sequence[AlterConfigsResource] = ()
    validate_only: bool = False


class IncrementalAlterConfigsResponse(Response):
    throttle_time_ms: Int32 = 0
    responses: Sequence[AlterConfigsResourceResponse] = ()


class IncrementalAlterableConfig(MessagePart):
    name: str = ""
    config_operation: Int8 = 0
    value: str | None = ""


class IncrementalAlterConfigsResource(MessagePart):
    resource_type: Int8 = 0
    resource_name: str = ""
    configs: Sequence[IncrementalAlterableConfig] = ()


class IncrementalAlterConfigsRequest(KafkaRequest[IncrementalAlterConfigsResponse]):
    api = Api(44, "0-1", flexible="1+")
    resources: Sequence[IncrementalAlterConfigsResource] = ()
    validate_only: bool = False


class DescribeLogDirsPartition(MessagePart):
    partition_index: Int32 = 0
    partition_size: Int64 = 0
    offset_lag: Int64 = 0
    is_future_key: bool = False


class DescribeLogDirsTopic(MessagePart):
    name: str = ""
    partitions: Sequence[DescribeLogDirsPartition] = ()


class DescribeLogDirsResult(MessagePart):
    error_code: Int16 = 0
    log_dir: str = ""
    topics: Sequence[DescribeLogDirsTopic] = ()
    total_bytes: Annotated[Int64, "4+"] = -1
    usable_bytes: Annotated[Int64, "4+"] = -1


class DescribeLogDirsResponse(Response):
    throttle_time_ms: Int32 = 0
    error_code: Annotated[Int16, "3+"] = 0
    results: Sequence[DescribeLogDirsResult] = ()


class DescribableLogDirTopic(MessagePart):
    topic: str = ""
    partitions: Sequence[Int32] = ()


class DescribeLogDirsRequest(KafkaRequest[DescribeLogDirsResponse]):
    api = Api(35, "1-4", flexible="2+")
    topics: Sequence[DescribableLogDirTopic] | None = ()
