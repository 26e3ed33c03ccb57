"""Answers requests for the brokers, the leaders of partitions, and the coordinators.

A node is cut off while it reaches no other node that knows a controller, and isolated once that has
lasted longer than an election. Its clients are then made to ask another broker.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from aegis_cluster.client.connection.coordinators import internal_topic
from aegis_cluster.errors import AegisError
from aegis_cluster.ids import GROUPS_TOPIC, TRANSACTIONS_TOPIC
from aegis_cluster.kafka.admin.topics import auto_create
from aegis_cluster.kafka.errors import ErrorCode, Refusal, refusal_of
from aegis_cluster.kafka.gateway import CloseConnection
from aegis_cluster.kafka.in_sync import InSync
from aegis_cluster.kafka.leaders import METADATA_TIMEOUT_S, LeaderCache
from aegis_cluster.kafka.messages.base import UNKNOWN_OPERATIONS
from aegis_cluster.kafka.messages.cluster import (
    Coordinator,
    DescribeClusterBroker,
    DescribeClusterRequest,
    DescribeClusterResponse,
    FindCoordinatorRequest,
    FindCoordinatorResponse,
    MetadataRequest,
    MetadataResponse,
    MetadataResponseBroker,
    MetadataResponseTopic,
)
from aegis_cluster.kafka.messages.topics import CreateTopicsRequest
from aegis_cluster.kafka.offsets_topic import (
    OFFSETS_TOPIC,
    kafka_topic_name,
    native_topic_names,
    visible_topics,
)
from aegis_cluster.kafka.partition_rows import PartitionRows
from aegis_cluster.kafka.security.access import access_of
from aegis_cluster.kafka.topic_ids import TopicNames, topic_id
from aegis_cluster.security.acl.model import Kind
from aegis_cluster.wire.partitioner import partition_for
from aegis_cluster.wire.topic_rules import is_topic_name

if TYPE_CHECKING:
    from aegis_cluster.ids import LogId, NodeId
    from aegis_cluster.kafka.gateway import Caller, Gateway, Handlers, Peer
    from aegis_cluster.kafka.leaders import LeaderAndTerm
    from aegis_cluster.kafka.messages.cluster import MetadataRequestTopic
    from aegis_cluster.kafka.security.access import Access
    from aegis_cluster.wire.descriptions import TopicInfo

_COORDINATOR_TOPICS: Final = {0: GROUPS_TOPIC, 1: TRANSACTIONS_TOPIC}
_KEYS: Final = {0: Kind.GROUP, 1: Kind.TRANSACTIONAL_ID}
"""The topic of the coordinators, and what a key names, by Kafka's type of key."""
_BROKERS: Final = 1
"""The type of endpoint that clients use; the other one is for Kafka's controllers."""
_REFUSED: Final = ErrorCode.TOPIC_AUTHORIZATION_FAILED
_NO_COORDINATOR: Final = ErrorCode.COORDINATOR_NOT_AVAILABLE
_NAMELESS_SINCE: Final = 12
SEARCHES_MAX: Final = 3
"""After so many failed searches for a coordinator, librdkafka waits until a connection changes."""
CREATED_MAX: Final = 100
"""Topics that one request creates by naming them. The client asks again for the others."""


