"""An administrator's requests to partitions: describe their producers, or delete old records.

Any gateway answers them, by asking the leaders.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.client.connection.leaders import ask_leader
from aegis_cluster.errors import AegisError, InvalidTopic, RequestTimeout, TopicNotFound
from aegis_cluster.ids import TopicPartition
from aegis_cluster.kafka.errors import ErrorCode, code_of, leader_code_of
from aegis_cluster.kafka.messages.records import (
    DeleteRecordsPartition,
    DeleteRecordsPartitionResult,
    DeleteRecordsRequest,
    DeleteRecordsResponse,
    DeleteRecordsTopicResult,
)
from aegis_cluster.kafka.messages.transactions import (
    DescribeProducersRequest,
    DescribeProducersResponse,
    PartitionResponse,
    ProducerState,
    TopicResponse,
)
from aegis_cluster.kafka.offsets_topic import OFFSETS_TOPIC, is_offsets_partition, read_only
from aegis_cluster.kafka.security.access import access_of
from aegis_cluster.kafka.transactions.steps import TRANSACTION_STEP_S
from aegis_cluster.security.acl.model import Kind
from aegis_cluster.wire.messages.records import DeleteRecords, DescribeProducers
from aegis_cluster.wire.topic_rules import is_topic_name

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.ids import LogId
    from aegis_cluster.kafka.gateway import Caller, Gateway, Handlers
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.messages.base import Message, Request


LEADER_ANSWER_S: Final = 2.0
DELETE_S_MAX: Final = 60.0
ALL: Final = -1
"""Stands for the high watermark in a request to delete."""


async def describe_producers(
    gateway: Gateway, caller: Caller, request: DescribeProducersRequest
) -> DescribeProducersResponse:
    """List the producers that each partition remembers, with their open transactions."""
    cluster = gateway.cluster
    deadline = cluster.now() + TRANSACTION_STEP_S
    names = [topic.name for topic in request.topics]
    refused = access_of(gateway, caller, request).refused(Kind.TOPIC, names)
    await _look_up(cluster, names, deadline)

    async def describe(partition: TopicPartition) -> PartitionResponse:
        if partition.topic in refused:
            return PartitionResponse(partition.partition, ErrorCode.TOPIC_AUTHORIZATION_FAILED)
        # `__consumer_offsets` is emulated as an empty, read-only topic.
        if is_offsets_partition(*partition):
            return PartitionResponse(partition_index=partition.partition)
        try:
            reply = await _ask(cluster, partition, DescribeProducers, deadline)
        except AegisError as error:
            return PartitionResponse(
                partition_index=partition.partition,
                error_code=leader_code_of(error),
                error_message=str(error),
            )
        producers = [
            ProducerState(
                producer_id=known.producer,
                producer_epoch=known.epoch,
                last_sequence=_or_none(known.last_sequence),
                last_timestamp=_or_none(known.time_ms),
                coordinator_epoch=-1,
                current_txn_start_offset=_or_none(known.open_since),
            )
            for known in reply.producers
        ]
        return PartitionResponse(partition_index=partition.partition, active_producers=producers)

    asked = [
        TopicPartition(topic.name, at) for topic in request.topics for at in topic.partition_indexes
    ]
    in_order = iter(await map_concurrently(describe, asked))
    topics = [
        TopicResponse(name=topic.name, partitions=[next(in_order) for _ in topic.partition_indexes])
        for topic in request.topics
    ]
    return DescribeProducersResponse(topics=topics)


async def delete_records(
    gateway: Gateway, caller: Caller, request: DeleteRecordsRequest
) -> DeleteRecordsResponse:
    """Let each partition start at the offset that is asked for."""
    cluster = gateway.cluster
    deadline = cluster.now() + min(max(request.timeout_ms / 1000, TRANSACTION_STEP_S), DELETE_S_MAX)
    access = access_of(gateway, caller, request)
    names = [topic.name for topic in request.topics]
    refused = access.refused(Kind.TOPIC, names)
    await _look_up(cluster, names, deadline)

    async def delete(topic: str, asked: DeleteRecordsPartition) -> DeleteRecordsPartitionResult:
        partition = TopicPartition(topic, asked.partition_index)
        before = None if asked.offset == ALL else asked.offset
        start = -1
        code = ErrorCode.OFFSET_OUT_OF_RANGE
        if topic in refused:
            code = ErrorCode.TOPIC_AUTHORIZATION_FAILED
        elif asked.offset >= ALL:
            try:
                done = await _ask(
                    cluster, partition, lambda log: DeleteRecords(log, before), deadline
                )
                start = done.offset
                code = ErrorCode.NONE
                access.record(
                    Kind.TOPIC, topic, f"partition {asked.partition_index} before {start}"
                )
            except InvalidTopic:
                code = ErrorCode.POLICY_VIOLATION
            except AegisError as error:
                code = code_of(error)
        return DeleteRecordsPartitionResult(
            partition_index=partition.partition, low_watermark=start, error_code=code
        )

    rows = [(topic.name, row) for topic in request.topics for row in topic.partitions]
    in_order = iter(await map_concurrently(lambda row: delete(*row), rows))
    topics = [
        DeleteRecordsTopicResult(
            name=topic.name, partitions=[next(in_order) for _ in topic.partitions]
        )
        for topic in request.topics
    ]
    return DeleteRecordsResponse(topics=topics)


async def _look_up(cluster: ClusterClient, topics: Iterable[str], deadline: float) -> None:
    """Renew what is known of these topics. If that fails, the deadline has passed."""
    names = {name for name in topics if is_topic_name(name)}
    with contextlib.suppress(AegisError):
        await cluster.refresh(sorted(names), deadline)


async def _ask[R: "Message"](
    cluster: ClusterClient,
    partition: TopicPartition,
    request: Callable[[LogId], Request[R]],
    deadline: float,
) -> R:
    """Send a request about its log to the leader of a partition."""

    async def find() -> TopicInfo:
        is_valid = is_topic_name(partition.topic)
        info = await cluster.topic(partition.topic, deadline) if is_valid else None
        if info is None or not 0 <= partition.partition < len(info.partitions):
            raise TopicNotFound(f"There is no partition {partition}.", topic=partition.topic)
        return info

    if partition.topic == OFFSETS_TOPIC:
        raise read_only()
    if cluster.now() >= deadline:
        raise RequestTimeout(f"The time was up before the leader of {partition} was asked.")
    return await ask_leader(
        cluster,
        find,
        partition.partition,
        lambda leader, log, until: cluster.ask(leader.control, request(log), until),
        deadline,
        try_s=LEADER_ANSWER_S,
    )


def _or_none(number: int | None) -> int:
    """Return the number, or Kafka's -1 for none."""
    return -1 if number is None else number


HANDLERS: Final[Handlers] = {
    DescribeProducersRequest: describe_producers,
    DeleteRecordsRequest: delete_records,
}
