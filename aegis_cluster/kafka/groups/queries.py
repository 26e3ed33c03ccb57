"""Answers the requests that list, describe and delete groups, from what the coordinator has stored.

A group whose members are our own (native) clients looks like a classic group of consumers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.client.connection import coordinators
from aegis_cluster.errors import AegisError
from aegis_cluster.ids import NodeId
from aegis_cluster.kafka.errors import ErrorCode, Refusal, coordinator_code_of, refusal_of
from aegis_cluster.kafka.groups import consumer_format
from aegis_cluster.kafka.groups.classic import PREPARING, ClassicMember
from aegis_cluster.kafka.groups.consumer import UNIFORM, ConsumerMember, id_in, name_in
from aegis_cluster.kafka.groups.host import COORDINATOR_TIMEOUT_S
from aegis_cluster.kafka.groups.protocol import (
    CLASSIC,
    CONSUMER,
    EMPTY,
    SHARE,
    STABLE,
    check_name,
)
from aegis_cluster.kafka.messages.groups import (
    ConsumerGroupDescribeRequest,
    ConsumerGroupDescribeResponse,
    ConsumerGroupMember,
    DeletableGroupResult,
    DeleteGroupsRequest,
    DeleteGroupsResponse,
    DescribedAssignment,
    DescribedConsumerGroup,
    DescribedGroup,
    DescribedGroupMember,
    DescribedPartitions,
    DescribeGroupsRequest,
    DescribeGroupsResponse,
    ListedGroup,
    ListGroupsRequest,
    ListGroupsResponse,
)
from aegis_cluster.kafka.security.access import access_of
from aegis_cluster.kafka.share.queues import delete_queues_of
from aegis_cluster.security.acl.model import Kind
from aegis_cluster.wire.messages import groups as native
from aegis_cluster.wire.messages.hosted import AskMembers, Summary

if TYPE_CHECKING:
    from aegis_cluster.kafka.gateway import Caller, Gateway, Handlers
    from aegis_cluster.kafka.messages.share import ShareGroupMember
    from aegis_cluster.kafka.security.access import Access
    from aegis_cluster.wire.messages.hosted import HostedMember, MembersState

DEAD: Final = "Dead"
CONSUMER_MEMBER: Final = 1


# ---- listing


async def list_groups(
    gateway: Gateway, caller: Caller, request: ListGroupsRequest
) -> ListGroupsResponse:
    """Clients ask every broker and join the lists, so each names only the groups that it serves."""
    cluster = gateway.cluster
    brokers = gateway.brokers
    try:
        parts, _ready = await asyncio.gather(
            coordinators.ask_all(cluster, native.ListGroups, cluster.now() + COORDINATOR_TIMEOUT_S),
            brokers.ready(),
        )
    except AegisError:
        return ListGroupsResponse(error_code=ErrorCode.COORDINATOR_LOAD_IN_PROGRESS)
    local_parts = [
        part for part in parts if brokers.of(NodeId(part.coordinator)).node == gateway.node
    ]
    access = access_of(gateway, caller, request)
    states = {state.lower() for state in request.states_filter}
    kinds = {kind.lower() for kind in request.types_filter}
    return ListGroupsResponse(
        groups=[
            listed
            for listed in (_listed(group) for part in local_parts for group in part.groups)
            if (not states or listed.group_state.lower() in states)
            and (not kinds or listed.group_type in kinds)
            and access.lists(Kind.GROUP, listed.group_id)
        ]
    )


def _listed(group: native.ListedGroup) -> ListedGroup:
    if group.members and not group.hosted:
        return ListedGroup(group.name, CONSUMER, STABLE if group.settled else PREPARING, CLASSIC)
    summary = Summary.read(group.hosted)
    phase = summary.phase if group.members else EMPTY
    return ListedGroup(group.name, summary.protocol_type, phase, summary.kind)


# ---- describing in the classic form


async def describe_groups(
    gateway: Gateway, caller: Caller, request: DescribeGroupsRequest
) -> DescribeGroupsResponse:
    access = access_of(gateway, caller, request)
    deadline = gateway.cluster.now() + COORDINATOR_TIMEOUT_S

    async def describe(name: str) -> DescribedGroup:
        try:
            access.require(Kind.GROUP, name)
            group = await _describe(gateway, name, deadline)
        except (Refusal, AegisError) as error:
            return DescribedGroup(coordinator_code_of(error), name)
        if group.protocol_type == CONSUMER and (view := access.view) is not None:
            for member in group.members:
                _hide_topics(member, view)
        if request.include_authorized_operations:
            group.authorized_operations = access.operations(Kind.GROUP, name)
        return group

    return DescribeGroupsResponse(
        groups=await map_concurrently(describe, dict.fromkeys(request.groups))
    )


def _hide_topics(member: DescribedGroupMember, sees: Callable[[str], bool]) -> None:
    """Write a consumer's data anew if it names a topic that the user may not see."""
    topics = consumer_format.topics_in(member.member_metadata)
    assigned = consumer_format.partitions_in(member.member_assignment)
    earlier = consumer_format.owned_topics_in(member.member_metadata)
    if not all(map(sees, (*topics, *assigned, *earlier))):
        member.member_metadata, member.member_assignment = _as_consumer(
            tuple(filter(sees, topics)),
            {topic: numbers for topic, numbers in assigned.items() if sees(topic)},
        )


