"""Answers the heartbeats of share groups, and describes their members.

A group's `GroupHost` runs its state machine at this gateway, and `require_protocol` refuses a group
of another type. The stored heading holds the fields of the whole group, such as its epoch.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.errors import AegisError
from aegis_cluster.kafka.errors import ErrorCode, Refusal, coordinator_code_of, refusal_of
from aegis_cluster.kafka.groups.consumer import JOIN_EPOCH, LEAVE_EPOCH, ConsumerMember
from aegis_cluster.kafka.groups.host import COORDINATOR_TIMEOUT_S, GroupHost, GroupHosts
from aegis_cluster.kafka.groups.membership import client_of
from aegis_cluster.kafka.groups.protocol import EMPTY, STABLE
from aegis_cluster.kafka.groups.queries import check_topics, described
from aegis_cluster.kafka.groups.share import ASSIGNOR, ShareGroup
from aegis_cluster.kafka.groups.topics import Topics
from aegis_cluster.kafka.messages.share import (
    DescribedShareGroup,
    ShareGroupDescribeRequest,
    ShareGroupDescribeResponse,
    ShareGroupHeartbeatRequest,
    ShareGroupHeartbeatResponse,
    ShareGroupMember,
)
from aegis_cluster.kafka.names import fits
from aegis_cluster.kafka.security.access import access_of
from aegis_cluster.kafka.share.queues import check_group, stored_group
from aegis_cluster.limits import KAFKA_GROUP_TOPICS_MAX
from aegis_cluster.security.acl.model import Kind

if TYPE_CHECKING:
    from aegis_cluster.kafka.gateway import Caller, Gateway, Handlers


async def heartbeat(
    gateway: Gateway, caller: Caller, request: ShareGroupHeartbeatRequest
) -> ShareGroupHeartbeatResponse:
    topics = gateway.state(Topics)
    joins = request.member_epoch == JOIN_EPOCH

    def beat(host: GroupHost, _: object) -> ShareGroupHeartbeatResponse:
        group = host.require_protocol(ShareGroup, ErrorCode.GROUP_ID_NOT_FOUND)
        return group.beat(request, client_of(caller), topics.known, host.now_ms)

    access = access_of(gateway, caller, request)
    try:
        access.require(Kind.GROUP, request.group_id)
        for name in request.subscribed_topic_names or ():
            access.require(Kind.TOPIC, name)
        _check(request)
        check_group(request.group_id)
        await topics.renew(gateway.cluster.now() + COORDINATOR_TIMEOUT_S, now=joins)
        return await gateway.state(GroupHosts).ask(request.group_id, beat)
    except (Refusal, AegisError) as error:
        code = error.code if isinstance(error, Refusal) else ErrorCode.NOT_COORDINATOR
        return ShareGroupHeartbeatResponse(error_code=code, error_message=str(error) or None)


def _check(request: ShareGroupHeartbeatRequest) -> None:
    epoch = request.member_epoch
    topics = request.subscribed_topic_names or ()
    names = request.group_id, request.member_id, request.rack_id
    why = ""
    if "" in names or not all(map(fits, names)):
        why = "The id of a group, member or rack is empty or too long."
    elif epoch < LEAVE_EPOCH:
        why = f"A member cannot have the epoch {epoch}."
    elif len(topics) > KAFKA_GROUP_TOPICS_MAX or (epoch == JOIN_EPOCH and not topics):
        why = f"A member joins with 1 to {KAFKA_GROUP_TOPICS_MAX} topics."
    if why:
        raise Refusal(ErrorCode.INVALID_REQUEST, why)


async def describe(
    gateway: Gateway, caller: Caller, request: ShareGroupDescribeRequest
) -> ShareGroupDescribeResponse:
    access = access_of(gateway, caller, request)

    async def of_group(name: str) -> DescribedShareGroup:
        try:
            access.require(Kind.GROUP, name)
            stored, _topics = await stored_group(gateway, name)
            members = [_member(ConsumerMember.read(row)) for row in stored.members]
            for member in members:
                check_topics(access, member, member.assignment)
        except (Refusal, AegisError) as error:
            return DescribedShareGroup(coordinator_code_of(error), refusal_of(error)[1], name)
        state = STABLE if members else EMPTY
        epoch = stored.heading.epoch
        group = DescribedShareGroup(0, None, name, state, epoch, epoch, ASSIGNOR, members)
        if request.include_authorized_operations:
            group.authorized_operations = access.operations(Kind.GROUP, name)
        return group

    groups = await map_concurrently(of_group, dict.fromkeys(request.group_ids))
    return ShareGroupDescribeResponse(groups=groups)


def _member(member: ConsumerMember) -> ShareGroupMember:
    about = member.name, member.rack, member.epoch, *member.client.described
    return ShareGroupMember(*about, member.topics, described(member.assigned))


HANDLERS: Final[Handlers] = {
    ShareGroupHeartbeatRequest: heartbeat,
    ShareGroupDescribeRequest: describe,
}
