"""The permissions that each of Kafka's requests needs, which are those of Apache Kafka.

A handler names the resources in its request to `access`, which takes the operations from here. The
rule it protects: a request without a row cannot be served.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.kafka.messages import (
    cluster,
    groups,
    moves,
    records,
    security,
    share,
    topics,
    transactions,
)
from aegis_cluster.security.acl.model import Kind, Operation

if TYPE_CHECKING:
    from aegis_cluster.kafka.messages.base import KafkaRequest


class RequiredPermissions(NamedTuple):
    """The permissions of a request.

    operations: one for each kind of resource that a request names.
    on_cluster: the operation on the cluster that is sufficient in their place.
    """

    operations: Mapping[Kind, Operation]
    on_cluster: Operation | None = None


def _needs(on_cluster: Operation | None = None, **operations: Operation) -> RequiredPermissions:
    return RequiredPermissions(
        {Kind(kind): operation for kind, operation in operations.items()}, on_cluster
    )


NOTHING: Final = _needs()
_READ = Operation.READ
_WRITE = Operation.WRITE
_DELETE = Operation.DELETE
_CREATE = Operation.CREATE
_ALTER = Operation.ALTER
_DESCRIBE = Operation.DESCRIBE
_DESCRIBE_CONFIGS = Operation.DESCRIBE_CONFIGS
_SET = Operation.ALTER_CONFIGS

REQUIRED_PERMISSIONS: Final[Mapping[type[KafkaRequest[Any]], RequiredPermissions]] = {
    cluster.ApiVersionsRequest: NOTHING,
    security.SaslHandshakeRequest: NOTHING,
    security.SaslAuthenticateRequest: NOTHING,
    cluster.DescribeClusterRequest: NOTHING,
    cluster.MetadataRequest: _needs(topic=_DESCRIBE),
    cluster.FindCoordinatorRequest: _needs(group=_DESCRIBE, transactional_id=_DESCRIBE),
    # Records
    records.ProduceRequest: _needs(transactional_id=_WRITE, topic=_WRITE),
    records.FetchRequest: _needs(topic=_READ),
    records.ListOffsetsRequest: _needs(topic=_DESCRIBE),
    records.OffsetForLeaderEpochRequest: _needs(Operation.CLUSTER_ACTION, topic=_DESCRIBE),
    records.DeleteRecordsRequest: _needs(topic=_DELETE),
    # Topics
    topics.CreateTopicsRequest: _needs(_CREATE, topic=_CREATE),
    topics.DeleteTopicsRequest: _needs(_DELETE, topic=_DELETE),
    topics.CreatePartitionsRequest: _needs(topic=_ALTER),
    topics.DescribeConfigsRequest: _needs(
        topic=_DESCRIBE_CONFIGS, group=_DESCRIBE_CONFIGS, cluster=_DESCRIBE_CONFIGS
    ),
    topics.AlterConfigsRequest: _needs(topic=_SET, group=_SET, cluster=_SET),
    topics.IncrementalAlterConfigsRequest: _needs(topic=_SET, group=_SET, cluster=_SET),
    topics.DescribeLogDirsRequest: _needs(cluster=_DESCRIBE),
    moves.AlterPartitionReassignmentsRequest: _needs(cluster=_ALTER),
    moves.ListPartitionReassignmentsRequest: _needs(cluster=_DESCRIBE),
    moves.ElectLeadersRequest: _needs(cluster=_ALTER),
    # Groups
    groups.JoinGroupRequest: _needs(group=_READ),
    groups.SyncGroupRequest: _needs(group=_READ),
    groups.HeartbeatRequest: _needs(group=_READ),
    groups.LeaveGroupRequest: _needs(group=_READ),
    groups.ConsumerGroupHeartbeatRequest: _needs(group=_READ, topic=_DESCRIBE),
    groups.OffsetCommitRequest: _needs(group=_READ, topic=_READ),
    groups.OffsetFetchRequest: _needs(group=_DESCRIBE, topic=_DESCRIBE),
    groups.OffsetDeleteRequest: _needs(group=_DELETE, topic=_READ),
    groups.ListGroupsRequest: _needs(_DESCRIBE, group=_DESCRIBE),
    groups.DescribeGroupsRequest: _needs(group=_DESCRIBE),
    groups.ConsumerGroupDescribeRequest: _needs(group=_DESCRIBE, topic=_DESCRIBE),
    groups.DeleteGroupsRequest: _needs(group=_DELETE),
    # Share groups
    share.ShareGroupHeartbeatRequest: _needs(group=_READ, topic=_DESCRIBE),
    share.ShareGroupDescribeRequest: _needs(group=_DESCRIBE, topic=_DESCRIBE),
    share.ShareFetchRequest: _needs(group=_READ, topic=_READ),
    share.ShareAcknowledgeRequest: _needs(group=_READ, topic=_READ),
    share.DescribeShareGroupOffsetsRequest: _needs(group=_DESCRIBE, topic=_DESCRIBE),
    share.AlterShareGroupOffsetsRequest: _needs(group=_READ, topic=_READ),
    share.DeleteShareGroupOffsetsRequest: _needs(group=_DELETE, topic=_READ),
    # Producers and transactions
    transactions.InitProducerIdRequest: _needs(
        transactional_id=_WRITE, cluster=Operation.IDEMPOTENT_WRITE
    ),
    transactions.AddPartitionsToTxnRequest: _needs(transactional_id=_WRITE, topic=_WRITE),
    transactions.AddOffsetsToTxnRequest: _needs(transactional_id=_WRITE, group=_READ),
    transactions.TxnOffsetCommitRequest: _needs(transactional_id=_WRITE, group=_READ, topic=_READ),
    transactions.EndTxnRequest: _needs(transactional_id=_WRITE),
    transactions.DescribeProducersRequest: _needs(topic=_READ),
    transactions.DescribeTransactionsRequest: _needs(transactional_id=_DESCRIBE),
    transactions.ListTransactionsRequest: _needs(transactional_id=_DESCRIBE),
    # Rules, quotas and users
    security.DescribeAclsRequest: _needs(cluster=_DESCRIBE),
    security.CreateAclsRequest: _needs(cluster=_ALTER),
    security.DeleteAclsRequest: _needs(cluster=_ALTER),
    security.DescribeClientQuotasRequest: _needs(cluster=_DESCRIBE_CONFIGS),
    security.AlterClientQuotasRequest: _needs(cluster=_SET),
    security.DescribeUserScramCredentialsRequest: _needs(cluster=_DESCRIBE),
    security.AlterUserScramCredentialsRequest: _needs(cluster=_ALTER),
}
