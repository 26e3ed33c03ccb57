"""Decides which queue runs a topic's tasks, and whether a queue continues another one.

A topic's tasks belong to one queue: its `TaskQueue`, or else its oldest queue. Others have to be
observers. A deleted queue passes the tasks on to the next one, and a stopped queue to one with the
same handler. All `TaskQueue`s have the same handler, so their functions identify them.

A topic without tasks has no table that could move, and each of its queues gets every message. Only
the user knows whether a new queue there replaces a stopped one, so it has to say. A renamed queue
takes over at each start what was finished under its other names, so a rollback repeats nothing.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from contextlib import aclosing, suppress
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.client.connection.coordinators import ask_all, exists
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.client.subscriptions.calls import SubscriptionCalls
from aegis_cluster.client.subscriptions.definitions import QueueDefinition
from aegis_cluster.client.subscriptions.descriptions import listed
from aegis_cluster.client.subscriptions.handler_identity import objects_of
from aegis_cluster.client.tasks.calls import TaskClient
from aegis_cluster.client.tasks.topic_scan import TopicScan
from aegis_cluster.errors import ConfigError, Forbidden, SubscriptionNotFound, TopicNotFound
from aegis_cluster.ids import DELAYED_TOPIC
from aegis_cluster.wire.messages.subscription_admin import DescribeSubscription, ListSubscriptions
from aegis_cluster.wire.messages.subscriptions import GATEWAY_PREFIX, StartOffset
from aegis_cluster.wire.messages.tasks import AskTasks
from aegis_cluster.wire.task_header import function_of

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.subscriptions.definitions import DeclaredQueue
    from aegis_cluster.wire.messages.subscription_admin import DeletedQueue, SubscriptionState
    from aegis_cluster.wire.messages.subscriptions import OpenReply, Range

LEAVING_S: Final = 12.0
"""A worker that was killed counts as running for up to ten seconds."""
SAMPLED_TASKS: Final = 100


class Succession(NamedTuple):
    """The relation of a starting queue to another one of its topic.

    other: the name of that queue; "" if there is none.
    opened: None if it was deleted, or is hidden from this user.
    may_continue: go on where the other queue has stopped.
    starts: where that is, in a topic without tasks.
    finished: what is settled after these starts.
    names: the queues that this one continues, with their tokens.
    refusal: why the queue must not start.
    is_temporary: the refusal ends with the other queue's workers.
    """

    other: str = ""
    opened: OpenReply | None = None
    may_continue: bool = False
    starts: tuple[StartOffset, ...] = ()
    finished: tuple[Range, ...] = ()
    names: tuple[tuple[str, str], ...] = ()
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


async def queues_of(cluster: ClusterClient, topic: str, deadline: float) -> dict[str, OpenReply]:
    """Return the queues that could run a topic's tasks, as far as this user may see them."""

    async def opened(name: str) -> OpenReply | None:
        with suppress(Forbidden):
            return await look_up(SubscriptionCalls(cluster, topic, name), deadline)
        return None

    names = [queue.name for queue in await listed(cluster, topic, deadline)]
    return {
        name: reply
        for name, reply in zip(names, await map_concurrently(opened, names), strict=True)
        if reply is not None
        and not (reply.token.startswith(GATEWAY_PREFIX) or QueueDefinition.of(reply).is_observer)
    }


async def rightful_queue(calls: SubscriptionCalls, deadline: float) -> str:
    """Return the queue that gets a topic's tasks if none has them: this one, unless another has
    precedence. "" for an observer that is alone."""
    opened = await queues_of(calls.cluster, calls.topic, deadline)
    queues = {name: QueueDefinition.of(reply) for name, reply in opened.items()}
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
    if not other:
        return await _without_tasks(cluster, declared, deadline)
    is_new = await look_up(SubscriptionCalls(cluster, topic, declared.name), deadline) is None
    calls = SubscriptionCalls(cluster, topic, other)
    try:
        if (opened := await look_up(calls, deadline)) is None:
            return Succession(other, may_continue=True)
    except Forbidden:
        return Succession(other, may_continue=True)  # its coordinator decides
    if refusal := await _difference(cluster, declared, other, opened, is_new, deadline):
        return Succession(other, refusal=refusal)
    if (await calls.ask(DescribeSubscription(*calls.key), deadline)).consumers:
        return Succession(other, refusal=_is_running(declared, other), is_temporary=True)
    return Succession(other, opened, may_continue=True)


