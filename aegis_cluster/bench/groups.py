"""Measures what consumer groups and persistent subscriptions cost.

- `groups`: ten thousand groups commit a million offsets, one per request; then all nodes restart.
- `rebalance`: a second member joins a group that reads a hundred partitions.
- `subscription`: one client acknowledges messages of a persistent subscription, many at a time.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.concurrency.tasks import Tasks, background_tasks
from aegis_cluster.bench.data_path import SMALL, sample_of, values_of
from aegis_cluster.bench.figures import (
    PAUSE_S,
    READY_S,
    RECORDS_S,
    RSS_MB,
    SETTLED_S,
    Sample,
    WrongCount,
)  # fmt: skip
from aegis_cluster.bench.stage import Clock, largest_shard_mb
from aegis_cluster.client.connection import coordinators
from aegis_cluster.client.read.subscribe_config import SubscribeConfig
from aegis_cluster.client.subscriptions.persistent import PersistentConfig
from aegis_cluster.engine import StreamingEngine
from aegis_cluster.ids import TopicPartition
from aegis_cluster.node.local_cluster.node_files import bootstrap_of

if TYPE_CHECKING:
    from aegis_cluster.bench.stage import Stage
    from aegis_cluster.client.message import ReceivedMessage
    from aegis_cluster.client.read.subscriber import Subscriber
    from aegis_cluster.client.subscriptions.persistent import PersistentSubscription

    Run = Callable[[Stage, float], Awaitable[Sample]]

GROUPS: Final = 10_000
PARTITIONS: Final = 100
AT_ONCE: Final = 256
WAIT_S: Final = 120.0
TICK_S: Final = 0.1
"""Seconds between two records of a partition, while a member joins."""
MESSAGES: Final = 200_000
POLL: Final = 2_000
KEYS: Final = 1_000
ACKS_AT_ONCE: Final = 3

_NUMBERS = itertools.count()


# ---- many groups


async def groups(stage: Stage, seconds: float) -> Sample:
    """Commit, stop and start. The nodes are ready when every partition of `__groups` answers."""
    topic = f"bench-groups-{next(_NUMBERS)}"
    await stage.make_topic(topic, PARTITIONS)
    with Clock(stage) as clock:
        await _commit_all(stage.engine, topic)
    figures = {RECORDS_S: GROUPS * PARTITIONS / clock.seconds, RSS_MB: largest_shard_mb(stage)}
    start = await stage.restart()
    listings = await coordinators.list_groups(stage.engine.cluster, stage.engine.deadline(WAIT_S))
    figures[READY_S] = time.perf_counter() - start
    if len(listings) < GROUPS:
        raise WrongCount(f"{GROUPS} groups were committed to, {len(listings)} are there.")
    last = await stage.engine.group(_name(GROUPS - 1)).positions(timeout=WAIT_S)
    if len(last) != PARTITIONS:
        raise WrongCount(f"{PARTITIONS} positions were committed, {len(last)} are there.")
    return sample_of(clock, GROUPS * PARTITIONS, figures)


async def _commit_all(engine: StreamingEngine, topic: str) -> None:
    left = iter(itertools.product(range(PARTITIONS), range(GROUPS)))
    deadline = engine.deadline(3_600.0)
    await coordinators.internal_topic(engine.cluster, deadline)

    async def commit_some() -> None:
        for partition, number in left:
            positions = {TopicPartition(topic, partition): 0}
            name = _name(number)
            logs = engine.cluster.metadata.logs_of(positions)
            await coordinators.commit_positions(engine.cluster, name, positions, logs, deadline)

    await asyncio.gather(*(commit_some() for _ in range(AT_ONCE)))


def _name(number: int) -> str:
    return f"bench-group-{number}"


# ---- a second member


async def rebalance(stage: Stage, seconds: float) -> Sample:
    """Seconds from the second member's start until each has half of the partitions, and the longest
    pause of the first member in the partitions that it keeps."""
    got: list[tuple[float, int]] = []
    config = SubscribeConfig(
        group_id=f"bench-rebalance-{next(_NUMBERS)}", start="latest", ack_mode="manual"
    )
    async with (
        stage.topic(PARTITIONS) as topic,
        background_tasks(_tick(stage, topic)),
        _member(stage.engine, topic, config, lambda m: got.append(_seen(m))) as first,
    ):
        await _until(lambda: len(first.assignment) == PARTITIONS)
        await _until(lambda: len({partition for _, partition in got}) == PARTITIONS)
        with Clock(stage) as clock:
            async with StreamingEngine.connect(bootstrap_of(stage.nodes)) as engine:
                begin = time.perf_counter()
                async with _member(engine, topic, config, lambda _: None) as second:
                    half = PARTITIONS // 2
                    await _until(lambda: len(first.assignment) == len(second.assignment) == half)
                    settled_s = time.perf_counter() - begin
                    await asyncio.sleep(2 * TICK_S)
                    kept = {assigned.partition for assigned in first.assignment}
    times = [begin, *(at for at, partition in got if partition in kept and at >= begin)]
    pause_s = max(b - a for a, b in itertools.pairwise(times))
    return sample_of(clock, PARTITIONS, {SETTLED_S: settled_s, PAUSE_S: pause_s})


def _seen(message: ReceivedMessage) -> tuple[float, int]:
    return time.perf_counter(), message.partition


@contextlib.asynccontextmanager
async def _member(
    engine: StreamingEngine,
    topic: str,
    config: SubscribeConfig,
    note: Callable[[ReceivedMessage], None],
) -> AsyncIterator[Subscriber]:
    async with engine.subscribe(topic, config) as subscriber:

        async def read() -> None:
            async for message in subscriber:
                await message.ack()
                note(message)

        async with background_tasks(read()):
            yield subscriber


async def _tick(stage: Stage, topic: str) -> None:
    """Write records to every partition every `TICK_S`."""
    for number in itertools.count():
        keys = [f"{number}-{index}" for index in range(4 * PARTITIONS)]
        await stage.engine.publish_many(topic, [b"tick"] * len(keys), keys=keys)
        await asyncio.sleep(TICK_S)


async def _until(holds: Callable[[], bool]) -> None:
    async with asyncio.timeout(WAIT_S):
        while not holds():  # noqa: ASYNC110 - there is no event for it
            await asyncio.sleep(0.005)


# ---- persistent subscriptions


async def _acknowledged(stage: Stage, config: PersistentConfig) -> Sample:
    values = values_of(SMALL)
    keys = [str(number % KEYS) for number in range(MESSAGES)]
    async with stage.topic() as topic:
        for start in range(0, MESSAGES, len(values)):
            part = keys[start : start + len(values)]
            await stage.engine.publish_many(topic, values, keys=part)
        name = f"bench-{next(_NUMBERS)}"
        async with stage.engine.persistent_subscription(topic, name, config) as subscription:
            with Clock(stage) as clock:
                await _take_all(subscription)
            if any((await subscription.lag()).values()):
                raise WrongCount("Acknowledged messages are not settled.")
            await subscription.delete()
    return sample_of(clock, MESSAGES, {RECORDS_S: MESSAGES / clock.seconds})


async def _take_all(subscription: PersistentSubscription) -> None:
    left = MESSAGES
    tasks = Tasks()
    acks: set[asyncio.Task[None]] = set()
    while left:
        messages = await subscription.poll(POLL, WAIT_S)
        left -= len(messages)
        acks.add(tasks.start_awaited(subscription.ack(messages)))
        if len(acks) >= ACKS_AT_ONCE or not left:
            when = asyncio.FIRST_COMPLETED if left else asyncio.ALL_COMPLETED
            done, acks = await asyncio.wait(acks, return_when=when)
            for task in done:
                task.result()


def acknowledging(**rules: Any) -> Run:
    """A run of a subscription with these settings."""
    config = PersistentConfig(max_in_flight=5 * POLL, **rules)
    return lambda stage, _: _acknowledged(stage, config)
