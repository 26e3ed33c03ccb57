"""Measures how the cost of starting a group grows with its members.

All members start together on one topic, each with its own connections. A start has ended when every
member has its share and all messages are read. What counts is the CPU time of the nodes with their
gateways.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.concurrency.tasks import background_tasks
from aegis_cluster.bench.figures import Sample
from aegis_cluster.bench.stage import Clock
from aegis_cluster.engine import StreamingEngine
from aegis_cluster.errors import ConfigError
from aegis_cluster.node.local_cluster.node_files import bootstrap_of

if TYPE_CHECKING:
    from aegis_cluster.bench.stage import Stage

GROWTH: Final = {
    "native": "times the CPU time of 50, native",
    "classic": "times the CPU time of 50, classic protocol",
    "consumer": "times the CPU time of 50, consumer protocol",
}
TOPIC: Final = "large-groups"
PARTITIONS: Final = 2_000
MESSAGES: Final = 5_000
FEW: Final = 50
MANY: Final = 200
POLL_S: Final = 0.2
QUIET_S: Final = 5.0
"""Time for idle partitions to stop their heartbeats."""
LIMIT_S: Final = 300.0


async def large_groups(stage: Stage, seconds: float) -> Sample:
    """Start both numbers of members once with each protocol; `seconds` has no effect."""
    engine = stage.engine
    await engine.create_topic(TOPIC, partitions=PARTITIONS, replication_factor=1, timeout=LIMIT_S)
    await engine.publish_many(TOPIC, range(MESSAGES), map(str, range(MESSAGES)), timeout=LIMIT_S)
    figures = {}
    extra = {}
    for protocol, unit in GROWTH.items():
        await _start_s(stage, protocol, 1)  # the first group creates the topic of all groups
        few_s = extra[f"processor s, {FEW} {protocol}"] = await _start_s(stage, protocol, FEW)
        many_s = extra[f"processor s, {MANY} {protocol}"] = await _start_s(stage, protocol, MANY)
        figures[unit] = many_s / few_s
    return Sample(MANY, 1.0, figures, extra=extra)


async def _start_s(stage: Stage, protocol: str, count: int) -> float:
    """The nodes' CPU time for the start of a new group."""
    read: set[tuple[int, int]] = set()
    members = _native if protocol == "native" else partial(_of_kafka, protocol)
    await asyncio.sleep(QUIET_S)
    async with contextlib.AsyncExitStack() as stack, asyncio.timeout(LIMIT_S):
        with Clock(stage) as clock:
            shares = await stack.enter_async_context(
                members(stage, f"{protocol}-{count}", count, read)
            )
            while shares() != [PARTITIONS // count] * count or len(read) < MESSAGES:  # noqa: ASYNC110 - there is no event for it
                await asyncio.sleep(POLL_S)
    return clock.nodes_cpu_s


@contextlib.asynccontextmanager
async def _native(
    stage: Stage, group: str, count: int, read: set[tuple[int, int]]
) -> AsyncIterator[Callable[[], list[int]]]:
    subscribers = []

    async def member() -> None:
        async with StreamingEngine.connect(bootstrap_of(stage.nodes)) as engine:
            engine.request_timeout = LIMIT_S
            async with engine.subscribe(TOPIC, group=group, start="earliest") as subscriber:
                subscribers.append(subscriber)
                async for message in subscriber:
                    read.add((message.partition, message.offset))

    async with background_tasks(*(member() for _ in range(count))):
        yield lambda: [len(subscriber.assignment) for subscriber in subscribers]


@contextlib.asynccontextmanager
async def _of_kafka(
    protocol: str, stage: Stage, group: str, count: int, read: set[tuple[int, int]]
) -> AsyncIterator[Callable[[], list[int]]]:
    try:
        from confluent_kafka import Consumer
    except ImportError as error:
        raise ConfigError("This scenario needs `pip install confluent-kafka`.") from error
    settings: dict[str, Any] = {
        "bootstrap.servers": str(stage.nodes[0].config.kafka_reached_at),
        "group.id": group,
        "group.protocol": protocol,
        "auto.offset.reset": "earliest",
        "log_level": 0,
    }
    members = [Consumer(settings) for _ in range(count)]

    def poll_all() -> list[int]:
        for member in members:
            for message in member.consume(MESSAGES, 0):
                if message.error() is None:
                    read.add((message.partition() or 0, message.offset() or 0))
        return [len(member.assignment()) for member in members]

    try:
        for member in members:
            member.subscribe([TOPIC])
        yield poll_all
    finally:
        await asyncio.gather(*(asyncio.to_thread(member.close) for member in members))
