"""Finds, creates and deletes the queues of share groups. All calls raise `AegisError`.

A queue is the persistent subscription that holds a group's delivery state for one topic, and its
rules are its settings. Its token is an id, which begins with `GATEWAY_PREFIX` unless a native
client has created the queue. The mode "look" opens an existing queue, and "have" creates a missing
one.
"""

from __future__ import annotations

import contextlib
import time
import uuid
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.client.connection import coordinators
from aegis_cluster.client.read.time_lookup import offsets_at
from aegis_cluster.client.subscriptions.calls import SubscriptionCalls
from aegis_cluster.errors import SubscriptionNotFound, TopicNotFound, Unavailable
from aegis_cluster.kafka.errors import ErrorCode, Refusal
from aegis_cluster.kafka.groups.host import COORDINATOR_TIMEOUT_S
from aegis_cluster.kafka.groups.protocol import SHARE
from aegis_cluster.kafka.share.settings import ISOLATION, START, rules_with, start_age_ms
from aegis_cluster.limits import GROUP_NAME_CHARS_MAX
from aegis_cluster.security.acl.model import Kind, Operation, Permission
from aegis_cluster.wire.messages.base import Message
from aegis_cluster.wire.messages.hosted import AskConfigs, AskMembers, ShareSummary
from aegis_cluster.wire.messages.subscription_admin import DeleteSubscription, DescribeSubscription
from aegis_cluster.wire.messages.subscriptions import GATEWAY_PREFIX, OpenSubscription, StartOffset

if TYPE_CHECKING:
    from aegis_cluster.kafka.gateway import Gateway
    from aegis_cluster.kafka.security.access import Access
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.messages.base import CoordinatorRequest
    from aegis_cluster.wire.messages.hosted import MembersState
    from aegis_cluster.wire.messages.subscription_admin import SubscriptionState
    from aegis_cluster.wire.messages.subscriptions import OpenReply


async def ask[R: Message](
    gateway: Gateway, request: CoordinatorRequest[R], seconds: float = COORDINATOR_TIMEOUT_S
) -> R:
    cluster = gateway.cluster
    return await coordinators.ask_coordinator(cluster, request, cluster.now() + seconds)


def new_token() -> str:
    return GATEWAY_PREFIX + uuid.uuid4().hex


# ---- groups


def check_group(group: str) -> None:
    """Raise `Refusal` unless there can be a share group of this name."""
    if not 0 < len(group) <= GROUP_NAME_CHARS_MAX:
        why = f"The id of a share group has 1 to {GROUP_NAME_CHARS_MAX} characters."
        raise Refusal(ErrorCode.INVALID_GROUP_ID, why)


async def configs_of(gateway: Gateway, group: str) -> dict[str, str]:
    return (await ask(gateway, AskConfigs(group))).configs


async def stored_group(gateway: Gateway, group: str) -> tuple[MembersState, Sequence[str]]:
    """Return the members and the topics of a share group. Raises `Refusal` if there is none."""
    if len(group) <= GROUP_NAME_CHARS_MAX:
        stored = await ask(gateway, AskMembers(group))
        summary = ShareSummary.read(stored.heading.state)  # the fields of the whole group
        if summary.kind == SHARE and not stored.native_members:
            return stored, summary.topics
    raise Refusal(ErrorCode.GROUP_ID_NOT_FOUND, f"There is no share group {group:.300}.")


async def topics_of(gateway: Gateway, group: str) -> Sequence[str]:
    """Return the topics of a group; none unless it is a share group."""
    try:
        return (await stored_group(gateway, group))[1]
    except Refusal:
        return ()


# ---- queues


async def check_permission(
    gateway: Gateway, access: Access, operation: Operation, topic: str, group: str
) -> None:
    """Raise `Refusal` if one of our own clients has created the queue, and the user lacks this
    right on it. For the queues that a group has created, the permissions on the group suffice."""
    if access.acls_apply:
        with contextlib.suppress(SubscriptionNotFound, TopicNotFound):
            if not (await configured(gateway, topic, group, {})).token.startswith(GATEWAY_PREFIX):
                reported_as = Kind.TOPIC if operation is Operation.READ else Kind.GROUP
                access.require_also(Permission(operation, Kind.QUEUE, group), reported_as)


