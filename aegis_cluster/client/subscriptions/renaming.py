"""Decides which queue runs a topic's tasks, and whether a queue continues another one.

A topic's tasks belong to one queue: its `TaskQueue`, or else its oldest queue. Others have to be
observers. A deleted queue passes the tasks on to the next one, and a stopped queue to one with the
same handler. All `TaskQueue`s have the same handler, so their functions identify them.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.client.connection.coordinators import exists
from aegis_cluster.client.subscriptions.calls import SubscriptionCalls
from aegis_cluster.client.subscriptions.definitions import QueueDefinition
from aegis_cluster.client.subscriptions.descriptions import listed
from aegis_cluster.client.tasks.calls import TaskClient
from aegis_cluster.client.tasks.topic_scan import TopicScan
from aegis_cluster.errors import ConfigError, Forbidden, SubscriptionNotFound, TopicNotFound
from aegis_cluster.ids import DELAYED_TOPIC
from aegis_cluster.wire.messages.subscription_admin import DescribeSubscription
from aegis_cluster.wire.messages.subscriptions import GATEWAY_PREFIX, StartOffset
from aegis_cluster.wire.messages.tasks import AskTasks
from aegis_cluster.wire.task_header import function_of

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.subscriptions.definitions import DeclaredQueue
    from aegis_cluster.wire.messages.subscriptions import OpenReply

LEAVING_S: Final = 12.0
"""A worker that was killed counts as running for up to ten seconds."""
SAMPLED_TASKS: Final = 100


class Succession(NamedTuple):
    """The relation of a starting queue to another one of its topic.

    other: the name of that queue; "" if there is none.
    opened: None if it was deleted, or is hidden from this user.
    may_continue: go on where the other queue has stopped.
    starts: where that is, in a topic without tasks.
    refusal: why the queue must not start.
    is_temporary: the refusal ends with the other queue's workers.
    """

    other: str = ""
    opened: OpenReply | None = None
    may_continue: bool = False
    starts: tuple[StartOffset, ...] = ()
    refusal: str = ""
    is_temporary: bool = False


async def look_up(calls: SubscriptionCalls, deadline: float) -> OpenReply | None:
    with suppress(SubscriptionNotFound, TopicNotFound):  # that of a deleted topic does not count
        return await calls.open("look", deadline)
    return None


async def holder_of(cluster: ClusterClient, topic: str, deadline: float) -> str:
    """Return the queue that runs a topic's tasks, even a deleted one; "" if none has met any."""
    if not await exists(cluster, deadline, DELAYED_TOPIC):
        return ""
    tasks = TaskClient(cluster, await cluster.topic(topic, deadline))
    await tasks.ask(AskTasks, (), deadline=deadline)  # which follows the table to its queue
    return tasks.holder


async def queues_of(
    cluster: ClusterClient, topic: str, deadline: float
) -> dict[str, QueueDefinition]:
    """Return the queues that could run a topic's tasks, as far as this user may see them."""

    async def opened(name: str) -> OpenReply | None:
        with suppress(Forbidden):
            return await look_up(SubscriptionCalls(cluster, topic, name), deadline)
        return None

    names = [queue.name for queue in await listed(cluster, topic, deadline)]
    definitions = {
        name: QueueDefinition.of(reply)
        for name, reply in zip(names, await map_concurrently(opened, names), strict=True)
        if reply is not None and not reply.token.startswith(GATEWAY_PREFIX)
    }
    return {name: stored for name, stored in definitions.items() if not stored.is_observer}


async def rightful_queue(calls: SubscriptionCalls, deadline: float) -> str:
    """Return the queue that gets a topic's tasks if none has them: this one, unless another has
    precedence. "" for an observer that is alone."""
    queues = await queues_of(calls.cluster, calls.topic, deadline)
    own = None if calls.is_observer else queues.get(calls.name)

    def rank(name: str) -> tuple[bool, int, bool]:
        return queues[name].functions is None, queues[name].created_ms, name != calls.name

    def is_rival(name: str) -> bool:
        if own is None or name == calls.name:
            return own is not None or name != calls.name
        return not own.handler or queues[name].handler != own.handler  # or it was renamed

    return min(filter(is_rival, queues), key=rank, default="")


async def succession_of(
    cluster: ClusterClient, declared: DeclaredQueue, deadline: float
) -> Succession:
    """Decide without changing anything."""
    topic = declared.topic
    other = await holder_of(cluster, topic, deadline)
    if declared.config.observer:
        return Succession(refusal=_is_holder(declared) if other == declared.name else "")
    if other == declared.name:
        return Succession()
    is_new = await look_up(SubscriptionCalls(cluster, topic, declared.name), deadline) is None
    has_tasks = bool(other)
    if not other and is_new:
        other = await _queue_with_same_handler(cluster, declared, deadline)
    if not other:
        return Succession()
    calls = SubscriptionCalls(cluster, topic, other)
    try:
        if (opened := await look_up(calls, deadline)) is None:
            return Succession(other, may_continue=has_tasks)
    except Forbidden:
        return Succession(other, may_continue=True)  # its coordinator decides
    if refusal := await _difference(cluster, declared, other, opened, is_new, deadline):
        return Succession(other, refusal=refusal)
    state = await calls.ask(DescribeSubscription(*calls.key), deadline)
    if state.consumers:
        return Succession(other, refusal=_is_running(declared, other), is_temporary=True)
    if has_tasks:
        return Succession(other, opened, may_continue=True)
    if any(progress.ahead or progress.replayed for progress in state.progress):
        return Succession(other, refusal=_is_midway(declared, other))
    logs = (await cluster.topic(topic, deadline)).partitions
    starts = (StartOffset(logs[it.partition].log_id, it.position) for it in state.progress)
    return Succession(other, opened, may_continue=True, starts=tuple(starts))