async def metadata(gateway: Gateway, caller: Caller, request: MetadataRequest) -> MetadataResponse:
    asked = request.topics if request.topics or caller.version > 0 else None
    access = access_of(gateway, caller, request)
    try:
        await gateway.brokers.ready()
        topics = await (
            _all(gateway, access) if asked is None else _named(gateway, access, request)
        )
    except AegisError as error:
        # The response has no code for this, and a list without topics would say that none exists.
        raise CloseConnection(f"The cluster's topics are not known: {error}") from error
    listener = caller.connection.listener
    brokers = gateway.brokers.reached_by(listener)
    if len(brokers) < len(gateway.brokers.all()):
        _hide_leaders(topics, {node for node, _, _ in brokers}, caller.version)
    if caller.connection.is_librdkafka:
        # Adds brokers that went down lately: librdkafka hangs if its coordinator leaves the list.
        brokers = sorted(brokers + gateway.brokers.lately_reached_by(listener))
    if gateway.brokers.is_cut_off:
        _send_elsewhere(gateway, caller, topics)
    if caller.version < _NAMELESS_SINCE:
        for topic in topics:
            topic.name = topic.name or ""
    if request.include_topic_authorized_operations:
        for topic in topics:
            if topic.name and topic.error_code != _REFUSED:
                topic.topic_authorized_operations = access.operations(Kind.TOPIC, topic.name)
    for topic in topics:
        topic.partitions = gateway.state(PartitionRows).encoded(topic, caller.version)
    return MetadataResponse(
        brokers=[MetadataResponseBroker(*broker, _rack(gateway, broker[0])) for broker in brokers],
        cluster_id=gateway.cluster.metadata.cluster_id,
        controller_id=_controller(gateway, listener),
        topics=topics,
        cluster_authorized_operations=_operations(access, request),
    )


def _send_elsewhere(gateway: Gateway, caller: Caller, topics: list[MetadataResponseTopic]) -> None:
    """Make a client that lacks a leader ask another broker. However little a broker knows,
    librdkafka keeps asking the one that it has used last, and others one whose connection is idle.
    """
    is_librdkafka = caller.connection.is_librdkafka
    if is_librdkafka and (guess := _guess(gateway, caller.connection)):
        for topic in topics:
            topic.partitions = [
                row if row.leader_id >= 0 else replace(row, leader_id=guess[0])
                for row in topic.partitions
            ]
    if (is_librdkafka or gateway.brokers.is_isolated) and any(map(_lacks_leader, topics)):
        _close_after_response(caller, "No majority answers this node in time")


def _guess(gateway: Gateway, peer: Peer) -> tuple[NodeId, str, int] | None:
    """Return each broker in turn, for librdkafka to try; this one only if it is alone.

    Closing would move it too. But if that was its last connection, it reports that all brokers are
    down, and then waits for ever for a coordinator that it has discarded (librdkafka#5511).
    """
    brokers = gateway.brokers.reached_by(peer.listener)
    others = [broker for broker in brokers if broker[0] != gateway.node] or brokers
    peer.guesses += 1
    return others[peer.guesses % len(others)] if others else None


def _lacks_leader(topic: MetadataResponseTopic) -> bool:
    is_unknown = topic.error_code == ErrorCode.LEADER_NOT_AVAILABLE
    return is_unknown or any(row.leader_id < 0 for row in topic.partitions)


def _close_after_response(caller: Caller, why: str) -> None:
    """aiokafka and KafkaJS name no software. They ask a random broker anyway, and a closed
    connection would end a transactional producer of aiokafka for good."""
    if not caller.connection.is_nameless:
        caller.connection.refusal = f"{why}, so the client should ask another broker."


def _rack(gateway: Gateway, node: NodeId) -> str | None:
    info = gateway.cluster.metadata.nodes.get(node)
    return info.rack if info is not None and info.rack else None


def _hide_leaders(topics: list[MetadataResponseTopic], reached: set[NodeId], version: int) -> None:
    """Mark the partitions whose leaders lack the client's listener, as Kafka does."""
    code = ErrorCode.LISTENER_NOT_FOUND if version >= 6 else ErrorCode.LEADER_NOT_AVAILABLE
    for topic in topics:
        topic.partitions = [
            row
            if row.leader_id < 0 or row.leader_id in reached
            else replace(row, error_code=code, leader_id=-1)
            for row in topic.partitions
        ]


async def _all(gateway: Gateway, access: Access) -> list[MetadataResponseTopic]:
    """Tools ask for all topics, and often only once, so they wait for the replicas in sync."""
    in_sync = gateway.state(InSync)
    in_sync.renew()  # so that this wait is over by the end of an election
    topics, leaders_by_log = await gateway.state(LeaderCache).refresh(None)
    await in_sync.wait()
    seen = (info for info in visible_topics(topics) if access.sees(Kind.TOPIC, info.name))
    return [_topic(gateway, info, leaders_by_log) for info in seen]


