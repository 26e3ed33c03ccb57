"""Consumer groups, in the classic protocol and in KIP-848: members, offsets, administration."""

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
    Response,
    Uuid,
)


class OffsetCommitResponsePartition(MessagePart):
    partition_index: Int32 = 0
    error_code: Int16 = 0


class OffsetCommitResponseTopic(MessagePart):
    name: str = ""
    partitions: Sequence[OffsetCommitResponsePartition] = ()


class OffsetCommitResponse(Response):
    throttle_time_ms: Annotated[Int32, "3+"] = 0
    topics: Sequence[OffsetCommitResponseTopic] = ()


class OffsetCommitRequestPartition(MessagePart):
    partition_index: Int32 = 0
    committed_offset: Int64 = 0
    committed_leader_epoch: Annotated[Int32, "6+"] = -1
    committed_metadata: str | None = ""


class OffsetCommitRequestTopic(MessagePart):
    name: str = ""
    partitions: Sequence[OffsetCommitRequestPartition] = ()


class OffsetCommitRequest(KafkaRequest[OffsetCommitResponse]):
    api = Api(8, "2-9", flexible="8+")
    group_id: str = ""
    generation_id_or_member_epoch: Int32 = -1
    member_id: str = ""
    group_instance_id: Annotated[str | None, "7+"] = None
    retention_time_ms: Annotated[Int64, "2-4"] = -1
    topics: Sequence[OffsetCommitRequestTopic] = ()


class OffsetFetchResponsePartition(MessagePart):
    partition_index: Int32 = 0
    committed_offset: Int64 = 0
    committed_leader_epoch: Annotated[Int32, "5+"] = -1
    metadata: str | None = ""
    error_code: Int16 = 0


class OffsetFetchResponseTopic(MessagePart):
    name: str = ""
    partitions: Sequence[OffsetFetchResponsePartition] = ()


class OffsetFetchResponseGroup(MessagePart):
    group_id: str = ""
    topics: Sequence[OffsetFetchResponseTopic] = ()
    error_code: Int16 = 0


class OffsetFetchResponse(Response):
    throttle_time_ms: Annotated[Int32, "3+"] = 0
    topics: Annotated[Sequence[OffsetFetchResponseTopic], "1-7"] = ()
    error_code: Annotated[Int16, "2-7"] = 0
    groups: Annotated[Sequence[OffsetFetchResponseGroup], "8+"] = ()


class OffsetFetchRequestTopic(MessagePart):
    name: str = ""
    partition_indexes: Sequence[Int32] = ()


class OffsetFetchRequestGroup(MessagePart):
    group_id: str = ""
    member_id: Annotated[str | None, "9+"] = None
    member_epoch: Annotated[Int32, "9+"] = -1
    topics: Sequence[OffsetFetchRequestTopic] | None = ()


class OffsetFetchRequest(KafkaRequest[OffsetFetchResponse]):
    api = Api(9, "1-9", flexible="6+")
    group_id: Annotated[str, "1-7"] = ""
    topics: Annotated[Sequence[OffsetFetchRequestTopic] | None, "1-7"] = ()
    groups: Annotated[Sequence[OffsetFetchRequestGroup], "8+"] = ()
    require_stable: Annotated[bool, "7+"] = False


class JoinGroupResponseMember(MessagePart):
    member_id: str = ""
    group_instance_id: Annotated[str | None, "5+"] = None
    metadata: bytes = b""


class JoinGroupResponse(Response):
    throttle_time_ms: Annotated[Int32, "2+"] = 0
    error_code: Int16 = 0
    generation_id: Int32 = -1
    protocol_type: Annotated[str | None, "7+"] = None
    protocol_name: str | None = ""
    leader: str = ""
    skip_assignment: Annotated[bool, "9+"] = False
    member_id: str = ""
    members: Sequence[JoinGroupResponseMember] = ()


class JoinGroupRequestProtocol(MessagePart):
    name: str = ""
    metadata: bytes = b""


class JoinGroupRequest(KafkaRequest[JoinGroupResponse]):
    api = Api(11, "0-9", flexible="6+")
    group_id: str = ""
    session_timeout_ms: Int32 = 0
    rebalance_timeout_ms: Annotated[Int32, "1+"] = -1
    member_id: str = ""
    group_instance_id: Annotated[str | None, "5+"] = None
    protocol_type: str = ""
    protocols: Sequence[JoinGroupRequestProtocol] = ()
    reason: Annotated[str | None, "8+"] = None