async def _describe(gateway: Gateway, name: str, deadline: float) -> DescribedGroup:
    stored = await _members(gateway, name, deadline)
    summary = Summary.read(stored.heading.state)
    if stored.native_members:
        state = await coordinators.describe_group(gateway.cluster, name, deadline)
        phase = STABLE if state.settled else PREPARING
        members = list(map(_native, state.members))
        return DescribedGroup(0, name, phase, CONSUMER, UNIFORM, members)
    if summary.kind == SHARE:
        return DescribedGroup(0, name, DEAD)
    if not stored.members:
        return DescribedGroup(0, name, EMPTY if stored.exists else DEAD, summary.protocol_type)
    if summary.kind == CONSUMER:  # for tools that know no other form
        phase = STABLE if stored.heading.settled else PREPARING
        members = list(map(_consumer_as_classic, stored.members))
        return DescribedGroup(0, name, phase, CONSUMER, summary.protocol, members)
    protocol = summary.protocol if summary.phase == STABLE else None
    members = [_classic(ClassicMember.read(row), protocol) for row in stored.members]
    return DescribedGroup(0, name, summary.phase, summary.protocol_type, protocol or "", members)


def _classic(member: ClassicMember, protocol: str | None) -> DescribedGroupMember:
    """Describe a member of a classic group.

    protocol: None during a rebalance, when Kafka shows no subscriptions.
    """
    data = b"" if protocol is None else member.protocols[protocol], member.assignment
    return DescribedGroupMember(member.name, member.instance, *member.client.described, *data)


def _consumer_as_classic(row: HostedMember) -> DescribedGroupMember:
    member = ConsumerMember.read(row)
    data = _as_consumer(member.topics, row.assigned)
    return DescribedGroupMember(member.name, member.instance, *member.client.described, *data)


def _native(member: native.MemberState) -> DescribedGroupMember:
    data = _as_consumer(member.topics, member.assigned_by_topic)
    instance = member.name if member.static else None
    return DescribedGroupMember(member.name, instance, member.client, "", *data)


def _as_consumer(topics: tuple[str, ...], assigned: native.NumbersByTopic) -> tuple[bytes, bytes]:
    return consumer_format.subscription_of(topics), consumer_format.assignment_of(assigned)


# ---- describing in the form of KIP-848


