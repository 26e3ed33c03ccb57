"""Share groups (KIP-932): members, acquired records, and offsets."""

from collections.abc import Sequence
from typing import Annotated

from msgspec import field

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
    Records,
    Response,
    Uuid,
)
from aegis_cluster.kafka.messages.groups import DescribedAssignment, HeartbeatAssignment

# ---- members


class ShareGroupHeartbeatResponse(Response):
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    member_id: str | None = None
    member_epoch: Int32 = 0
    heartbeat_interval_ms: Int32 = 0
    assignment: HeartbeatAssignment | None = None


class ShareGroupHeartbeatRequest(KafkaRequest[ShareGroupHeartbeatResponse]):
    api = Api(76, "1", flexible="0+")
    group_id: str = ""
    member_id: str = ""
    member_epoch: Int32 = 0
    rack_id: str | None = None
    subscribed_topic_names: Sequence[str] | None = None


class ShareGroupMember(MessagePart):
    member_id: str = ""
    rack_id: str | None = None
    member_epoch: Int32 = 0
    client_id: str = ""
    client_host: str = ""
    subscribed_topic_names: Sequence[str] = ()
    assignment: DescribedAssignment = field(default_factory=DescribedAssignment)


class DescribedShareGroup(MessagePart):
    error_code: Int16 = 0
    error_message: str | None = None
    group_id: str = ""
    group_state: str = ""
    group_epoch: Int32 = 0
    assignment_epoch: Int32 = 0
    assignor_name: str = ""
    members: Sequence[ShareGroupMember] = ()
    authorized_operations: Int32 = UNKNOWN_OPERATIONS


class ShareGroupDescribeResponse(Response):
    throttle_time_ms: Int32 = 0
    groups: Sequence[DescribedShareGroup] = ()


class ShareGroupDescribeRequest(KafkaRequest[ShareGroupDescribeResponse]):
    api = Api(77, "1", flexible="0+")
    group_ids: Sequence[str] = ()
    include_authorized_operations: bool = False


# ---- records


class AcknowledgementBatch(MessagePart):
    """Acknowledges a range of offsets.

    acknowledge_types: one for all offsets, or one for each.
    """

    first_offset: Int64 = 0
    last_offset: Int64 = 0
    acknowledge_types: Sequence[Int8] = ()


class SharePartition(MessagePart):
    partition_index: Int32 = 0
    acknowledgement_batches: Sequence[AcknowledgementBatch] = ()


class ShareTopic(MessagePart):
    topic_id: Uuid = NO_ID
    partitions: Sequence[SharePartition] = ()


class ForgottenShareTopic(MessagePart):
    topic_id: Uuid = NO_ID
    partitions: Sequence[Int32] = ()


class ShareLeader(MessagePart):
    """-1: the client asks for metadata."""

    leader_id: Int32 = -1
    leader_epoch: Int32 = -1


class ShareNodeEndpoint(MessagePart):
    node_id: Int32 = 0
    host: str = ""
    port: Int32 = 0
    rack: str | None = None


class AcquiredRecords(MessagePart):
    first_offset: Int64 = 0
    last_offset: Int64 = 0
    delivery_count: Int16 = 0


class ShareFetchedPartition(MessagePart):
    partition_index: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    acknowledge_error_code: Int16 = 0
    acknowledge_error_message: str | None = None
    current_leader: ShareLeader = field(default_factory=ShareLeader)
    records: Records = b""
    acquired_records: Sequence[AcquiredRecords] = ()


class ShareFetchedTopic(MessagePart):
    topic_id: Uuid = NO_ID
    partitions: Sequence[ShareFetchedPartition] = ()


class ShareFetchResponse(Response):
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    acquisition_lock_timeout_ms: Int32 = 0
    responses: Sequence[ShareFetchedTopic] = ()
    node_endpoints: Sequence[ShareNodeEndpoint] = ()


