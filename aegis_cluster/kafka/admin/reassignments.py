"""Moves partitions for Kafka's tools, lists the moves, and takes their throttle."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.admin import moves
from aegis_cluster.errors import AegisError
from aegis_cluster.ids import NodeId
from aegis_cluster.kafka.errors import ErrorCode, Refusal, refusal_of
from aegis_cluster.kafka.leaders import METADATA_TIMEOUT_S
from aegis_cluster.kafka.messages.moves import (
    AlterPartitionReassignmentsRequest,
    AlterPartitionReassignmentsResponse,
    ListPartitionReassignmentsRequest,
    ListPartitionReassignmentsResponse,
    OngoingPartitionReassignment,
    OngoingTopicReassignment,
    ReassignablePartitionResponse,
    ReassignableTopicResponse,
)
from aegis_cluster.kafka.offsets_topic import OFFSETS_TOPIC, kafka_topic_name, native_topic_names
from aegis_cluster.kafka.security.access import access_of
from aegis_cluster.limits import REPLICATION_FACTOR_MAX
from aegis_cluster.security.acl.model import Kind
from aegis_cluster.wire.messages import moves as wire
from aegis_cluster.wire.protocol import NUMBER_MAX
from aegis_cluster.wire.topic_rules import is_topic_name

if TYPE_CHECKING:
    from aegis_cluster.kafka.gateway import Caller, Gateway, Handlers
    from aegis_cluster.kafka.messages.moves import ReassignablePartition

RATES: Final = ("leader.replication.throttled.rate", "follower.replication.throttled.rate")
THROTTLES: Final = (*RATES, "replica.alter.log.dirs.io.max.bytes.per.second")
"""The configs of a broker that `kafka-reassign-partitions` sets and deletes."""
AT_ONCE: Final = 2_000
"""The partitions that fit into one request to the controller, whatever their names."""
WAIT_S_MAX: Final = 30.0

_CODES: Final[Mapping[str, ErrorCode]] = {
    wire.Refusal.NO_PARTITION: ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
    wire.Refusal.WRONG_NODES: ErrorCode.INVALID_REPLICA_ASSIGNMENT,
    wire.Refusal.RESIZED: ErrorCode.INVALID_REPLICATION_FACTOR,
    wire.Refusal.NOT_MOVING: ErrorCode.NO_REASSIGNMENT_IN_PROGRESS,
    wire.Refusal.TOO_MANY: ErrorCode.POLICY_VIOLATION,
}


def deadline_of(gateway: Gateway, timeout_ms: int) -> float:
    return gateway.cluster.deadline_in(min(max(timeout_ms / 1_000, METADATA_TIMEOUT_S), WAIT_S_MAX))


async def alter(
    gateway: Gateway, caller: Caller, request: AlterPartitionReassignmentsRequest
) -> AlterPartitionReassignmentsResponse:
    cluster = gateway.cluster
    deadline = deadline_of(gateway, request.timeout_ms)
    may_resize = request.allow_replication_factor_change
    response = AlterPartitionReassignmentsResponse(allow_replication_factor_change=may_resize)
    access = access_of(gateway, caller, request)
    asked: list[tuple[wire.Assignment, ReassignablePartitionResponse]] = []
    topics = []
    for topic in request.topics:
        rows = [ReassignablePartitionResponse(row.partition_index) for row in topic.partitions]
        topics.append(ReassignableTopicResponse(topic.name, rows))
        for wanted, row in zip(topic.partitions, rows, strict=True):
            try:
                asked.append((_assignment(topic.name, wanted), row))
            except Refusal as refusal:
                row.error_code, row.error_message = refusal_of(refusal)
    if not access.may(Kind.CLUSTER):
        code, why = refusal_of(access.refusal(Kind.CLUSTER))
        for row in (row for topic in topics for row in topic.partitions):
            row.error_code = code
            row.error_message = why
        return AlterPartitionReassignmentsResponse(0, True, code, why, topics)
    try:
        for start in range(0, len(asked), AT_ONCE):
            some = asked[start : start + AT_ONCE]
            reassign = wire.Reassign([assignment for assignment, _ in some], may_resize)
            done = await moves.ask(cluster, reassign, deadline)
            for (assigned, row), refused in zip(some, done.results, strict=True):
                if refused:
                    row.error_code = _CODES.get(refused[0], ErrorCode.INVALID_REQUEST)
                    row.error_message = refused[-1]
                else:
                    access.record(Kind.CLUSTER, detail=f"{assigned}")
            await cluster.await_propagation(done.index, deadline)
    except AegisError as error:
        response.error_code, response.error_message = refusal_of(error)
        return response
    response.responses = topics
    return response


def _assignment(topic: str, wanted: ReassignablePartition) -> wire.Assignment:
    names = native_topic_names([topic])
    replicas = wanted.replicas
    if not names or wanted.partition_index < 0:
        raise Refusal(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, "There is no such partition.")
    # One more than allowed is enough for the controller's refusal.
    nodes = None if replicas is None else list(map(NodeId, replicas[: REPLICATION_FACTOR_MAX + 1]))
    return wire.Assignment(names[0], wanted.partition_index, nodes)


async def list_reassignments(
    gateway: Gateway, caller: Caller, request: ListPartitionReassignmentsRequest
) -> ListPartitionReassignmentsResponse:
    wanted = {
        (row.name, number) for row in request.topics or () for number in row.partition_indexes
    }
    access = access_of(gateway, caller, request)
    try:
        access.require(Kind.CLUSTER)
        deadline = deadline_of(gateway, request.timeout_ms)
        running = (await moves.ask(gateway.cluster, wire.AskMoves(is_brief=True), deadline)).moves
    except (AegisError, Refusal) as error:
        return ListPartitionReassignmentsResponse(0, *refusal_of(error))
    topics = defaultdict(list)
    for row in running:
        name = kafka_topic_name(row.topic)
        adding = [node for node in row.target if node not in row.origin]
        removing = [node for node in row.origin if row.target and node not in row.target]
        is_wanted = request.topics is None or (name, row.partition) in wanted
        is_shown = name == OFFSETS_TOPIC or is_topic_name(name)
        if is_wanted and (adding or removing) and is_shown and access.sees(Kind.TOPIC, name):
            replicas = [*row.target, *removing]
            topics[name].append(
                OngoingPartitionReassignment(row.partition, replicas, adding, removing)
            )
    return ListPartitionReassignmentsResponse(
        topics=[OngoingTopicReassignment(*topic) for topic in topics.items()]
    )


async def throttle(gateway: Gateway, configs: Mapping[str, str | None], *, dry: bool) -> None:
    """Set the cluster's limit for moves from some of `THROTTLES`. None deletes a config."""
    rates = [configs[name] for name in RATES if name in configs]
    numbers = [rate.strip() for rate in rates if rate is not None]
    if not all(n.isascii() and n.isdecimal() and len(n) < 20 for n in numbers):
        raise Refusal(
            ErrorCode.INVALID_CONFIG, "The throttle is not a number. Give it in bytes per second."
        )
    if rates and not dry:
        rate = min(max(1, min(map(int, numbers))), NUMBER_MAX) if numbers else 0
        deadline = gateway.cluster.deadline_in(METADATA_TIMEOUT_S)
        await moves.ask(gateway.cluster, wire.LimitMoves(rate), deadline)


HANDLERS: Final[Handlers] = {
    AlterPartitionReassignmentsRequest: alter,
    ListPartitionReassignmentsRequest: list_reassignments,
}
