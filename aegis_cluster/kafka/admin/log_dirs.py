"""Reports the sizes of this node's replicas, with one directory for each shard."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import AegisError
from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.leaders import METADATA_TIMEOUT_S, LeaderCache
from aegis_cluster.kafka.messages.topics import (
    DescribeLogDirsPartition,
    DescribeLogDirsRequest,
    DescribeLogDirsResponse,
    DescribeLogDirsResult,
    DescribeLogDirsTopic,
)
from aegis_cluster.kafka.security.access import access_of
from aegis_cluster.security.acl.model import Kind
from aegis_cluster.wire.messages.records import AskStatus
from aegis_cluster.wire.topic_rules import is_topic_name

if TYPE_CHECKING:
    from aegis_cluster.kafka.gateway import Caller, Gateway, Handlers


async def describe_log_dirs(
    gateway: Gateway, caller: Caller, request: DescribeLogDirsRequest
) -> DescribeLogDirsResponse:
    cluster = gateway.cluster
    access = access_of(gateway, caller, request)
    if not access.may(Kind.CLUSTER):
        return DescribeLogDirsResponse(error_code=ErrorCode.CLUSTER_AUTHORIZATION_FAILED)
    wanted = {(row.topic, number) for row in request.topics or () for number in row.partitions}
    try:
        # A lookup of no topics refreshes the list of nodes.
        await gateway.state(LeaderCache).topics([])
    except AegisError:
        return DescribeLogDirsResponse(error_code=ErrorCode.KAFKA_STORAGE_ERROR)
    node = cluster.metadata.nodes.get(gateway.node)

    async def describe(directory: str, endpoint: str) -> DescribeLogDirsResult:
        try:
            status = await cluster.ask(
                endpoint, AskStatus(), cluster.deadline_in(METADATA_TIMEOUT_S)
            )
        except AegisError:
            return DescribeLogDirsResult(ErrorCode.KAFKA_STORAGE_ERROR, directory)
        topics = defaultdict(list)
        for replica in status.replicas:
            topic, number = partition = replica.topic, replica.partition
            is_wanted = request.topics is None or partition in wanted
            if is_wanted and is_topic_name(topic) and access.sees(Kind.TOPIC, topic):
                topics[topic].append(DescribeLogDirsPartition(number, replica.bytes or 0))
        described = [DescribeLogDirsTopic(*sizes) for sizes in topics.items()]
        return DescribeLogDirsResult(ErrorCode.NONE, directory, described)

    if node is None:
        return DescribeLogDirsResponse()
    return DescribeLogDirsResponse(
        results=[
            await describe(
                f"/{node.name}/shard-{shard}", cluster.metadata.routes.control(node, shard)
            )
            for shard in range(node.shards)
        ]
    )


HANDLERS: Final[Handlers] = {DescribeLogDirsRequest: describe_log_dirs}