async def take_over(cluster: ClusterClient, declared: DeclaredQueue, deadline: float) -> Succession:
    """Get the tasks of the queue that this one continues, if any. Raises `ConfigError`."""
    waits_until = min(cluster.now() + LEAVING_S, (cluster.now() + deadline) / 2)
    while (succession := await succession_of(cluster, declared, deadline)).refusal:
        if not succession.is_temporary or cluster.now() >= waits_until:
            raise ConfigError(succession.refusal, key="name")
        await asyncio.sleep(0.5)
    if succession.may_continue and not succession.starts:
        tasks = TaskClient(cluster, await cluster.topic(declared.topic, deadline))
        handler = declared.handler
        if succession.opened and declared.config.renamed_from == succession.other:
            handler = QueueDefinition.of(succession.opened).handler  # the table goes by that
        holder = await tasks.bind(
            declared.name, deadline, creates=False, handler=handler, is_new=True
        )
        if holder not in ("", declared.name):
            with suppress(Forbidden):
                calls = SubscriptionCalls(cluster, declared.topic, holder)
                if await look_up(calls, deadline) is None:
                    raise ConfigError(_needs_newer_nodes(declared, holder), key="name")
            raise second_queue_error(declared.topic, declared.name, holder)
    return succession


async def _without_tasks(
    cluster: ClusterClient, declared: DeclaredQueue, deadline: float
) -> Succession:
    """Find what was finished under other names, in a topic that has only plain messages."""
    if not (declared.config.renamed_from or declared.handler):
        return Succession()
    topic = declared.topic
    described = partial(_described, cluster, topic, deadline)
    with suppress(SubscriptionNotFound, TopicNotFound):
        if (await described(declared.name)).consumers:  # its first worker has taken over
            return Succession()
    queues = await queues_of(cluster, topic, deadline)
    is_new = declared.name not in queues
    gone: list[DeletedQueue] = []
    if not is_new:
        names = _other_names(declared.name, queues)
        family = QueueDefinition.of(queues[declared.name]).names
        if family.get(declared.name) == queues[declared.name].token:
            deleted = await _deleted_queues(cluster, topic, deadline)
            gone = [it for it in deleted.values() if family.get(it.name) == it.token]
    elif (
        declared.functions is None
        and "start" in declared.named
        and not declared.config.renamed_from
    ):
        return Succession()
    elif other := _predecessor(declared, queues):
        if refusal := await _difference(cluster, declared, other, queues[other], True, deadline):
            return Succession(other, refusal=refusal)
        names = [other, *_other_names(other, queues)]
    elif declared.functions is None:
        return await _without_predecessor(cluster, declared, queues, deadline)
    else:
        return Succession()
    if declared.functions is None:
        names = [name for name in names if name not in declared.identity.beside]
    if not (names or gone):
        return Succession()
    states = await map_concurrently(described, names)
    for name, state in zip(names, states, strict=True):
        if state.consumers:
            return Succession(name, refusal=_is_running(declared, name), is_temporary=True)
    finished = tuple(run for state in states for run in state.finished or ())
    finished += tuple(run for queue in gone for run in queue.finished)
    if not is_new:
        own = (await described(declared.name)).finished or ()
        if all(_is_within(run, own) for run in finished):
            return Succession()
    if not names:
        return await _after_deleted(cluster, gone[0], finished, deadline)
    progress = states[0].progress
    is_exact = states[0].finished is not None
    if not is_exact and any(it.ahead or it.replayed for it in progress):
        return Succession(names[0], refusal=_is_midway(declared, names[0]))
    logs = (await cluster.topic(topic, deadline)).partitions
    starts = (
        StartOffset(logs[it.partition].log_id, (it.lowest or 0) if is_exact else it.position)
        for it in progress
    )
    return Succession(
        names[0],
        queues[names[0]] if is_new else None,
        may_continue=True,
        starts=tuple(starts),
        finished=finished,
        names=tuple((name, queues[name].token) for name in names),
    )


async def _described(
    cluster: ClusterClient, topic: str, deadline: float, name: str
) -> SubscriptionState:
    request = DescribeSubscription(topic, name, (), 0, of_group=False, with_finished=True)
    return await SubscriptionCalls(cluster, topic, name).ask(request, deadline)


async def _without_predecessor(
    cluster: ClusterClient, declared: DeclaredQueue, queues: dict[str, OpenReply], deadline: float
) -> Succession:
    """Continue a deleted queue, or refuse a new one that may be another under a new name."""
    topic = declared.topic
    deleted = await _deleted_queues(cluster, topic, deadline)
    if (other := deleted.get(declared.config.renamed_from or "")) is not None:
        return await _after_deleted(cluster, other, other.finished, deadline)
    if declared.name in deleted or "start" in declared.named:
        return Succession()
    suspects = [name for name in deleted if objects_of(topic, name) is None]
    in_use = set(declared.identity.beside)
    for name, reply in queues.items():
        stored = QueueDefinition.of(reply)
        state = await _described(cluster, topic, deadline, name)
        is_same = name not in declared.identity.beside and _has_handler(declared, name, stored)
        if state.consumers and is_same:
            return Succession(name, refusal=_is_running(declared, name), is_temporary=True)
        if state.consumers or not (is_same or objects_of(topic, name) is None):
            in_use |= {name, *stored.names}
        elif is_same or (stored.handler and any(it.position or it.ahead for it in state.progress)):
            suspects.insert(0, name)
    for name in suspects:
        if name not in in_use:
            refusal = _is_unclear(declared, name)
            return Succession(name, refusal=refusal, is_temporary=name in queues)
    return Succession()


