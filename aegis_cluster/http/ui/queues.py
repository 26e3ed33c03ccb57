"""The dashboard's routes for queues (persistent subscriptions), dead letters and delayed messages.

A parked message has failed and stays in its queue for a replay; an unwritten one is still to be
moved to the dead-letter topic. `ClusterMonitor` is the cache that all users share, so results are
filtered by the permissions of the request's user (`request_access`), and by its search text
(`filter_text`).
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from dataclasses import asdict
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from msgspec import structs

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.basics.topic_roles import HIDDEN_TOPIC
from aegis_cluster.client.message import ReceivedMessage, from_ms
from aegis_cluster.client.read.search import Conditions
from aegis_cluster.client.subscriptions.notices import LIMIT_OPTIONS
from aegis_cluster.client.subscriptions.parked import parked_at, parked_content
from aegis_cluster.client.subscriptions.record_reader import RecordReader
from aegis_cluster.client.subscriptions.replay import DeadLetter, DeadLetters
from aegis_cluster.errors import AegisError, Misuse
from aegis_cluster.http.access import request_access
from aegis_cluster.http.data.calls import answer, problem_of
from aegis_cluster.http.responses import path_parameter
from aegis_cluster.http.ui import queue_shapes, shapes
from aegis_cluster.http.ui.administration import affected, done
from aegis_cluster.http.ui.contents import Codec, content_of, shown
from aegis_cluster.http.ui.parameters import count, filter_text, may, page, visibility
from aegis_cluster.http.ui.watch import SNAPSHOT_S
from aegis_cluster.limits import MIB
from aegis_cluster.security.acl.model import Kind, Operation, Permission
from aegis_cluster.wire.messages.subscription_admin import RUNNING_LISTED_MAX, DescribeSubscription

if TYPE_CHECKING:
    from starlette.responses import Response

    from aegis_cluster.client.subscriptions.persistent import (
        ParkedMessage,
        PersistentSubscription,
        SubscriptionDescription,
        SubscriptionListing,
    )
    from aegis_cluster.http.data.calls import HttpCall
    from aegis_cluster.http.ui.watch import ClusterMonitor

    Content = Callable[[], Awaitable[ReceivedMessage | None]]

AT_ONCE: Final = 4
PAGE_BYTES: Final = 8 * MIB
HIDDEN: Final = "This user has no permission on the topic of the dead letters."


async def listed(watch: ClusterMonitor, call: HttpCall) -> queue_shapes.Queues:
    text = filter_text(call)
    sees = visibility(call)
    sees_queue = visibility(call, Kind.QUEUE)
    rows = [
        row
        for row in await watch.shared(_queues)
        if text in f"{row.topic}/{row.name}".casefold() and sees(row.topic) and sees_queue(row.name)
    ]
    if topic := call.request.query_params.get("topic"):
        rows = [row for row in rows if row.topic == topic]
    return queue_shapes.Queues(
        len(rows), await map_concurrently(partial(_with_letters, watch, call), page(call, rows))
    )


async def _with_letters(
    watch: ClusterMonitor, call: HttpCall, row: queue_shapes.QueueRow
) -> queue_shapes.QueueRow:
    if row.dead_letter_topic is None:
        return row if row.unknown else structs.replace(row, dead_letters=0)
    if row.dead_letter_topic == HIDDEN_TOPIC or not visibility(call)(row.dead_letter_topic):
        return structs.replace(row, dead_letter_topic=None, unknown=HIDDEN)
    number, unknown = await watch.letter_counts.of(row.topic, row.name)
    return structs.replace(row, dead_letters=number, unknown=unknown)


async def _queues(watch: ClusterMonitor) -> list[queue_shapes.QueueRow]:
    """Describe all queues. Those that do not answer in time have only the figures of the list."""
    engine = watch.engine
    listings = await engine.list_subscriptions()
    deadline = engine.deadline(SNAPSHOT_S)

    async def row(listing: SubscriptionListing) -> queue_shapes.QueueRow:
        handle = engine.persistent_subscription(listing.topic, listing.name)
        try:
            if (left_s := deadline - engine.cluster.now()) > 0:
                return _row(await handle.describe(timeout=left_s))
        except AegisError:
            pass
        known = listing.topic, listing.name, listing.consumers, listing.parked
        return queue_shapes.QueueRow(*known, unknown="The queue or its topic does not answer.")

    return await map_concurrently(row, listings, AT_ONCE)


def _row(queue: SubscriptionDescription) -> queue_shapes.QueueRow:
    return queue_shapes.QueueRow(
        queue.topic,
        queue.name,
        len(queue.consumers),
        queue.parked,
        sum(queue.lag.values()),
        queue.ready,
        queue.held,
        queue.delayed,
        queue.config.dead_letter or next(reversed(queue.former_dead_letters), None),
        paused=queue.paused,
        postponed=queue.postponed,
    )


def _handle(call: HttpCall, on_topic: Operation) -> PersistentSubscription:
    """Return the queue that the path names. Raises `Forbidden`."""
    request_access(call.request).require(Permission(on_topic, Kind.TOPIC, call.topic_name))
    return call.engine.persistent_subscription(
        call.topic_name, path_parameter(call.request, "queue")
    )


def _letters(call: HttpCall, handle: PersistentSubscription) -> DeadLetters:
    return DeadLetters(handle.calls, lambda: call.engine.deadline(None))


async def describe(watch: ClusterMonitor, call: HttpCall) -> queue_shapes.Queue:
    queue = await _handle(call, Operation.DESCRIBE).describe()
    row = await _with_letters(watch, call, _row(queue))
    config = queue.config
    may_read = await may(call, Operation.READ, Kind.TOPIC, queue.topic)
    may_publish = await may(call, Operation.WRITE, Kind.TOPIC, queue.topic)
    may_pause = await may(call, Operation.ALTER, Kind.QUEUE, queue.name)
    may_repair = (
        may_read
        and (may_publish or (may_pause and not queue.has_tasks))
        and await may(call, Operation.READ, Kind.QUEUE, queue.name)
    )
    return queue_shapes.Queue(
        **structs.asdict(row),
        consumer_list=[
            queue_shapes.Consumer(each.name, each.client, each.holds, each.silent_ms)
            for each in queue.consumers
        ],
        config={
            "ack_timeout_ms": config.ack_timeout_ms,
            "max_deliveries": config.max_deliveries,
            "strategy": config.strategy,
            "ordered": config.ordered,
            **{name: getattr(config, name) for name in LIMIT_OPTIONS if getattr(config, name)},
            **({"result_ttl": config.result_ttl} if queue.has_tasks else {}),
        },
        may_read=may_read,
        may_publish=may_publish,
        may_pause=may_pause,
        may_repair=may_repair,
    )


async def running(watch: ClusterMonitor, call: HttpCall) -> queue_shapes.RunningJobs:
    calls = _handle(call, Operation.DESCRIBE).calls
    text = filter_text(call)
    request = DescribeSubscription(*calls.key, running=RUNNING_LISTED_MAX)
    state = await calls.ask(request, call.engine.deadline(None))
    running = state.running or ()
    clients = {consumer.name: consumer.client for consumer in state.consumers}
    jobs = [
        queue_shapes.RunningJob(
            job.partition, job.offset, clients.get(job.consumer), job.deliveries, job.for_ms
        )
        for job in running
        if text in f"{job.partition}/{job.offset} {clients.get(job.consumer, '')}".casefold()
    ]
    is_cut = len(running) == RUNNING_LISTED_MAX
    unknown = f"Only the oldest {RUNNING_LISTED_MAX:,} tasks are listed." if is_cut else None
    return queue_shapes.RunningJobs(len(jobs), page(call, jobs), unknown)


async def pause(watch: ClusterMonitor, call: HttpCall) -> Response:
    handle = _handle(call, Operation.DESCRIBE)
    return await done(handle.pause(), handle.name, "paused")


async def resume(watch: ClusterMonitor, call: HttpCall) -> Response:
    handle = _handle(call, Operation.DESCRIBE)
    return await done(handle.resume(), handle.name, "resumed")


async def purge(watch: ClusterMonitor, call: HttpCall) -> Response:
    handle = _handle(call, Operation.READ)
    (asked,) = await call.parse_body(queue_shapes.Purge)
    return await affected(handle.purge(delayed=asked.delayed))


# ---- messages that have failed


async def dead(watch: ClusterMonitor, call: HttpCall) -> queue_shapes.Letters:
    limit = count(call)
    text = filter_text(call)
    codec = Codec(call)
    conditions = Conditions(text=text)
    skip = call.number("skip") or 0
    size = 0
    handle = _handle(call, Operation.READ)
    is_allowed = await _reads_letters(call, handle)
    result = queue_shapes.Letters(more=False, letters=[], unknown=None if is_allowed else HIDDEN)
    async with aclosing(_failed(call, handle, with_letters=is_allowed)) as failed:
        async for letter, content in failed:
            is_match = text in letter.error.casefold()
            stored = None if is_match and skip > 0 else await content()
            decoded = stored and await codec.decoded(stored)
            is_match = is_match or bool(decoded and conditions.matches(decoded, stored))
            if not is_match or (skip := skip - 1) >= 0:
                continue
            if len(result.letters) == limit or size > PAGE_BYTES:
                return structs.replace(result, more=True)
            if stored and decoded:
                letter.message = shown(stored, decoded)
                size += _size(letter.message)
            result.letters.append(letter)
    return result


def _size(content: shapes.Content) -> int:
    return len(content.json or str(content.payload))


async def _failed(
    call: HttpCall, handle: PersistentSubscription, *, with_letters: bool
) -> AsyncGenerator[tuple[queue_shapes.Letter, Content]]:
    """Yield parked messages, then dead letters, each with a function that reads its message."""
    is_newest = call.choice("sort", "newest", "oldest") == "newest"
    reader = RecordReader(call.engine.cluster, handle.topic)
    deadline = call.engine.deadline
    for unwritten in (False, True):
        rows = await handle.calls.all_parked(deadline(None), unwritten=unwritten)
        for row in sorted(rows, key=attrgetter("time_ms"))[::-1] if is_newest else rows:
            details = row.partition, row.offset, row.count, row.reason, "", from_ms(row.time_ms)
            letter = queue_shapes.Letter(
                "dead" if unwritten else "parked", *details, None, unwritten
            )
            yield letter, partial(parked_content, reader, handle.topic, row, deadline(None))
    if with_letters:
        stored = _letters(call, handle)
        async with aclosing(stored.newest_first() if is_newest else stored.each()) as letters:
            async for dead_letter in letters:
                why = (
                    dead_letter.delivery_count,
                    dead_letter.error,
                    dead_letter.traceback,
                    dead_letter.died_at,
                )
                letter = queue_shapes.Letter(
                    "dead", dead_letter.partition, dead_letter.offset, *why, None
                )
                yield letter, partial(_content_of, dead_letter)


async def _content_of(letter: DeadLetter) -> ReceivedMessage:
    return letter.message


async def _reads_letters(call: HttpCall, handle: PersistentSubscription) -> bool:
    """Whether the user may read all dead letters that the queue has."""
    opened = await handle.calls.open("look", call.engine.deadline(None))
    permits = request_access(call.request).permits
    return all(
        topic != HIDDEN_TOPIC and permits(Operation.READ, Kind.TOPIC, topic)
        for topic in (opened.rules.dead_letter, *opened.former_dead_letters)
        if topic
    )


async def _chosen(
    call: HttpCall, handle: PersistentSubscription
) -> tuple[set[tuple[int, int]], list[ParkedMessage] | None]:
    """Return the positions that the body names, and the parked messages among them; None: all."""
    (asked,) = await call.parse_body(queue_shapes.Replay)
    if asked.all == bool(asked.messages):
        raise Misuse(
            'Give either `messages`, each with `partition` and `offset`, or `"all": true`.'
        )
    positions = {(position.partition, position.offset) for position in asked.messages}
    parked_messages = [
        await parked_at(handle.calls, *at, call.engine.deadline(None)) for at in sorted(positions)
    ]
    return positions, None if asked.all else list(filter(None, parked_messages))


async def dismiss(watch: ClusterMonitor, call: HttpCall) -> Response:
    handle = _handle(call, Operation.READ)
    positions, parked = await _chosen(call, handle)
    reads_letters = await _reads_letters(call, handle)

    async def dismiss_both() -> int:
        total = await handle.dismiss_parked(parked)
        if reads_letters and (parked is None or total < len(positions)):
            total += await _letters(call, handle).dismiss(
                lambda letter: parked is None or (letter.partition, letter.offset) in positions
            )
        return total

    return await affected(dismiss_both())


async def replay(watch: ClusterMonitor, call: HttpCall) -> queue_shapes.Replayed | Response:
    handle = _handle(call, Operation.READ)
    positions, parked = await _chosen(call, handle)
    reads_letters = await _reads_letters(call, handle)
    try:
        total = await handle.replay_parked(parked)
        remarks = [] if reads_letters else [HIDDEN]
        if reads_letters and (parked is None or total < len(positions)):
            letters = await _letters(call, handle).replay(
                lambda letter: parked is None or (letter.partition, letter.offset) in positions
            )
            total = total + letters.count
            remarks = letters.remarks(handle.topic)
    except AegisError as error:
        problem = problem_of(error, is_write=True)
        return answer(problem, problem.error_code)
    if total < len(positions):
        remarks.append(f"{len(positions) - total:,} of these messages had nothing to replay.")
    return queue_shapes.Replayed(total, remarks)


# ---- delayed messages


async def waiting_topics(watch: ClusterMonitor, call: HttpCall) -> queue_shapes.WaitingTopics:
    sees = visibility(call)
    return queue_shapes.WaitingTopics(
        [row for row in await watch.shared(_counts) if sees(row.topic)]
    )


async def _counts(watch: ClusterMonitor) -> list[queue_shapes.WaitingRow]:
    return [queue_shapes.WaitingRow(**asdict(row)) for row in await watch.engine.count_delayed()]


async def waiting(watch: ClusterMonitor, call: HttpCall) -> queue_shapes.WaitingMessages:
    codec = Codec(call)
    messages = []
    size = 0
    may_write = await may(call, Operation.WRITE, Kind.TOPIC, call.topic_name)
    may_delete = may_write and await may(call, Operation.DELETE, Kind.TOPIC, call.topic_name)
    for each in await call.engine.list_delayed(call.topic_name, count(call)):
        key = each.message.key
        payload = each.message.payload
        headers = each.message.headers
        stored = ReceivedMessage(key, payload, headers, each.due, each.topic, -1, -1)
        fields = content_of(stored, await codec.decoded(stored))
        for name in ("topic", "partition", "offset", "timestamp"):
            del fields[name]
        is_own = each.owner in ("", call.engine.cluster.metadata.user)
        fields["may_cancel"] = may_delete or (may_write and is_own)
        messages.append(queue_shapes.Waiting(id=each.id, due=each.due, **fields))
        if (size := size + _size(messages[-1])) > PAGE_BYTES:
            break
    return queue_shapes.WaitingMessages(messages)


async def cancel(watch: ClusterMonitor, call: HttpCall) -> queue_shapes.Cancelled | Response:
    (asked,) = await call.parse_body(queue_shapes.Cancel)
    if not asked.id.startswith(f"{call.topic_name}:"):
        raise Misuse(f"{asked.id[:300]!r} is not the id of a message for {call.topic_name}.")
    try:
        return queue_shapes.Cancelled(await call.engine.cancel(asked.id))
    except AegisError as error:
        problem = problem_of(error, is_write=True)
        return answer(problem, problem.error_code)