async def check_reset(gateway: Gateway, access: Access, topic: str, group: str) -> None:
    """Do as `check_permission`, with the permissions that a native client needs for a reset."""
    await check_permission(gateway, access, Operation.READ, topic, group)
    state = await state_of(gateway, topic, group) if access.acls_apply else None
    if state is None or (not state.has_tasks and state.token.startswith(GATEWAY_PREFIX)):
        return
    if state.has_tasks or not access.has(Operation.ALTER, Kind.QUEUE, group):
        access.require_also(Permission(Operation.WRITE, Kind.TOPIC, topic), Kind.TOPIC)


async def configured(
    gateway: Gateway, topic: str, group: str, configs: Mapping[str, str]
) -> OpenReply:
    """Return a queue that exists, after it has got the rules that these configs set."""
    # `given=True` would refuse an existing queue that has other rules.
    opened = await ask(gateway, OpenSubscription(topic, group, "look", "", None, (), given=False))
    rules = rules_with(configs, opened.rules)
    if rules == opened.rules:
        return opened
    return await ask(gateway, OpenSubscription(topic, group, "update", "", rules, (), given=False))


async def create(
    gateway: Gateway, info: TopicInfo, group: str, configs: Mapping[str, str]
) -> OpenReply:
    """Create a queue where the configs say, unless it exists."""
    cluster = gateway.cluster
    age_ms = start_age_ms(configs)
    time_ms = None if age_ms is None else max(0, round(time.time() * 1000) - age_ms)
    by_number = await offsets_at(
        cluster, info.name, cluster.now() + COORDINATOR_TIMEOUT_S, time_ms=time_ms
    )
    now = cluster.metadata.topic(info.name)
    if now.identity != info.identity:
        raise Unavailable(f"Topic {info.name!r} has just been created again.")
    starts = []
    for partition in now.partitions[: len(by_number)]:
        ends = by_number[partition.partition]
        start = (
            ends.last_stable_offset
            if is_committed(GATEWAY_PREFIX, configs)
            else ends.high_watermark
        )
        if configs.get(START) == "earliest":
            start = ends.log_start
        elif ends.at_time is not None:
            start = max(ends.log_start, ends.at_time)
        starts.append(StartOffset(partition.log_id, start))
    wanted = new_token(), rules_with(configs), tuple(starts)
    return await ask(gateway, OpenSubscription(info.name, group, "have", *wanted, given=False))


def is_committed(token: str, configs: Mapping[str, str]) -> bool:
    """Whether a queue has only committed records, as all have that our own clients create."""
    return configs.get(ISOLATION) == "read_committed" or not token.startswith(GATEWAY_PREFIX)


async def state_of(gateway: Gateway, topic: str, group: str) -> SubscriptionState | None:
    """Describe a queue; None if there is none."""
    calls = SubscriptionCalls(gateway.cluster, topic, group)
    with contextlib.suppress(SubscriptionNotFound, TopicNotFound):
        deadline = gateway.cluster.now() + COORDINATOR_TIMEOUT_S
        return await calls.ask(DescribeSubscription(topic, group), deadline)
    return None


async def delete(gateway: Gateway, access: Access, topics: Sequence[str], group: str) -> None:
    """Delete queues. Raises `Refusal` while our own clients consume one."""

    async def check(topic: str) -> None:
        await check_permission(gateway, access, Operation.DELETE, topic, group)
        state = await state_of(gateway, topic, group)
        if state and not all(
            consumer.name.startswith(GATEWAY_PREFIX) for consumer in state.consumers
        ):
            why = "Aegis clients consume the group's queues. Stop them first."
            raise Refusal(ErrorCode.NON_EMPTY_GROUP, why)

    async def drop(topic: str) -> None:
        with contextlib.suppress(SubscriptionNotFound), coordinators.deletion(SubscriptionNotFound):
            await ask(gateway, DeleteSubscription(topic, group))

    await map_concurrently(check, topics)
    await map_concurrently(drop, topics)


async def delete_queues_of(gateway: Gateway, access: Access, group: str) -> None:
    """Delete the queues of a group, if it is a share group without members. Raises `Refusal`."""
    try:
        stored, topics = await stored_group(gateway, group)
    except Refusal:
        return
    if stored.members:
        raise Refusal(ErrorCode.NON_EMPTY_GROUP)
    await delete(gateway, access, topics, group)
