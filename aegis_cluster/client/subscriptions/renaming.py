"""Decides whether a queue continues another one of its topic under a new name.

One queue of a topic keeps the states of its tasks. A stopped one passes them on to a new queue with
the same handler. All `TaskQueue`s have the same handler, so their functions identify them.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.client.connection.coordinators import exists
from aegis_cluster.client.subscriptions.calls import SubscriptionCalls
from aegis_cluster.client.subscriptions.definitions import QueueDefinition
from aegis_cluster.client.subscriptions.descriptions import listed
from aegis_cluster.client.tasks.calls import TaskClient
from aegis_cluster.client.tasks.topic_scan import TopicScan
from aegis_cluster.errors import ConfigError, Forbidden, SubscriptionNotFound, TopicNotFound
from aegis_cluster.ids import DELAYED_TOPIC
from aegis_cluster.wire.messages.subscription_admin import DescribeSubscription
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
    may_continue: ask the cluster for the other queue's tasks.
    refusal: why the queue must not start.
    is_temporary: the refusal ends with the other queue's workers.
    """

    other: str = ""
    opened: OpenReply | None = None
    may_continue: bool = False
    refusal: str = ""
    is_temporary: bool = False


async def look_up(calls: SubscriptionCalls, deadline: float) -> OpenReply | None:
    with suppress(SubscriptionNotFound, TopicNotFound):  # that of a deleted topic does not count
        return await calls.open("look", deadline)
    return None


async def succession_of(
    cluster: ClusterClient, declared: DeclaredQueue, deadline: float
) -> Succession:
    """Decide without changing anything."""
    if not declared.handler:
        return Succession()
    topic = declared.topic
    is_new = await look_up(SubscriptionCalls(cluster, topic, declared.name), deadline) is None
    if not is_new and declared.functions is None:
        return Succession()
    tasks = TaskClient(cluster, await cluster.topic(topic, deadline))
    if await exists(cluster, deadline, DELAYED_TOPIC):
        await tasks.ask(AskTasks, (), deadline=deadline)  # which follows the table to its queue
    other = tasks.holder
    if not other and is_new and declared.functions is not None:
        other = await _other_task_queue(cluster, declared, deadline)
    if other in ("", declared.name):
        return Succession()
    calls = SubscriptionCalls(cluster, topic, other)
    try:
        if (opened := await look_up(calls, deadline)) is None:
            return Succession(other, may_continue=True)
    except Forbidden:
        opened = None
    succession = Succession(other, opened, may_continue=True)
    if declared.functions is None:
        return succession
    stored = QueueDefinition() if opened is None else QueueDefinition.of(opened)
    if stored.functions is None and (stored.handler or not is_new):
        return succession._replace(may_continue=False)
    known = stored.functions or await _recent_functions(tasks, deadline)
    missing = sorted({*known} - {*declared.functions})
    # A rollback returns to a queue that lacks the functions which came with the new name.
    if missing and (is_new or len(missing) == len(known)):
        refusal = _has_other_functions(declared, other, missing)
    elif opened is not None and await _has_workers(calls, deadline):
        refusal = _is_running(declared, other)
        succession = succession._replace(is_temporary=True)
    else:
        return succession
    return Succession() if declared.config.skip_cancelled else succession._replace(refusal=refusal)


async def take_over(
    cluster: ClusterClient, declared: DeclaredQueue, deadline: float
) -> OpenReply | None:
    """Get the tasks of the queue that this one continues, and return that queue if it is known.
    Raises `ConfigError`."""
    waits_until = min(cluster.now() + LEAVING_S, (cluster.now() + deadline) / 2)
    while (succession := await succession_of(cluster, declared, deadline)).refusal:
        if not succession.is_temporary or cluster.now() >= waits_until:
            raise ConfigError(succession.refusal, key="name")
        await asyncio.sleep(0.5)
    if not succession.may_continue:
        return None
    holder = ""
    if await exists(cluster, deadline, DELAYED_TOPIC):
        tasks = TaskClient(cluster, await cluster.topic(declared.topic, deadline))
        holder = await tasks.bind(
            declared.name, deadline, creates=False, handler=declared.handler, is_new=True
        )
    is_renamed = holder == declared.name or (not holder and declared.functions is not None)
    return succession.opened if is_renamed else None


async def _other_task_queue(
    cluster: ClusterClient, declared: DeclaredQueue, deadline: float
) -> str:
    """Find a `TaskQueue` that has not met a task yet."""
    for queue in await listed(cluster, declared.topic, deadline):
        opened = await look_up(SubscriptionCalls(cluster, queue.topic, queue.name), deadline)
        if opened is not None and QueueDefinition.of(opened).functions is not None:
            return queue.name
    return ""


async def _recent_functions(tasks: TaskClient, deadline: float) -> set[str]:
    """Stand in for the definition of a queue that has none."""
    scan = TopicScan(tasks, None, 0, deadline)
    async with aclosing(scan.newest_first(None, SAMPLED_TASKS)) as batches:
        async for batch in batches:
            if batch:
                return {name for _, record in batch if (name := function_of(record.headers))}
    return set()


async def _has_workers(calls: SubscriptionCalls, deadline: float) -> bool:
    return bool((await calls.ask(DescribeSubscription(*calls.key), deadline)).consumers)


def _has_other_functions(declared: DeclaredQueue, other: str, missing: list[str]) -> str:
    return (
        f"The queue {other} runs the tasks of {declared.topic}, and the TaskQueue {declared.name}"
        f" lacks its function {missing[0]!r:.100}. Give each TaskQueue a topic of its own. To"
        f" rename {other}, keep all its functions in that deployment, or delete it first."
    )


def _is_running(declared: DeclaredQueue, other: str) -> str:
    return (
        f"The queue {other} runs the tasks of {declared.topic}, so the TaskQueue {declared.name}"
        f" would run them a second time. To rename it, stop the workers of {other} first."
    )