class HeartbeatResponse(Response):
    throttle_time_ms: Annotated[Int32, "1+"] = 0
    error_code: Int16 = 0


class HeartbeatRequest(KafkaRequest[HeartbeatResponse]):
    api = Api(12, "0-4", flexible="4+")
    group_id: str = ""
    generation_id: Int32 = 0
    member_id: str = ""
    group_instance_id: Annotated[str | None, "3+"] = None


class MemberResponse(MessagePart):
    member_id: str = ""
    group_instance_id: str | None = ""
    error_code: Int16 = 0


class LeaveGroupResponse(Response):
    throttle_time_ms: Annotated[Int32, "1+"] = 0
    error_code: Int16 = 0
    members: Annotated[Sequence[MemberResponse], "3+"] = ()


class MemberIdentity(MessagePart):
    member_id: str = ""
    group_instance_id: str | None = None
    reason: Annotated[str | None, "5+"] = None


class LeaveGroupRequest(KafkaRequest[LeaveGroupResponse]):
    api = Api(13, "0-5", flexible="4+")
    group_id: str = ""
    member_id: Annotated[str, "0-2"] = ""
    members: Annotated[Sequence[MemberIdentity], "3+"] = ()


class SyncGroupResponse(Response):
    throttle_time_ms: Annotated[Int32, "1+"] = 0
    error_code: Int16 = 0
    protocol_type: Annotated[str | None, "5+"] = None
    protocol_name: Annotated[str | None, "5+"] = None
    assignment: bytes = b""


class SyncGroupRequestAssignment(MessagePart):
    member_id: str = ""
    assignment: bytes = b""


class SyncGroupRequest(KafkaRequest[SyncGroupResponse]):
    api = Api(14, "0-5", flexible="4+")
    group_id: str = ""
    generation_id: Int32 = 0
    member_id: str = ""
    group_instance_id: Annotated[str | None, "3+"] = None
    protocol_type: Annotated[str | None, "5+"] = None
    protocol_name: Annotated[str | None, "5+"] = None
    assignments: Sequence[SyncGroupRequestAssignment] = ()


class DescribedGroupMember(MessagePart):
    member_id: str = ""
    group_instance_id: Annotated[str | None, "4+"] = None
    client_id: str = ""
    client_host: str = ""
    member_metadata: bytes = b""
    member_assignment: bytes = b""


class DescribedGroup(MessagePart):
    error_code: Int16 = 0
    group_id: str = ""
    group_state: str = ""
    protocol_type: str = ""
    protocol_data: str = ""
    members: Sequence[DescribedGroupMember] = ()
    authorized_operations: Annotated[Int32, "3+"] = UNKNOWN_OPERATIONS


class DescribeGroupsResponse(Response):
    throttle_time_ms: Annotated[Int32, "1+"] = 0
    groups: Sequence[DescribedGroup] = ()


class DescribeGroupsRequest(KafkaRequest[DescribeGroupsResponse]):
    api = Api(15, "0-5", flexible="5+")
    groups: Sequence[str] = ()
    include_authorized_operations: Annotated[bool, "3+"] = False


class ListedGroup(MessagePart):
    group_id: str = ""
    protocol_type: str = ""
    group_state: Annotated[str, "4+"] = ""
    group_type: Annotated[str, "5+"] = ""


class ListGroupsResponse(Response):
    throttle_time_ms: Annotated[Int32, "1+"] = 0
    error_code: Int16 = 0
    groups: Sequence[ListedGroup] = ()


class ListGroupsRequest(KafkaRequest[ListGroupsResponse]):
    api = Api(16, "0-5", flexible="3+")
    states_filter: Annotated[Sequence[str], "4+"] = ()
    types_filter: Annotated[Sequence[str], "5+"] = ()


class DeletableGroupResult(MessagePart):
    group_id: str = ""
    error_code: Int16 = 0


class DeleteGroupsResponse(Response):
    throttle_time_ms: Int32 = 0
    results: Sequence[DeletableGroupResult] = ()


class DeleteGroupsRequest(KafkaRequest[DeleteGroupsResponse]):
    api = Api(42, "0-2", flexible="2+")
    groups_names: Sequence[str] = ()


class OffsetDeleteResponsePartition(MessagePart):
    partition_index: Int32 = 0
    error_code: Int16 = 0