async def consumer_group_describe(
    gateway: Gateway, caller: Caller, request: ConsumerGroupDescribeRequest
) -> ConsumerGroupDescribeResponse:
    access = access_of(gateway, caller, request)
    deadline = gateway.cluster.now() + COORDINATOR_TIMEOUT_S

    async def describe(name: str) -> DescribedConsumerGroup:
        try:
            access.require(Kind.GROUP, name)
            group = _consumer_group(name, await _members(gateway, name, deadline))
            for member in group.members:
                check_topics(access, member, member.assignment, member.target_assignment)
        except (Refusal, AegisError) as error:
            return DescribedConsumerGroup(coordinator_code_of(error), refusal_of(error)[1], name)
        if request.include_authorized_operations:
            group.authorized_operations = access.operations(Kind.GROUP, name)
        return group

    groups = await map_concurrently(describe, dict.fromkeys(request.group_ids))
    return ConsumerGroupDescribeResponse(groups=groups)


def check_topics(
    access: Access, member: ConsumerGroupMember | ShareGroupMember, *assigned: DescribedAssignment
) -> None:
    """Raise `Refusal` if the user may not see a topic that is assigned to a member. Those to which
    it only subscribes are left out."""
    if access.refused(
        Kind.TOPIC, (row.topic_name for rows in assigned for row in rows.topic_partitions)
    ):
        raise access.refusal(Kind.TOPIC)
    member.subscribed_topic_names = list(filter(access.view, member.subscribed_topic_names))


def _consumer_group(name: str, stored: MembersState) -> DescribedConsumerGroup:
    summary = Summary.read(stored.heading.state)
    if stored.native_members or summary.kind != CONSUMER:  # clients then ask for the classic form
        raise Refusal(ErrorCode.GROUP_ID_NOT_FOUND, f"There is no consumer group {name:.300}.")
    return DescribedConsumerGroup(
        group_id=name,
        group_state=summary.phase if stored.members else EMPTY,
        group_epoch=stored.heading.epoch,
        assignment_epoch=stored.heading.epoch,
        assignor_name=summary.protocol,
        members=[_consumer(ConsumerMember.read(row)) for row in stored.members],
    )


def _consumer(member: ConsumerMember) -> ConsumerGroupMember:
    return ConsumerGroupMember(
        member.name,
        member.instance,
        member.rack,
        member.epoch,
        *member.client.described,
        member.topics,
        member.regex or "",
        described(member.assigned),
        described(member.target),
        CONSUMER_MEMBER,
    )


def described(partitions: native.NumbersByTopic) -> DescribedAssignment:
    rows = [DescribedPartitions(id_in(key), name_in(key), at) for key, at in partitions.items()]
    return DescribedAssignment(rows)


# ---- deleting


async def delete_groups(
    gateway: Gateway, caller: Caller, request: DeleteGroupsRequest
) -> DeleteGroupsResponse:
    access = access_of(gateway, caller, request)
    is_down = False

    async def delete(name: str) -> DeletableGroupResult:
        nonlocal is_down
        if not access.may(Kind.GROUP, name):
            return DeletableGroupResult(name, ErrorCode.GROUP_AUTHORIZATION_FAILED)
        code = ErrorCode.NOT_COORDINATOR if is_down else await _delete(gateway, access, name)
        is_down |= (
            code == ErrorCode.NOT_COORDINATOR
        )  # waiting for each would exceed the client's timeout
        if not code:
            access.record(Kind.GROUP, name)
        return DeletableGroupResult(name, code)

    results = await map_concurrently(delete, dict.fromkeys(request.groups_names))
    return DeleteGroupsResponse(results=results)


async def _delete(gateway: Gateway, access: Access, name: str) -> ErrorCode:
    try:
        check_name(name, may_be_empty=True)
        await delete_queues_of(gateway, access, name)
        await coordinators.delete_group(
            gateway.cluster, name, gateway.cluster.now() + COORDINATOR_TIMEOUT_S
        )
    except (Refusal, AegisError) as error:
        return coordinator_code_of(error)
    return ErrorCode.NONE


async def _members(gateway: Gateway, name: str, deadline: float) -> MembersState:
    check_name(name, may_be_empty=True)
    return await coordinators.ask_coordinator(gateway.cluster, AskMembers(name), deadline)


HANDLERS: Final[Handlers] = {
    ListGroupsRequest: list_groups,
    DescribeGroupsRequest: describe_groups,
    ConsumerGroupDescribeRequest: consumer_group_describe,
    DeleteGroupsRequest: delete_groups,
}