class ShareFetchRequest(KafkaRequest[ShareFetchResponse]):
    api = Api(78, "1-2", flexible="0+")
    group_id: str | None = None
    member_id: str | None = None
    share_session_epoch: Int32 = 0
    max_wait_ms: Int32 = 0
    min_bytes: Int32 = 0
    max_bytes: Int32 = 2**31 - 1
    max_records: Int32 = 0
    batch_size: Int32 = 0
    share_acquire_mode: Annotated[Int8, "2+"] = 0
    is_renew_ack: Annotated[bool, "2+"] = False
    topics: Sequence[ShareTopic] = ()
    forgotten_topics_data: Sequence[ForgottenShareTopic] = ()


class ShareAcknowledgedPartition(MessagePart):
    partition_index: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    current_leader: ShareLeader = field(default_factory=ShareLeader)


class ShareAcknowledgedTopic(MessagePart):
    topic_id: Uuid = NO_ID
    partitions: Sequence[ShareAcknowledgedPartition] = ()


class ShareAcknowledgeResponse(Response):
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    acquisition_lock_timeout_ms: Annotated[Int32, "2+"] = 0
    responses: Sequence[ShareAcknowledgedTopic] = ()
    node_endpoints: Sequence[ShareNodeEndpoint] = ()


class ShareAcknowledgeRequest(KafkaRequest[ShareAcknowledgeResponse]):
    api = Api(79, "1-2", flexible="0+")
    group_id: str | None = None
    member_id: str | None = None
    share_session_epoch: Int32 = 0
    is_renew_ack: Annotated[bool, "2+"] = False
    topics: Sequence[ShareTopic] = ()


# ---- offsets


class AskedShareTopic(MessagePart):
    topic_name: str = ""
    partitions: Sequence[Int32] = ()


class AskedShareGroup(MessagePart):
    group_id: str = ""
    topics: Sequence[AskedShareTopic] | None = None


class ShareOffset(MessagePart):
    partition_index: Int32 = 0
    start_offset: Int64 = -1
    leader_epoch: Int32 = 0
    lag: Annotated[Int64, "1+"] = -1
    error_code: Int16 = 0
    error_message: str | None = None


class ShareOffsetsOfTopic(MessagePart):
    topic_name: str = ""
    topic_id: Uuid = NO_ID
    partitions: Sequence[ShareOffset] = ()


class ShareOffsetsOfGroup(MessagePart):
    group_id: str = ""
    topics: Sequence[ShareOffsetsOfTopic] = ()
    error_code: Int16 = 0
    error_message: str | None = None


class DescribeShareGroupOffsetsResponse(Response):
    throttle_time_ms: Int32 = 0
    groups: Sequence[ShareOffsetsOfGroup] = ()


class DescribeShareGroupOffsetsRequest(KafkaRequest[DescribeShareGroupOffsetsResponse]):
    api = Api(90, "0-1", flexible="0+")
    groups: Sequence[AskedShareGroup] = ()


class ShareStart(MessagePart):
    partition_index: Int32 = 0
    start_offset: Int64 = 0


class ShareStartsOfTopic(MessagePart):
    topic_name: str = ""
    partitions: Sequence[ShareStart] = ()


class AlteredSharePartition(MessagePart):
    partition_index: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None


class AlteredShareTopic(MessagePart):
    topic_name: str = ""
    topic_id: Uuid = NO_ID
    partitions: Sequence[AlteredSharePartition] = ()


class AlterShareGroupOffsetsResponse(Response):
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    responses: Sequence[AlteredShareTopic] = ()


class AlterShareGroupOffsetsRequest(KafkaRequest[AlterShareGroupOffsetsResponse]):
    api = Api(91, "0", flexible="0+")
    group_id: str = ""
    topics: Sequence[ShareStartsOfTopic] = ()


class NamedShareTopic(MessagePart):
    topic_name: str = ""


class DeletedShareTopic(MessagePart):
    topic_name: str = ""
    topic_id: Uuid = NO_ID
    error_code: Int16 = 0
    error_message: str | None = None


class DeleteShareGroupOffsetsResponse(Response):
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    responses: Sequence[DeletedShareTopic] = ()


class DeleteShareGroupOffsetsRequest(KafkaRequest[DeleteShareGroupOffsetsResponse]):
    api = Api(92, "0", flexible="0+")
    group_id: str = ""
    topics: Sequence[NamedShareTopic] = ()
