"""Reading and writing records, and their offsets."""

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
    Records,
    Response,
    Uuid,
)


class BatchIndexAndErrorMessage(MessagePart):
    batch_index: Int32 = 0
    batch_index_error_message: str | None = None


class PartitionProduceResponse(MessagePart):
    index: Int32 = 0
    error_code: Int16 = 0
    base_offset: Int64 = 0
    log_append_time_ms: Annotated[Int64, "2+"] = -1
    log_start_offset: Annotated[Int64, "5+"] = -1
    record_errors: Annotated[Sequence[BatchIndexAndErrorMessage], "8+"] = ()
    error_message: Annotated[str | None, "8+"] = None


class TopicProduceResponse(MessagePart):
    name: str = ""
    partition_responses: Sequence[PartitionProduceResponse] = ()


class ProduceResponse(Response):
    responses: Sequence[TopicProduceResponse] = ()
    throttle_time_ms: Annotated[Int32, "1+"] = 0


class PartitionProduceData(MessagePart):
    index: Int32 = 0
    records: memoryview | None = None


class TopicProduceData(MessagePart):
    name: str = ""
    partition_data: Sequence[PartitionProduceData] = ()


class ProduceRequest(KafkaRequest[ProduceResponse]):
    """Versions 0 to 2 have records in an older format, and are refused. But librdkafka compresses
    nothing unless it sees version 0 in the list."""

    api = Api(0, "0-12", flexible="9+")
    transactional_id: Annotated[str | None, "3+"] = None
    acks: Int16 = 0
    timeout_ms: Int32 = 0
    topic_data: Sequence[TopicProduceData] = ()


class AbortedTransaction(MessagePart):
    producer_id: Int64 = 0
    first_offset: Int64 = 0


class PartitionData(MessagePart):
    partition_index: Int32 = 0
    error_code: Int16 = 0
    high_watermark: Int64 = 0
    last_stable_offset: Int64 = -1
    log_start_offset: Annotated[Int64, "5+"] = -1
    aborted_transactions: Sequence[AbortedTransaction] | None = ()
    preferred_read_replica: Annotated[Int32, "11+"] = -1
    records: Records | None = b""


class FetchableTopicResponse(MessagePart):
    topic: str = ""
    partitions: Sequence[PartitionData] = ()


class FetchedById(MessagePart):
    topic_id: Uuid = NO_ID
    partitions: Sequence[PartitionData] = ()


class FetchResponse(Response):
    throttle_time_ms: Int32 = 0
    error_code: Annotated[Int16, "7+"] = 0
    session_id: Annotated[Int32, "7+"] = 0
    responses: Annotated[Sequence[FetchableTopicResponse], "0-12"] = ()
    responses_by_id: Annotated[Sequence[FetchedById], "13+"] = ()


class FetchPartition(MessagePart):
    partition: Int32 = 0
    current_leader_epoch: Annotated[Int32, "9+"] = -1
    fetch_offset: Int64 = 0
    last_fetched_epoch: Annotated[Int32, "12+"] = -1
    log_start_offset: Annotated[Int64, "5+"] = -1
    partition_max_bytes: Int32 = 0


class FetchTopic(MessagePart):
    topic: str = ""
    partitions: Sequence[FetchPartition] = ()


class FetchById(MessagePart):
    topic_id: Uuid = NO_ID
    partitions: Sequence[FetchPartition] = ()


class ForgottenTopic(MessagePart):
    topic: Annotated[str, "0-12"] = ""
    topic_id: Annotated[Uuid, "13+"] = NO_ID
    partitions: Sequence[Int32] = ()


class FetchRequest(KafkaRequest[FetchResponse]):
    api = Api(1, "4-13", flexible="12+")
    replica_id: Int32 = -1
    max_wait_ms: Int32 = 0
    min_bytes: Int32 = 0
    max_bytes: Int32 = 2**31 - 1
    isolation_level: Int8 = 0
    session_id: Annotated[Int32, "7+"] = 0
    session_epoch: Annotated[Int32, "7+"] = -1
    topics: Annotated[Sequence[FetchTopic], "0-12"] = ()
    topics_by_id: Annotated[Sequence[FetchById], "13+"] = ()
    forgotten_topics_data: Annotated[Sequence[ForgottenTopic], "7+"] = ()
    rack_id: Annotated[str, "11+"] = ""

    @property
    def newest_version(self) -> int:
        return self.api.versions[-1] if self.topics_by_id else 12


class ListOffsetsPartitionResponse(MessagePart):
    partition_index: Int32 = 0
    error_code: Int16 = 0
    timestamp: Int64 = -1
    offset: Int64 = -1
    leader_epoch: Annotated[Int32, "4+"] = -1


class ListOffsetsTopicResponse(MessagePart):
    name: str = ""
    partitions: Sequence[ListOffsetsPartitionResponse] = ()


class ListOffsetsResponse(Response):
    throttle_time_ms: Annotated[Int32, "2+"] = 0
    topics: Sequence[ListOffsetsTopicResponse] = ()


class ListOffsetsPartition(MessagePart):
    partition_index: Int32 = 0
    current_leader_epoch: Annotated[Int32, "4+"] = -1
    timestamp: Int64 = 0


class ListOffsetsTopic(MessagePart):
    name: str = ""
    partitions: Sequence[ListOffsetsPartition] = ()


class ListOffsetsRequest(KafkaRequest[ListOffsetsResponse]):
    api = Api(2, "1-9", flexible="6+")
    replica_id: Int32 = 0
    isolation_level: Annotated[Int8, "2+"] = 0
    topics: Sequence[ListOffsetsTopic] = ()


class EpochEndOffset(MessagePart):
    error_code: Int16 = 0
    partition: Int32 = 0
    leader_epoch: Int32 = -1
    end_offset: Int64 = -1


class OffsetForLeaderTopicResult(MessagePart):
    topic: str = ""
    partitions: Sequence[EpochEndOffset] = ()


class OffsetForLeaderEpochResponse(Response):
    throttle_time_ms: Int32 = 0
    topics: Sequence[OffsetForLeaderTopicResult] = ()


class OffsetForLeaderPartition(MessagePart):
    partition: Int32 = 0
    current_leader_epoch: Int32 = -1
    leader_epoch: Int32 = 0


class OffsetForLeaderTopic(MessagePart):
    topic: str = ""
    partitions: Sequence[OffsetForLeaderPartition] = ()


class OffsetForLeaderEpochRequest(KafkaRequest[OffsetForLeaderEpochResponse]):
    api = Api(23, "2-4", flexible="4+")
    replica_id: Annotated[Int32, "3+"] = -2
    topics: Sequence[OffsetForLeaderTopic] = ()


class DeleteRecordsPartitionResult(MessagePart):
    partition_index: Int32 = 0
    low_watermark: Int64 = 0
    error_code: Int16 = 0


class DeleteRecordsTopicResult(MessagePart):
    name: str = ""
    partitions: Sequence[DeleteRecordsPartitionResult] = ()


class DeleteRecordsResponse(Response):
    throttle_time_ms: Int32 = 0
    topics: Sequence[DeleteRecordsTopicResult] = ()


class DeleteRecordsPartition(MessagePart):
    partition_index: Int32 = 0
    offset: Int64 = 0


class DeleteRecordsTopic(MessagePart):
    name: str = ""
    partitions: Sequence[DeleteRecordsPartition] = ()


class DeleteRecordsRequest(KafkaRequest[DeleteRecordsResponse]):
    api = Api(21, "0-2", flexible="2+")
    topics: Sequence[DeleteRecordsTopic] = ()
    timeout_ms: Int32 = 0
