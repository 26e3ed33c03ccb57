"""Drops the messages that wait in a subscription, and the delayed messages of its topic.

Delayed messages wait in the internal topic `DELAYED_TOPIC`. One queue of a topic is *bound* to its
tasks, which means that it keeps their states. Opening with "look" checks that a queue exists.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.client.connection.coordinators import ask_coordinator, exists
from aegis_cluster.client.read.many_groups import describe_all
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.client.subscriptions.descriptions import listed
from aegis_cluster.client.subscriptions.renaming import holder_of, rightful_queue
from aegis_cluster.client.tasks import delayed
from aegis_cluster.client.tasks.calls import TaskClient
from aegis_cluster.client.tasks.cancelling import BulkCancellation
from aegis_cluster.ids import DELAYED_TOPIC
from aegis_cluster.wire.messages.delayed import ListDelayed
from aegis_cluster.wire.messages.subscription_admin import PurgeSubscription
from aegis_cluster.wire.messages.subscriptions import StartOffset

if TYPE_CHECKING:
    from aegis_cluster.client.session import Session
    from aegis_cluster.client.subscriptions.calls import SubscriptionCalls

AT_ONCE: Final = 500


class Purged(NamedTuple):
    """obstacle: why some messages are left; "" if none is."""

    messages: int
    obstacle: str = ""


async def bound_tasks(calls: SubscriptionCalls, deadline: float) -> TaskClient | None:
    """Return the calls about the topic's tasks, if this queue runs them. A queue that has not met
    a task yet takes them over now, so that their states follow what is done to the queue."""
    cluster = calls.cluster
    if not await exists(cluster, deadline, DELAYED_TOPIC):
        return None
    await calls.open("look", deadline)
    holder = await holder_of(cluster, calls.topic, deadline) or await rightful_queue(
        calls, deadline
    )
    if holder != calls.name:
        return None
    tasks = TaskClient(cluster, await cluster.topic(calls.topic, deadline))
    return tasks if await tasks.bind(calls.name, deadline, creates=False) == calls.name else None


async def purge(
    session: Session,
    calls: SubscriptionCalls,
    deadline_of: Callable[[], float],
    *,
    with_delayed: bool,
) -> Purged:
    """See `PersistentSubscription.purge`."""
    cluster = calls.cluster
    await cluster.refresh_partitions(calls.topic, deadline_of())
    await calls.open("look", deadline_of())
    topic_calls = TaskClient(cluster, await cluster.topic(calls.topic, deadline_of()))
    count = 0
    if (tasks := await bound_tasks(calls, deadline_of())) is not None:
        # A task with a chosen ID or a unique name, even without a delay, travels as a delayed
        # message.
        cancellation = BulkCancellation(tasks, deadline_of)
        await cancellation.delayed(lambda task: with_delayed or task.is_due)
        count += cancellation.count
    has_delayed = with_delayed and await exists(cluster, deadline_of(), DELAYED_TOPIC)
    if has_delayed and await _is_only_reader(session, calls.topic, deadline_of()):
        count += await _cancel_plain_messages(topic_calls, deadline_of)
    purged = await _purge_partitions(calls, deadline_of)
    return purged._replace(messages=count + purged.messages)


async def _is_only_reader(session: Session, topic: str, deadline: float) -> bool:
    """Whether no further queue and no consumer group awaits the topic's delayed messages."""
    if len(await listed(session.cluster, topic, deadline)) != 1:
        return False
    groups = await describe_all(session, deadline - session.cluster.now())
    return not any(topic in group.topics for group in groups)


async def _purge_partitions(calls: SubscriptionCalls, deadline_of: Callable[[], float]) -> Purged:
    offsets = await list_offsets(calls.cluster, calls.topic, deadline_of())
    partitions = calls.cluster.metadata.topic(calls.topic).partitions
    by_log = {partitions[number].log_id: bounds for number, bounds in offsets.items()}
    ends = tuple(StartOffset(log, bounds.last_stable_offset) for log, bounds in by_log.items())
    starts = tuple(StartOffset(log, bounds.log_start) for log, bounds in by_log.items())
    purged = await calls.ask(PurgeSubscription(*calls.key, ends, starts), deadline_of())
    if any(bounds.last_stable_offset < bounds.high_watermark for bounds in offsets.values()):
        return Purged(
            purged.count,
            f"A transaction is open in {calls.topic}, so its messages and later ones were not"
            " purged. Purge again when it has ended; `aegis txn list` shows it.",
        )
    return Purged(purged.count)


async def _cancel_plain_messages(calls: TaskClient, deadline_of: Callable[[], float]) -> int:
    count = 0
    after = None
    while True:
        request = ListDelayed(calls.topic, AT_ONCE, after)
        messages = (await ask_coordinator(calls.cluster, request, deadline_of())).messages
        if not messages:
            return count
        plain = [message for message in messages if delayed.task_in(message) is None]
        count += sum(
            await map_concurrently(partial(delayed.withdraw, calls, deadline=deadline_of()), plain)
        )
        after = (messages[-1].due_ms, messages[-1].offset)