async def take_over(cluster: ClusterClient, declared: DeclaredQueue, deadline: float) -> Succession:
    """Get the tasks of the queue that this one continues, if any. Raises `ConfigError`."""
    waits_until = min(cluster.now() + LEAVING_S, (cluster.now() + deadline) / 2)
    while (succession := await succession_of(cluster, declared, deadline)).refusal:
        if not succession.is_temporary or cluster.now() >= waits_until:
            raise ConfigError(succession.refusal, key="name")
        await asyncio.sleep(0.5)
    if succession.may_continue and not succession.starts:
        tasks = TaskClient(cluster, await cluster.topic(declared.topic, deadline))
        holder = await tasks.bind(
            declared.name, deadline, creates=False, handler=declared.handler, is_new=True
        )
        if holder not in ("", declared.name):
            raise second_queue_error(declared.topic, declared.name, holder)
    return succession


async def _queue_with_same_handler(
    cluster: ClusterClient, declared: DeclaredQueue, deadline: float
) -> str:
    """Find the newest queue whose work this one would repeat, in a topic without tasks. A handler
    with state may serve several queues."""
    is_plain = declared.is_function and "start" not in declared.named
    if declared.functions is None and not is_plain:
        return ""
    queues = await queues_of(cluster, declared.topic, deadline)
    queues.pop(declared.name, None)  # another of its workers may have been faster
    same = [name for name, stored in queues.items() if stored.handler == declared.handler]
    return max(same, key=lambda name: queues[name].created_ms, default="")


async def _difference(
    cluster: ClusterClient,
    declared: DeclaredQueue,
    other: str,
    opened: OpenReply,
    is_new: bool,
    deadline: float,
) -> str:
    """Return why a queue is not the other one under a new name; "" if it may be."""
    stored = QueueDefinition.of(opened)
    if not declared.handler or stored.handler not in ("", declared.handler):
        return str(second_queue_error(declared.topic, declared.name, other))
    if declared.functions is None:
        return ""
    known = stored.functions or await _recent_functions(cluster, declared.topic, deadline)
    missing = sorted({*known} - {*declared.functions})
    # A rollback returns to a queue that lacks the functions which came with the new name.
    if missing and (is_new or len(missing) == len(known)):
        return _has_other_functions(declared, other, missing)
    return ""


async def _recent_functions(cluster: ClusterClient, topic: str, deadline: float) -> set[str]:
    """Stand in for the definition of a queue that has none."""
    scan = TopicScan(TaskClient(cluster, await cluster.topic(topic, deadline)), None, 0, deadline)
    async with aclosing(scan.newest_first(None, SAMPLED_TASKS)) as batches:
        async for batch in batches:
            if batch:
                return {name for _, record in batch if (name := function_of(record.headers))}
    return set()


def second_queue_error(topic: str, name: str, holder: str) -> ConfigError:
    return ConfigError(
        f"The tasks of {topic} belong to the queue {holder}, so {name} would run them a second"
        f" time. If {name} is to see them as well, give it observer=True. If it replaces"
        f" {holder}, run `aegis queue delete {topic} {holder}`; it then goes on where that has"
        " stopped.",
        key="observer",
    )


def _is_holder(declared: DeclaredQueue) -> str:
    return (
        f"The queue {declared.name} runs the tasks of {declared.topic}, so it cannot be an"
        " observer. Leave out that option, or give the observer another name."
    )


def _has_other_functions(declared: DeclaredQueue, other: str, missing: list[str]) -> str:
    return (
        f"The queue {other} runs the tasks of {declared.topic}, and the TaskQueue {declared.name}"
        f" lacks its function {missing[0]!r:.100}. Give each TaskQueue a topic of its own. To"
        f" rename {other}, keep all its functions in that deployment, or delete it first."
    )


def _is_running(declared: DeclaredQueue, other: str) -> str:
    return (
        f"The queue {other} runs the tasks of {declared.topic} with the same handler, so"
        f" {declared.name} would run them a second time. To rename it, stop the workers of {other}"
        " first. If both are to get every message, add observer=True."
    )


def _is_midway(declared: DeclaredQueue, other: str) -> str:
    return (
        f"The queue {other} of {declared.topic} has the same handler as {declared.name}, and has"
        f" finished some messages before earlier ones. To rename it, first let the workers of"
        f" {other} finish those. If both are to get every message, add observer=True."
    )