class OffsetDeleteResponseTopic(MessagePart):
    name: str = ""
    partitions: Sequence[OffsetDeleteResponsePartition] = ()


class OffsetDeleteResponse(Response):
    error_code: Int16 = 0
    throttle_time_ms: Int32 = 0
    topics: Sequence[OffsetDeleteResponseTopic] = ()


class OffsetDeleteRequestPartition(MessagePart):
    partition_index: Int32 = 0


class OffsetDeleteRequestTopic(MessagePart):
    name: str = ""
    partitions: Sequence[OffsetDeleteRequestPartition] = ()


class OffsetDeleteRequest(KafkaRequest[OffsetDeleteResponse]):
    api = Api(47, "0")
    group_id: str = ""
    topics: Sequence[OffsetDeleteRequestTopic] = ()


class HeartbeatPartitions(MessagePart):
    topic_id: Uuid = NO_ID
    partitions: Sequence[Int32] = ()


class HeartbeatAssignment(MessagePart):
    topic_partitions: Sequence[HeartbeatPartitions] = ()


class ConsumerGroupHeartbeatResponse(Response):
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    member_id: str | None = None
    member_epoch: Int32 = 0
    heartbeat_interval_ms: Int32 = 0
    assignment: HeartbeatAssignment | None = None


class ConsumerGroupHeartbeatRequest(KafkaRequest[ConsumerGroupHeartbeatResponse]):
    api = Api(68, "0-1", flexible="0+")
    group_id: str = ""
    member_id: str = ""
    member_epoch: Int32 = 0
    instance_id: str | None = None
    rack_id: str | None = None
    rebalance_timeout_ms: Int32 = -1
    subscribed_topic_names: Sequence[str] | None = None
    subscribed_topic_regex: Annotated[str | None, "1+"] = None
    server_assignor: str | None = None
    topic_partitions: Sequence[HeartbeatPartitions] | None = None


class DescribedPartitions(MessagePart):
    topic_id: Uuid = NO_ID
    topic_name: str = ""
    partitions: Sequence[Int32] = ()


class DescribedAssignment(MessagePart):
    topic_partitions: Sequence[DescribedPartitions] = ()


class ConsumerGroupMember(MessagePart):
    member_id: str = ""
    instance_id: str | None = None
    rack_id: str | None = None
    member_epoch: Int32 = 0
    client_id: str = ""
    client_host: str = ""
    subscribed_topic_names: Sequence[str] = ()
    subscribed_topic_regex: str | None = None
    assignment: DescribedAssignment = field(default_factory=DescribedAssignment)
    target_assignment: DescribedAssignment = field(default_factory=DescribedAssignment)
    member_type: Annotated[Int8, "1+"] = -1


class DescribedConsumerGroup(MessagePart):
    error_code: Int16 = 0
    error_message: str | None = None
    group_id: str = ""
    group_state: str = ""
    group_epoch: Int32 = 0
    assignment_epoch: Int32 = 0
    assignor_name: str = ""
    members: Sequence[ConsumerGroupMember] = ()
    authorized_operations: Int32 = UNKNOWN_OPERATIONS


class ConsumerGroupDescribeResponse(Response):
    throttle_time_ms: Int32 = 0
    groups: Sequence[DescribedConsumerGroup] = ()


class ConsumerGroupDescribeRequest(KafkaRequest[ConsumerGroupDescribeResponse]):
    api = Api(69, "0-1", flexible="0+")
    group_ids: Sequence[str] = ()
    include_authorized_operations: bool = False


class ProtocolPartitions(MessagePart):
    topic: str = ""
    partitions: Sequence[Int32] = ()


class ConsumerProtocolSubscription(MessagePart):
    """The subscription that the clients' own assignors write into
    `JoinGroupRequestProtocol.metadata`."""

    topics: Sequence[str] = ()
    user_data: bytes | None = None
    owned_partitions: Annotated[Sequence[ProtocolPartitions], "1+"] = ()
    generation_id: Annotated[Int32, "2+"] = -1
    rack_id: Annotated[str | None, "3+"] = None


class ConsumerProtocolAssignment(MessagePart):
    """The assignment that the clients' own assignors write into
    `SyncGroupRequestAssignment.assignment`."""

    assigned_partitions: Sequence[ProtocolPartitions] = ()
    user_data: bytes | None = None