async def _after_deleted(
    cluster: ClusterClient, other: DeletedQueue, finished: tuple[Range, ...], deadline: float
) -> Succession:
    logs = (await cluster.topic(other.topic, deadline)).partitions
    ends = {run.log: run.end for run in finished if not run.first}
    starts = tuple(StartOffset(it.log_id, ends.get(it.log_id, 0)) for it in logs)
    return Succession(other.name, may_continue=True, starts=starts, finished=finished)


async def _deleted_queues(
    cluster: ClusterClient, topic: str, deadline: float
) -> dict[str, DeletedQueue]:
    """Return the deleted queues that had finished messages which the topic still has."""
    replies = await ask_all(cluster, lambda number: ListSubscriptions(number, topic), deadline)
    if not (rows := [row for reply in replies for row in reply.deleted]):
        return {}
    logs = (await cluster.topic(topic, deadline)).partitions
    offsets = await list_offsets(cluster, topic, deadline)
    starts = {logs[number].log_id: bounds.log_start for number, bounds in offsets.items()}
    return {
        row.name: row
        for row in rows
        if any(run.end > starts.get(run.log, run.end) for run in row.finished)
    }


def _is_within(run: Range, runs: tuple[Range, ...]) -> bool:
    """Whether one of these runs, which are in order, includes another."""
    at = bisect_right(runs, (run.log, run.first), key=attrgetter("log", "first"))
    return at > 0 and runs[at - 1].log == run.log and runs[at - 1].end >= run.end


def _other_names(name: str, queues: dict[str, OpenReply]) -> list[str]:
    """Return the queues that are this one under an earlier or later name."""
    found: set[str] = set()
    for reply in queues.values():
        tokens = QueueDefinition.of(reply).names.items()
        family = {it for it, token in tokens if it in queues and queues[it].token == token}
        if name in family:
            found |= family
    return sorted(found - {name})


def _predecessor(declared: DeclaredQueue, queues: dict[str, OpenReply]) -> str:
    """Find the queue that a new one is known to continue."""
    if declared.config.renamed_from in queues:
        return declared.config.renamed_from or ""
    stored = {name: QueueDefinition.of(reply) for name, reply in queues.items()}
    if declared.functions is None:  # a rollback to a name that was deleted
        found = [name for name in stored if declared.name in stored[name].names]
    else:
        found = [name for name in stored if stored[name].handler == declared.handler]
    return max(found, key=lambda name: stored[name].created_ms, default="")


def _has_handler(declared: DeclaredQueue, name: str, stored: QueueDefinition) -> bool:
    """Whether another queue has the same handler, bound to the same objects or values."""
    if stored.handler != declared.handler:
        return False
    if (objects := objects_of(declared.topic, name)) is not None:
        return objects == declared.identity.objects
    return stored.handler_values == declared.identity.values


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
    is_known = declared.config.renamed_from == other or declared.name in stored.names
    if is_known and declared.functions is None:
        return ""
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
        f" time. If {name} is to see them as well, give it observer=True. If it replaces {holder},"
        f" run `aegis queue delete {topic} {holder}`; {name} then continues where {holder}"
        " stopped.",
        key="observer",
    )


def _needs_newer_nodes(declared: DeclaredQueue, deleted: str) -> str:
    return (
        f"The tasks of {declared.topic} belonged to the deleted queue {deleted}. Nodes of release"
        f" 0.7 cannot let {declared.name} continue where it stopped, so upgrade the nodes first."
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


def _is_unclear(declared: DeclaredQueue, other: str) -> str:
    return (
        f"The queue {other} of {declared.topic} no longer runs, and the new queue {declared.name}"
        f" would repeat the messages that it has finished. If {declared.name} replaces it, add"
        f" renamed_from={other!r}. If {declared.name} is to get every message, add"
        " start='earliest'."
    )


def _is_midway(declared: DeclaredQueue, other: str) -> str:
    return (
        f"The queue {other} of {declared.topic} has finished some messages before earlier ones. To"
        f" rename it to {declared.name}, first let the workers of {other} finish those."
    )