async def _named(
    gateway: Gateway, access: Access, request: MetadataRequest
) -> list[MetadataResponseTopic]:
    leaders = gateway.state(LeaderCache)
    asked = request.topics or ()
    ids = gateway.state(TopicNames)
    if any(map(_is_by_id, asked)):
        await ids.renew()
    names = [ids.name_of(row.topic_id) if _is_by_id(row) else row.name or "" for row in asked]
    refused = access.refused(Kind.TOPIC, (name for name in names if name is not None))
    # The cluster has its own name for `__consumer_offsets`; `kafka_topic_name` translates back.
    valid = native_topic_names(name for name in names if name and name not in refused)
    topics, leaders_by_log = await leaders.refresh(valid)
    missing = sorted(set(valid) - {info.name for info in topics})
    creates = request.allow_auto_topic_creation and gateway.settings.create_topics
    if creates:
        creator = access.like(CreateTopicsRequest)
        refused |= creator.refused(Kind.TOPIC, map(kafka_topic_name, missing))
        missing = [name for name in missing if kafka_topic_name(name) not in refused]
    if missing and creates:
        await auto_create(gateway, creator, missing[:CREATED_MAX])
        topics, leaders_by_log = await leaders.refresh(valid)
    if topics:
        gateway.state(InSync).renew(topics)
    answers: dict[str | bytes, MetadataResponseTopic] = {
        info.name: _topic(gateway, info, leaders_by_log) for info in visible_topics(topics)
    }
    for topic, name in zip(asked, names, strict=True):
        if name is None:
            answers[topic.topic_id] = MetadataResponseTopic(
                ErrorCode.UNKNOWN_TOPIC_ID, "", topic.topic_id
            )
        elif name in refused and _is_by_id(topic):
            answers[topic.topic_id] = MetadataResponseTopic(_REFUSED, None, topic.topic_id)
        elif name in refused:
            answers[name] = MetadataResponseTopic(_REFUSED, name)
        elif name not in answers:
            answers[name] = MetadataResponseTopic(
                _why_missing(gateway, name, creates=creates), name
            )
    return list(answers.values())


def _is_by_id(asked: MetadataRequestTopic) -> bool:
    return not asked.name and any(asked.topic_id)


def _why_missing(gateway: Gateway, name: str, *, creates: bool) -> ErrorCode:
    if name == OFFSETS_TOPIC or is_topic_name(name):
        if creates or gateway.brokers.is_isolated:  # the others may have created it since
            return ErrorCode.LEADER_NOT_AVAILABLE
        return ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    # Tools look for Kafka's own topics, such as `__transaction_state`.
    is_own = name.startswith("__") and not creates
    return ErrorCode.UNKNOWN_TOPIC_OR_PARTITION if is_own else ErrorCode.INVALID_TOPIC_EXCEPTION


def _topic(
    gateway: Gateway, info: TopicInfo, leaders_by_log: Mapping[LogId, LeaderAndTerm]
) -> MetadataResponseTopic:
    partitions = gateway.state(PartitionRows).of(info, leaders_by_log)
    is_internal = info.name == OFFSETS_TOPIC or not info.role.is_writable
    return MetadataResponseTopic(ErrorCode.NONE, info.name, topic_id(info), is_internal, partitions)


def _controller(gateway: Gateway, listener: str) -> int:
    """Return the broker for changes of topics. Any broker forwards them, so it only has to be on
    the side of the majority."""
    node = gateway.cluster.metadata.controller
    if gateway.brokers.is_isolated:
        node = min(gateway.brokers.unreached, default=node)
    broker = gateway.brokers.of(node or gateway.node)
    return broker.node if broker.reached_by(listener) else gateway.node


async def describe_cluster(
    gateway: Gateway, caller: Caller, request: DescribeClusterRequest
) -> DescribeClusterResponse:
    if request.endpoint_type != _BROKERS:
        why = "This address is a broker's. There are no addresses for controllers."
        return DescribeClusterResponse(error_code=ErrorCode.INVALID_REQUEST, error_message=why)
    await gateway.brokers.ready()
    with contextlib.suppress(AegisError):
        await gateway.state(LeaderCache).topics([])
    listener = caller.connection.listener
    return DescribeClusterResponse(
        cluster_id=gateway.cluster.metadata.cluster_id,
        controller_id=_controller(gateway, listener),
        brokers=[
            DescribeClusterBroker(*broker, _rack(gateway, broker[0]))
            for broker in gateway.brokers.reached_by(listener)
        ],
        cluster_authorized_operations=_operations(access_of(gateway, caller, request), request),
    )


