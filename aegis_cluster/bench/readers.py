"""Measures whether a consumer's CPU cost grows with its messages or with its partitions.

A reader of few partitions and one of many get the same messages from the `Stage`,
one at a time, beside the same topics. So the nodes' own upkeep of quiet partitions is in
both figures, and it is taken off where a reader is idle.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.bench.figures import Sample, WrongCount
from aegis_cluster.bench.scale import WAIT_S
from aegis_cluster.bench.stage import NODES, Clock, key_for
from aegis_cluster.client.topics import TopicConfig
from aegis_cluster.errors import ConfigError

if TYPE_CHECKING:
    from aegis_cluster.bench.stage import Stage

    Receive = Callable[[], Awaitable[Any]]
    Reader = Callable[[Stage, str, int], contextlib.AbstractAsyncContextManager[Receive]]

OURS: Final = "times the CPU time with 3 partitions: the native consumer and the nodes"
LIBRDKAFKA: Final = "times the CPU time with 3 partitions: the nodes, for librdkafka"
IDLE: Final = "% of a core in all nodes, for librdkafka"
FEW: Final = 3
MANY: Final = 3_000
IDLE_PARTITIONS: Final = 1_100
MESSAGES_PER_S: Final = 100
"""The messages for each second of the run, each once the last one has arrived."""
QUIET_S: Final = 8.0
"""Time for new partitions to stop their heartbeats."""
_BUSY: Final = 3
"""The number of partitions that get messages."""
_KEYS: Final = [key_for(partition, MANY) for partition in range(_BUSY)]
"""The keys of the messages. Among few partitions, too, each has one of its own."""


async def wide_reader(stage: Stage, seconds: float) -> Sample:
    """Send single messages to readers of few and of many partitions."""
    topics = {count: await _quiet_topic(stage, count) for count in (FEW, MANY)}
    await asyncio.sleep(QUIET_S)
    messages = max(_BUSY, round(seconds * MESSAGES_PER_S))
    extra: dict[str, float] = {}
    clocks: dict[tuple[str, int], Clock] = {}
    for name, reader in (("ours", _ours), ("librdkafka", _librdkafka)):
        for count, topic in topics.items():
            async with reader(stage, topic, count) as receive:
                await _one_by_one(stage, topic, receive, 5 * _BUSY)
                with Clock(stage) as clock:
                    await _one_by_one(stage, topic, receive, messages)
            clocks[name, count] = clock
            extra[f"ms in nodes, {name}, {count}"] = clock.nodes_cpu_s / messages * 1e3
            extra[f"ms in clients, {name}, {count}"] = clock.client_cpu_s / messages * 1e3
    few = clocks["ours", FEW]
    many = clocks["ours", MANY]
    figures = {
        OURS: (many.nodes_cpu_s + many.client_cpu_s) / (few.nodes_cpu_s + few.client_cpu_s),
        LIBRDKAFKA: clocks["librdkafka", MANY].nodes_cpu_s / clocks["librdkafka", FEW].nodes_cpu_s,
    }
    return Sample(messages, many.seconds, figures, many.client_cpu_s, many.nodes_cpu_s, extra)


async def idle_consumer(stage: Stage, seconds: float) -> Sample:
    """Compare idle nodes with the same nodes while a consumer waits for messages."""
    topic = await _quiet_topic(stage, IDLE_PARTITIONS)
    await asyncio.sleep(QUIET_S)
    idle_s = max(10.0, seconds)
    with Clock(stage) as alone:
        await asyncio.sleep(idle_s)
    async with _librdkafka(stage, topic, IDLE_PARTITIONS) as receive:
        await _one_by_one(stage, topic, receive, _BUSY)
        await asyncio.sleep(QUIET_S)
        with Clock(stage) as waiting:
            await asyncio.sleep(idle_s)
        await _one_by_one(stage, topic, receive, _BUSY)  # it was reading all the time
    without, with_it = (clock.nodes_cpu_s / clock.seconds * 100 for clock in (alone, waiting))
    extra = {"% without the consumer": without, "% with it": with_it}
    return Sample(1, waiting.seconds, {IDLE: max(0.0, with_it - without)}, extra=extra)


async def _quiet_topic(stage: Stage, partitions: int) -> str:
    name = f"read-{partitions}"
    config = TopicConfig(partitions=partitions, replication_factor=NODES)
    await stage.engine.create_topic(name, config, timeout=WAIT_S)
    await stage.engine.offsets(name, timeout=WAIT_S)  # every leader has answered
    return name


async def _one_by_one(stage: Stage, topic: str, receive: Receive, count: int) -> None:
    for number in range(count):
        value = b"%d" % number
        await stage.engine.publish(topic, value, key=_KEYS[number % _BUSY])
        if (received := await receive()) != value:
            raise WrongCount(f"Message {number} of {topic} has arrived as {received!r}.")


@contextlib.asynccontextmanager
async def _ours(stage: Stage, topic: str, _: int) -> AsyncIterator[Receive]:
    async with stage.engine.subscribe(topic, start="latest", timeout=WAIT_S) as subscriber:

        async def receive() -> Any:
            return next((message.payload for message in await subscriber.poll(1)), None)

        yield receive


@contextlib.asynccontextmanager
async def _librdkafka(stage: Stage, topic: str, partitions: int) -> AsyncIterator[Receive]:
    try:
        import confluent_kafka
    except ImportError as error:
        raise ConfigError("This scenario needs `pip install confluent-kafka`.") from error
    ends = await stage.engine.offsets(topic, timeout=WAIT_S)
    servers = ",".join(str(node.config.kafka_reached_at) for node in stage.nodes)
    settings = {"bootstrap.servers": servers, "group.id": topic, "enable.auto.commit": False}
    consumer = confluent_kafka.Consumer(settings)

    def next_value() -> Any:
        deadline = time.monotonic() + WAIT_S
        while time.monotonic() < deadline:
            if (message := consumer.poll(1.0)) is not None:
                return message.error() or message.value()
        return None

    try:
        consumer.assign(
            [
                confluent_kafka.TopicPartition(topic, number, ends[number].high_watermark)
                for number in range(partitions)
            ]
        )
        yield lambda: asyncio.to_thread(next_value)
    finally:
        await asyncio.to_thread(consumer.close)
