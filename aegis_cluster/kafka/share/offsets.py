"""Describes, alters and deletes the offsets of a share group.

The group keeps its delivery state in one queue (a persistent subscription) for each topic. A
queue's token is an id that changes at each reset, and begins with `GATEWAY_PREFIX` if a Kafka
client has created the queue. The list of topics is changed through the group's `GroupHost`, which
runs its state machine; `require_protocol` refuses a group of another type.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.basics.topic_roles import is_internal_topic
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.errors import AegisError, SubscriptionInUse, SubscriptionNotFound, TopicNotFound
from aegis_cluster.kafka.errors import ErrorCode, Refusal, coordinator_code_of, refusal_of
from aegis_cluster.kafka.groups.host import COORDINATOR_TIMEOUT_S, GroupHost, GroupHosts
from aegis_cluster.kafka.groups.share import ShareGroup
from aegis_cluster.kafka.leaders import LeaderCache
from aegis_cluster.kafka.messages.base import NO_ID
from aegis_cluster.kafka.messages.share import (
    AlteredSharePartition,
    AlteredShareTopic,
    AlterShareGroupOffsetsRequest,
    AlterShareGroupOffsetsResponse,
    DeletedShareTopic,
    DeleteShareGroupOffsetsRequest,
    DeleteShareGroupOffsetsResponse,
    DescribeShareGroupOffsetsRequest,
    DescribeShareGroupOffsetsResponse,
    ShareOffset,
    ShareOffsetsOfGroup,
    ShareOffsetsOfTopic,
)
from aegis_cluster.kafka.security.access import access_of
from aegis_cluster.kafka.share import queues
from aegis_cluster.kafka.topic_ids import topic_id
from aegis_cluster.security.acl.model import Kind
from aegis_cluster.wire.messages.subscription_admin import ResetSubscription
from aegis_cluster.wire.messages.subscriptions import GATEWAY_PREFIX, StartOffset
from aegis_cluster.wire.protocol import NUMBER_MAX
from aegis_cluster.wire.topic_rules import is_topic_name

if TYPE_CHECKING:
    from aegis_cluster.kafka.gateway import Caller, Gateway, Handlers
    from aegis_cluster.kafka.messages.share import AskedShareGroup, ShareStartsOfTopic
    from aegis_cluster.kafka.security.access import Access
    from aegis_cluster.wire.descriptions import TopicInfo

_REFUSED: Final = ErrorCode.TOPIC_AUTHORIZATION_FAILED


async def _existing(gateway: Gateway, names: Iterable[str]) -> dict[str, TopicInfo]:
    valid = {name for name in names if is_topic_name(name) and not is_internal_topic(name)}
    return {info.name: info for info in await gateway.state(LeaderCache).topics(sorted(valid))}


async def _change_topics(
    gateway: Gateway, group: str, added: Iterable[str] = (), removed: Iterable[str] = ()
) -> None:
    def change(host: GroupHost, _: object) -> bool:
        return host.require_protocol(ShareGroup, ErrorCode.GROUP_ID_NOT_FOUND).change_topics(
            added, removed
        )

    await gateway.state(GroupHosts).ask(group, change)


# ---- describing


async def describe(
    gateway: Gateway, caller: Caller, request: DescribeShareGroupOffsetsRequest
) -> DescribeShareGroupOffsetsResponse:
    access = access_of(gateway, caller, request)

    async def of_group(asked: AskedShareGroup) -> ShareOffsetsOfGroup:
        try:
            return ShareOffsetsOfGroup(asked.group_id, await _described(gateway, access, asked))
        except (AegisError, Refusal) as error:
            code = coordinator_code_of(error)
            return ShareOffsetsOfGroup(asked.group_id, (), code, refusal_of(error)[1])

    return DescribeShareGroupOffsetsResponse(
        groups=await map_concurrently(of_group, request.groups)
    )


async def _described(
    gateway: Gateway, access: Access, asked: AskedShareGroup
) -> list[ShareOffsetsOfTopic]:
    group = asked.group_id
    access.require(Kind.GROUP, group)
    refused = access.refused(Kind.TOPIC, (row.topic_name for row in asked.topics or ()))
    queues.check_group(group)
    group_topics = set(await queues.topics_of(gateway, group))
    named = group_topics.union(row.topic_name for row in asked.topics or ())
    infos = await _existing(gateway, filter(access.view, named))
    wanted: list[tuple[str, Sequence[int]]] = (
        [(name, range(len(info.partitions))) for name, info in infos.items()]
        if asked.topics is None
        else [(row.topic_name, row.partitions) for row in asked.topics]
    )
    names = sorted({name for name, _ in wanted if name in group_topics and name in infos})
    rows = await map_concurrently(lambda name: _offsets(gateway, name, group), names)
    offsets = dict(zip(names, rows, strict=True))
    for name, numbers in (row for row in wanted if row[0] in refused):
        offsets[name] = {at: ShareOffset(at, error_code=_REFUSED) for at in numbers}
    return [
        ShareOffsetsOfTopic(
            name,
            topic_id(infos[name]) if name in infos else NO_ID,
            [offsets.get(name, {}).get(number) or ShareOffset(number) for number in numbers],
        )
        for name, numbers in wanted
    ]


async def _offsets(gateway: Gateway, topic: str, group: str) -> dict[int, ShareOffset]:
    state = await queues.state_of(gateway, topic, group)
    if state is None:
        return {}
    ends = await list_offsets(gateway.cluster, topic, gateway.cluster.now() + COORDINATOR_TIMEOUT_S)
    offsets = {}
    for row in (row for row in state.progress if row.partition in ends):
        start = max(row.position, ends[row.partition].log_start)
        lag = row.lag(ends[row.partition].high_watermark, start)
        offsets[row.partition] = ShareOffset(row.partition, start, lag=lag)
    return offsets


# ---- moving


async def alter(
    gateway: Gateway, caller: Caller, request: AlterShareGroupOffsetsRequest
) -> AlterShareGroupOffsetsResponse:
    group = request.group_id
    responses = []
    access = access_of(gateway, caller, request)
    names = [row.topic_name for row in request.topics]
    try:
        access.require(Kind.GROUP, group)
        refused = access.refused(Kind.TOPIC, names)
        queues.check_group(group)
        infos = await _existing(gateway, set(names) - refused)
        for name in infos:
            await queues.check_reset(gateway, access, name, group)
        await _change_topics(gateway, group, added=infos)
        for row in request.topics:
            moved = await _move(gateway, group, infos.get(row.topic_name), row)
            responses.append(moved)
            if row.topic_name in refused:
                for partition in moved.partitions:
                    partition.error_code = _REFUSED
            if not all(partition.error_code for partition in moved.partitions):
                # Write the change to the audit log.
                access.record(Kind.GROUP, group, row.topic_name)
    except (AegisError, Refusal) as error:
        is_used = isinstance(error, SubscriptionInUse)
        code = ErrorCode.NON_EMPTY_GROUP if is_used else coordinator_code_of(error)
        return AlterShareGroupOffsetsResponse(error_code=code, error_message=refusal_of(error)[1])
    return AlterShareGroupOffsetsResponse(responses=responses)


async def _move(
    gateway: Gateway, group: str, info: TopicInfo | None, asked: ShareStartsOfTopic
) -> AlteredShareTopic:
    partitions = () if info is None else info.partitions
    rows = []
    starts = {}
    for number, offset in ((row.partition_index, row.start_offset) for row in asked.partitions):
        code = ErrorCode.NONE
        if not 0 <= number < len(partitions):
            code = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
        elif not 0 <= offset <= NUMBER_MAX:
            code = ErrorCode.INVALID_REQUEST
        else:
            starts[number] = StartOffset(partitions[number].log_id, offset)
        rows.append(AlteredSharePartition(number, code))
    if info is None:
        return AlteredShareTopic(asked.topic_name, NO_ID, rows)
    if starts:
        configs = await queues.configs_of(gateway, group)
        try:
            opened = await queues.configured(gateway, info.name, group, configs)
        except SubscriptionNotFound, TopicNotFound:
            opened = await queues.create(gateway, info, group, configs)
        token = queues.new_token()
        if not opened.token.startswith(GATEWAY_PREFIX):
            token = token.removeprefix(GATEWAY_PREFIX)
        reset = ResetSubscription(
            info.name, group, token, (*starts.values(),), keeps_other_logs=True
        )
        await queues.ask(gateway, reset)
    return AlteredShareTopic(info.name, topic_id(info), rows)


# ---- deleting


async def delete(
    gateway: Gateway, caller: Caller, request: DeleteShareGroupOffsetsRequest
) -> DeleteShareGroupOffsetsResponse:
    group = request.group_id
    names = [row.topic_name for row in request.topics]
    access = access_of(gateway, caller, request)
    try:
        access.require(Kind.GROUP, group)
        refused = access.refused(Kind.TOPIC, names)
        queues.check_group(group)
        group_topics = set((await queues.stored_group(gateway, group))[1])
        await _change_topics(gateway, group)  # refuses a group with members
        infos = await _existing(gateway, set(names) - refused)
        gone = sorted(group_topics.intersection(infos))
        await queues.delete(gateway, access, gone, group)
        await _change_topics(gateway, group, removed=gone)
    except (AegisError, Refusal) as error:
        code = coordinator_code_of(error)
        return DeleteShareGroupOffsetsResponse(error_code=code, error_message=refusal_of(error)[1])
    if gone:
        access.record(Kind.GROUP, group, ", ".join(gone))
    unknown = NO_ID, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, "The group has no offsets there."
    return DeleteShareGroupOffsetsResponse(
        responses=[
            DeletedShareTopic(name, topic_id(infos[name]))
            if name in group_topics and name in infos
            else DeletedShareTopic(name, *((NO_ID, _REFUSED) if name in refused else unknown))
            for name in names
        ]
    )


HANDLERS: Final[Handlers] = {
    DescribeShareGroupOffsetsRequest: describe,
    AlterShareGroupOffsetsRequest: alter,
    DeleteShareGroupOffsetsRequest: delete,
}