def _operations(access: Access, request: MetadataRequest | DescribeClusterRequest) -> int:
    if not request.include_cluster_authorized_operations:
        return UNKNOWN_OPERATIONS
    return access.operations(Kind.CLUSTER) if access.sees(Kind.CLUSTER) else 0


async def find_coordinator(
    gateway: Gateway, caller: Caller, request: FindCoordinatorRequest
) -> FindCoordinatorResponse:
    keys = request.coordinator_keys if caller.version >= 4 else [request.key]
    coordinators = await _coordinators(
        gateway, request.key_type, list(keys), caller.connection.listener
    )
    if (resource := _KEYS.get(request.key_type)) is not None:
        access = access_of(gateway, caller, request)
        for number, key in enumerate(keys):
            try:
                access.require(resource, key)
            except Refusal as refusal:
                coordinators[number] = _no_coordinator(key, *refusal_of(refusal))
    peer = caller.connection
    codes = (coordinator.error_code for coordinator in coordinators)
    has_failed = _NO_COORDINATOR in codes
    peer.failed_searches = peer.failed_searches + 1 if has_failed else 0
    if peer.is_librdkafka:
        if peer.failed_searches >= SEARCHES_MAX and (guess := _guess(gateway, peer)):
            coordinators = [
                Coordinator(it.key, *guess) if it.error_code == _NO_COORDINATOR else it
                for it in coordinators
            ]
            peer.failed_searches = 0
    elif has_failed and gateway.brokers.is_isolated:
        _close_after_response(caller, "This node knows no coordinator")
    if caller.version >= 4:
        return FindCoordinatorResponse(coordinators=coordinators)
    (only,) = coordinators
    return FindCoordinatorResponse(
        0, only.error_code, only.error_message, only.node_id, only.host, only.port
    )


async def _coordinators(
    gateway: Gateway, key_type: int, keys: list[str], listener: str
) -> list[Coordinator]:
    """Name the brokers whose nodes lead the partitions with the state of these keys."""
    coordinator_topic = _COORDINATOR_TOPICS.get(key_type)
    if coordinator_topic is None:
        why = f"There are no coordinators for keys of type {key_type}."
        return [_no_coordinator(key, ErrorCode.INVALID_REQUEST, why) for key in keys]
    try:
        info = await internal_topic(
            gateway.cluster, gateway.cluster.deadline_in(METADATA_TIMEOUT_S), coordinator_topic
        )
        await gateway.brokers.ready()
        _, leaders_by_log = await gateway.state(LeaderCache).refresh([coordinator_topic])
    except AegisError as error:
        return [
            _no_coordinator(key, ErrorCode.COORDINATOR_NOT_AVAILABLE, str(error)) for key in keys
        ]

    def coordinator(key: str) -> Coordinator:
        lead = leaders_by_log.get(
            info.partitions[partition_for(key.encode(), len(info.partitions))].log_id
        )
        if lead is None:
            return _no_coordinator(key, ErrorCode.COORDINATOR_NOT_AVAILABLE, "It is being elected.")
        broker = gateway.brokers.of(lead.node)
        if (address := broker.reached_by(listener)) is None:
            why = f"Its broker, node {broker.node}, has no {listener!r} in `kafka_listeners`."
            return _no_coordinator(key, ErrorCode.COORDINATOR_NOT_AVAILABLE, why)
        return Coordinator(key, *address)

    return list(map(coordinator, keys))


def _no_coordinator(key: str, code: ErrorCode, why: str) -> Coordinator:
    return Coordinator(key, -1, "", -1, code, why)


HANDLERS: Final[Handlers] = {
    MetadataRequest: metadata,
    DescribeClusterRequest: describe_cluster,
    FindCoordinatorRequest: find_coordinator,
}
