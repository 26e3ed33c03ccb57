"""Answers the requests with which members join a group, stay in it and leave it.

Each handler passes a callback to the group's `GroupHost`, which runs the group's state machine at
this gateway. `GroupHost.require_protocol` returns that state machine, or refuses if the group uses
another protocol. A ticket identifies a request that is answered later.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from aegis_cluster.errors import AegisError
from aegis_cluster.kafka.errors import ErrorCode, Refusal
from aegis_cluster.kafka.groups.classic import ClassicGroup, ClassicMember
from aegis_cluster.kafka.groups.consumer import JOIN_EPOCH, ConsumerGroup, check_heartbeat
from aegis_cluster.kafka.groups.growth import GroupGrowth, GrownTopics
from aegis_cluster.kafka.groups.host import COORDINATOR_TIMEOUT_S, GroupHost, GroupHosts
from aegis_cluster.kafka.groups.protocol import Client, check_name
from aegis_cluster.kafka.groups.topics import Topics
from aegis_cluster.kafka.messages.groups import (
    ConsumerGroupHeartbeatRequest,
    ConsumerGroupHeartbeatResponse,
    HeartbeatRequest,
    HeartbeatResponse,
    JoinGroupRequest,
    JoinGroupResponse,
    LeaveGroupRequest,
    LeaveGroupResponse,
    MemberIdentity,
    MemberResponse,
    SyncGroupRequest,
    SyncGroupResponse,
)
from aegis_cluster.kafka.names import fits
from aegis_cluster.kafka.security.access import access_of
from aegis_cluster.limits import (
    GROUP_MEMBERS_MAX,
    KAFKA_GROUP_BYTES_MAX,
    SESSION_TIMEOUT_MS_MAX,
    SESSION_TIMEOUT_MS_MIN,
)
from aegis_cluster.security.acl.model import Kind

if TYPE_CHECKING:
    from aegis_cluster.kafka.gateway import Caller, Gateway, Handlers

_NO_MEMBER: Final = (ErrorCode.UNKNOWN_MEMBER_ID, ErrorCode.GROUP_AUTHORIZATION_FAILED)
NAMES_KEPT: Final = 10_000
TOPICS_S: Final = 0.5
CLIENT_CHARS_MAX: Final = 200
"""The length of a client's id, which becomes a part of its member's name."""


class NewNames:
    """The names that members were given to join with (KIP-394). One that is forgotten, or was given
    by another gateway, only makes its member ask for the next."""

    def __init__(self, _: Gateway) -> None:
        self._given: dict[tuple[str, str], None] = {}

    def give(self, group: str, name: str) -> None:
        if len(self._given) >= NAMES_KEPT:
            del self._given[next(iter(self._given))]
        self._given[group, name] = None

    def take(self, group: str, name: str) -> bool:
        """Whether this name was given, and is used for the first time."""
        return self._given.pop((group, name), False) is None


# ---- the classic protocol


async def join_group(
    gateway: Gateway, caller: Caller, request: JoinGroupRequest
) -> JoinGroupResponse:
    group = request.group_id
    names = gateway.state(NewNames)

    def refused(code: ErrorCode, name: str) -> JoinGroupResponse:
        protocol = None if caller.version >= 7 else ""
        return JoinGroupResponse(error_code=code, protocol_name=protocol, member_id=name)

    def join(host: GroupHost, ticket: object) -> JoinGroupResponse | None:
        classic = host.require_protocol(ClassicGroup, ErrorCode.INCONSISTENT_GROUP_PROTOCOL)
        member = _member_of(caller, request)
        if not request.member_id and member.instance is None and caller.version >= 4:
            classic.check_protocols(member, None)
            names.give(group, member.name)
            return refused(ErrorCode.MEMBER_ID_REQUIRED, member.name)
        return classic.join(
            ticket,
            member,
            host.now_ms,
            is_new=not request.member_id or names.take(group, member.name),
            gather_ms=gateway.settings.first_join_ms,
            can_skip=caller.version >= 9,
        )

    try:
        access_of(gateway, caller, request).require(Kind.GROUP, group)
        _check_join(request)
        return await gateway.state(GroupHosts).ask(group, join)
    except Refusal as refusal:
        return refused(refusal.code, "" if refusal.code in _NO_MEMBER else request.member_id)


async def sync_group(
    gateway: Gateway, caller: Caller, request: SyncGroupRequest
) -> SyncGroupResponse:
    groups: list[ClassicGroup] = []

    def sync(host: GroupHost, ticket: object) -> SyncGroupResponse | None:
        groups.append(_classic(host))
        return groups[0].sync(ticket, request, host.now_ms)

    try:
        access_of(gateway, caller, request).require(Kind.GROUP, request.group_id)
        check_name(request.group_id)
        _check_size(row.assignment for row in request.assignments)
        await _growth_of(gateway, request.group_id, is_urgent=bool(request.assignments))
        synced = await gateway.state(GroupHosts).ask(request.group_id, sync)
        growth = await _growth_of(gateway, request.group_id)
        return replace(
            synced, assignment=growth.assignment(groups[0], request.member_id, synced.assignment)
        )
    except Refusal as refusal:
        return SyncGroupResponse(error_code=refusal.code)


async def heartbeat(
    gateway: Gateway, caller: Caller, request: HeartbeatRequest
) -> HeartbeatResponse:
    def beat(host: GroupHost, _: object) -> ErrorCode:
        group = _classic(host)
        code = group.heartbeat(request, host.now_ms)
        if not code and growth.must_rejoin(group, request.member_id):
            return ErrorCode.REBALANCE_IN_PROGRESS
        return code

    try:
        access_of(gateway, caller, request).require(Kind.GROUP, request.group_id)
        check_name(request.group_id)
        growth = await _growth_of(gateway, request.group_id)
        code = await gateway.state(GroupHosts).ask(request.group_id, beat)
    except Refusal as refusal:
        is_for_another = refusal.code == ErrorCode.GROUP_MAX_SIZE_REACHED
        code = ErrorCode.NOT_COORDINATOR if is_for_another else refusal.code
    return HeartbeatResponse(error_code=code)


async def leave_group(
    gateway: Gateway, caller: Caller, request: LeaveGroupRequest
) -> LeaveGroupResponse:
    has_list = caller.version >= 3
    leaving = request.members if has_list else [MemberIdentity(request.member_id)]

    def leave(host: GroupHost, _: object) -> list[MemberResponse]:
        group = _classic(host)
        names = [(row.member_id, row.group_instance_id) for row in leaving]
        return [MemberResponse(*name, group.leave(*name, host.now_ms)) for name in names]

    try:
        access_of(gateway, caller, request).require(Kind.GROUP, request.group_id)
        check_name(request.group_id)
        if len(leaving) > GROUP_MEMBERS_MAX:
            raise Refusal(ErrorCode.INVALID_REQUEST)
        rows = await gateway.state(GroupHosts).ask(request.group_id, leave)
    except Refusal as refusal:
        return LeaveGroupResponse(error_code=refusal.code)
    return LeaveGroupResponse(error_code=0 if has_list else rows[0].error_code, members=rows)


async def _growth_of(gateway: Gateway, group: str, *, is_urgent: bool = False) -> GroupGrowth:
    """Return the limits of a classic group.

    is_urgent: a leader has assigned partitions, which may have been added just now.
    """
    with suppress(AegisError):  # a classic group works without the controller
        await gateway.state(Topics).renew(gateway.cluster.now() + TOPICS_S, now=is_urgent)
    return await gateway.state(GrownTopics).of(group)


def _classic(host: GroupHost) -> ClassicGroup:
    return host.require_protocol(ClassicGroup, ErrorCode.UNKNOWN_MEMBER_ID)


def _check_join(request: JoinGroupRequest) -> None:
    check_name(request.group_id)
    if not SESSION_TIMEOUT_MS_MIN <= request.session_timeout_ms <= SESSION_TIMEOUT_MS_MAX:
        raise Refusal(ErrorCode.INVALID_SESSION_TIMEOUT)
    if not (request.protocol_type and request.protocols):
        raise Refusal(ErrorCode.INCONSISTENT_GROUP_PROTOCOL)
    names = [request.group_instance_id or "", request.protocol_type]
    names += (protocol.name for protocol in request.protocols)
    if not all(map(fits, names)):
        raise Refusal(ErrorCode.INVALID_REQUEST)
    _check_size(protocol.metadata for protocol in request.protocols)


def _check_size(data: Iterable[bytes]) -> None:
    if sum(map(len, data)) > KAFKA_GROUP_BYTES_MAX:
        raise Refusal(ErrorCode.GROUP_MAX_SIZE_REACHED)


def _member_of(caller: Caller, request: JoinGroupRequest) -> ClassicMember:
    client = client_of(caller)
    instance = request.group_instance_id or None
    rebalance_ms = request.rebalance_timeout_ms if caller.version else request.session_timeout_ms
    return ClassicMember(
        request.member_id or f"{(instance or client.name)[:CLIENT_CHARS_MAX]}-{uuid.uuid4()}",
        instance,
        client,
        request.session_timeout_ms,
        max(rebalance_ms, SESSION_TIMEOUT_MS_MIN),
        request.protocol_type,
        {protocol.name: bytes(protocol.metadata) for protocol in request.protocols},
    )


def client_of(caller: Caller) -> Client:
    return Client(caller.client_id[:CLIENT_CHARS_MAX], caller.host)


# ---- KIP-848


async def consumer_group_heartbeat(
    gateway: Gateway, caller: Caller, request: ConsumerGroupHeartbeatRequest
) -> ConsumerGroupHeartbeatResponse:
    topics = gateway.state(Topics)
    joins = request.member_epoch == JOIN_EPOCH
    access = access_of(gateway, caller, request)
    if joins and caller.version == 0 and not request.member_id:
        request.member_id = str(uuid.uuid4())

    def beat(host: GroupHost, _: object) -> ConsumerGroupHeartbeatResponse:
        otherwise = ErrorCode.GROUP_ID_NOT_FOUND if joins else ErrorCode.UNKNOWN_MEMBER_ID
        group = host.require_protocol(ConsumerGroup, otherwise)
        sizes = growth.sizes(known)
        return group.heartbeat(request, client_of(caller), sizes, host.now_ms, access.view)

    try:
        access.require(Kind.GROUP, request.group_id)
        for name in request.subscribed_topic_names or ():
            access.require(Kind.TOPIC, name)
        check_heartbeat(request)
        check_name(request.group_id)
        await topics.renew(gateway.cluster.now() + COORDINATOR_TIMEOUT_S, now=joins)
        known = topics.known
        growth = await gateway.state(GrownTopics).of(request.group_id)
        return await gateway.state(GroupHosts).ask(request.group_id, beat)
    except (Refusal, AegisError) as error:
        code = error.code if isinstance(error, Refusal) else ErrorCode.NOT_COORDINATOR
        return ConsumerGroupHeartbeatResponse(error_code=code, error_message=str(error) or None)


HANDLERS: Final[Handlers] = {
    JoinGroupRequest: join_group,
    SyncGroupRequest: sync_group,
    HeartbeatRequest: heartbeat,
    LeaveGroupRequest: leave_group,
    ConsumerGroupHeartbeatRequest: consumer_group_heartbeat,
}
