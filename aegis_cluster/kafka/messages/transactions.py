"""Idempotent and transactional producers."""

from collections.abc import Sequence
from typing import Annotated

from aegis_cluster.kafka.messages.base import (
    Api,
    Int16,
    Int32,
    Int64,
    KafkaRequest,
    MessagePart,
    Response,
)


class InitProducerIdResponse(Response):
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    producer_id: Int64 = -1
    producer_epoch: Int16 = 0


class InitProducerIdRequest(KafkaRequest[InitProducerIdResponse]):
    api = Api(22, "0-5", flexible="2+")
    transactional_id: str | None = ""
    transaction_timeout_ms: Int32 = 0
    producer_id: Annotated[Int64, "3+"] = -1
    producer_epoch: Annotated[Int16, "3+"] = -1


class AddPartitionsToTxnPartitionResult(MessagePart):
    partition_index: Int32 = 0
    partition_error_code: Int16 = 0


class AddPartitionsToTxnTopicResult(MessagePart):
    name: str = ""
    results_by_partition: Sequence[AddPartitionsToTxnPartitionResult] = ()


class AddPartitionsToTxnResponse(Response):
    throttle_time_ms: Int32 = 0
    results_by_topic: Sequence[AddPartitionsToTxnTopicResult] = ()


class AddPartitionsToTxnTopic(MessagePart):
    name: str = ""
    partitions: Sequence[Int32] = ()


class AddPartitionsToTxnRequest(KafkaRequest[AddPartitionsToTxnResponse]):
    api = Api(24, "0-3", flexible="3+")
    transactional_id: str = ""
    producer_id: Int64 = 0
    producer_epoch: Int16 = 0
    topics: Sequence[AddPartitionsToTxnTopic] = ()


class AddOffsetsToTxnResponse(Response):
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0


class AddOffsetsToTxnRequest(KafkaRequest[AddOffsetsToTxnResponse]):
    api = Api(25, "0-4", flexible="3+")
    transactional_id: str = ""
    producer_id: Int64 = 0
    producer_epoch: Int16 = 0
    group_id: str = ""


class EndTxnResponse(Response):
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    producer_id: Annotated[Int64, "5+"] = -1
    producer_epoch: Annotated[Int16, "5+"] = -1


class EndTxnRequest(KafkaRequest[EndTxnResponse]):
    api = Api(26, "0-5", flexible="3+")
    transactional_id: str = ""
    producer_id: Int64 = 0
    producer_epoch: Int16 = 0
    committed: bool = False


class TxnOffsetCommitResponsePartition(MessagePart):
    partition_index: Int32 = 0
    error_code: Int16 = 0


class TxnOffsetCommitResponseTopic(MessagePart):
    name: str = ""
    partitions: Sequence[TxnOffsetCommitResponsePartition] = ()


class TxnOffsetCommitResponse(Response):
    throttle_time_ms: Int32 = 0
    topics: Sequence[TxnOffsetCommitResponseTopic] = ()


class TxnOffsetCommitRequestPartition(MessagePart):
    partition_index: Int32 = 0
    committed_offset: Int64 = 0
    committed_leader_epoch: Annotated[Int32, "2+"] = -1
    committed_metadata: str | None = ""


class TxnOffsetCommitRequestTopic(MessagePart):
    name: str = ""
    partitions: Sequence[TxnOffsetCommitRequestPartition] = ()


class TxnOffsetCommitRequest(KafkaRequest[TxnOffsetCommitResponse]):
    api = Api(28, "0-5", flexible="3+")
    transactional_id: str = ""
    group_id: str = ""
    producer_id: Int64 = 0
    producer_epoch: Int16 = 0
    generation_id: Annotated[Int32, "3+"] = -1
    member_id: Annotated[str, "3+"] = ""
    group_instance_id: Annotated[str | None, "3+"] = None
    topics: Sequence[TxnOffsetCommitRequestTopic] = ()


class ProducerState(MessagePart):
    producer_id: Int64 = 0
    producer_epoch: Int32 = 0
    last_sequence: Int32 = -1
    last_timestamp: Int64 = -1
    coordinator_epoch: Int32 = 0
    current_txn_start_offset: Int64 = -1


class PartitionResponse(MessagePart):
    partition_index: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    active_producers: Sequence[ProducerState] = ()


class TopicResponse(MessagePart):
    name: str = ""
    partitions: Sequence[PartitionResponse] = ()


class DescribeProducersResponse(Response):
    throttle_time_ms: Int32 = 0
    topics: Sequence[TopicResponse] = ()


class TopicRequest(MessagePart):
    name: str = ""
    partition_indexes: Sequence[Int32] = ()


class DescribeProducersRequest(KafkaRequest[DescribeProducersResponse]):
    api = Api(61, "0", flexible="0+")
    topics: Sequence[TopicRequest] = ()


class TopicData(MessagePart):
    topic: str = ""
    partitions: Sequence[Int32] = ()


class TransactionState(MessagePart):
    error_code: Int16 = 0
    transactional_id: str = ""
    transaction_state: str = ""
    transaction_timeout_ms: Int32 = 0
    transaction_start_time_ms: Int64 = 0
    producer_id: Int64 = 0
    producer_epoch: Int16 = 0
    topics: Sequence[TopicData] = ()


class DescribeTransactionsResponse(Response):
    throttle_time_ms: Int32 = 0
    transaction_states: Sequence[TransactionState] = ()


class DescribeTransactionsRequest(KafkaRequest[DescribeTransactionsResponse]):
    api = Api(65, "0", flexible="0+")
    transactional_ids: Sequence[str] = ()


class ListedTransactionState(MessagePart):
    transactional_id: str = ""
    producer_id: Int64 = 0
    transaction_state: str = ""


class ListTransactionsResponse(Response):
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    unknown_state_filters: Sequence[str] = ()
    transaction_states: Sequence[ListedTransactionState] = ()


class ListTransactionsRequest(KafkaRequest[ListTransactionsResponse]):
    api = Api(66, "0-1", flexible="0+")
    state_filters: Sequence[str] = ()
    producer_id_filters: Sequence[Int64] = ()
    duration_filter: Annotated[Int64, "1+"] = -1
