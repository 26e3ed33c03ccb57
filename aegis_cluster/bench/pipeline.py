"""Measures the cost of exactly once: the same pipeline runs with and without transactions.

Both read a topic in a group and publish every message to another topic, a thousand at a time. Both
take turns in one run on the `Stage`, so that other work on the machine
affects both.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import AsyncGenerator
from typing import TYPE_CHECKING, Final

from aegis_cluster.bench.data_path import SMALL, sample_of, values_of
from aegis_cluster.bench.figures import RECORDS_S, SHARE, Sample, WrongCount
from aegis_cluster.bench.stage import Clock, Stage
from aegis_cluster.client.message import Message, Offset
from aegis_cluster.client.publish.producer import ProducerConfig
from aegis_cluster.client.read.subscribe_config import DeliveryMode, SubscribeConfig

if TYPE_CHECKING:
    from aegis_cluster.client.message import ReceivedMessage
    from aegis_cluster.client.read.subscriber import Subscriber

PER_COMMIT: Final = 1_000
ROUNDS: Final = 3
RECORDS: Final = 400_000
SOURCE: Final = "bench-pipeline"

_NUMBERS = itertools.count()


async def fill(stage: Stage) -> None:
    """Fill the topic that both pipelines read."""
    await stage.make_topic(SOURCE)
    values = values_of(SMALL)
    for _ in range(RECORDS // len(values)):
        await stage.engine.publish_many(SOURCE, values, keys=map(str, range(len(values))))


async def exactly_once(stage: Stage, seconds: float) -> Sample:
    rates: dict[DeliveryMode, list[float]] = {
        DeliveryMode.AT_LEAST_ONCE: [],
        DeliveryMode.EXACTLY_ONCE: [],
    }
    count = 0
    async with stage.topic() as topic:
        with Clock(stage) as clock:
            for _ in range(ROUNDS):
                for mode, measured in rates.items():
                    handled, took = await _pipeline(stage, topic, mode, seconds / ROUNDS / 2)
                    measured.append(handled / took)
                    count += handled
    plain, once = (max(measured) for measured in rates.values())
    figures = {RECORDS_S: once, SHARE: 100 * once / plain}
    return sample_of(clock, count, figures, at_least_once=plain)


async def _pipeline(
    stage: Stage, topic: str, mode: DeliveryMode, seconds: float
) -> tuple[int, float]:
    """Run one pipeline; return the number of messages, and the seconds that they took."""
    number = next(_NUMBERS)
    config = SubscribeConfig(
        group_id=f"bench-pipeline-{number}",
        start=Offset.EARLIEST,
        delivery_mode=mode,
        ack_mode="manual",
        max_poll_records=PER_COMMIT,
    )
    pipeline = _in_transactions if mode is DeliveryMode.EXACTLY_ONCE else _plainly
    async with stage.engine.subscribe(SOURCE, config) as subscriber:
        steps = pipeline(stage, subscriber, topic, f"bench-pipeline-{number}")
        await anext(steps)  # the first step includes the set-up
        begin = time.perf_counter()
        handled = 0
        while time.perf_counter() - begin < seconds and handled < RECORDS // 2:
            handled += await anext(steps)
        took = time.perf_counter() - begin
        await steps.aclose()
    if handled == 0:
        raise WrongCount("Nothing was handled in a whole run.")
    return handled, took


async def _in_transactions(
    stage: Stage, subscriber: Subscriber, topic: str, name: str
) -> AsyncGenerator[int]:
    async with stage.engine.producer(ProducerConfig(transactional_id=name)) as producer:
        while True:
            count = 0
            async with producer.transaction(subscriber) as tx:
                while count < PER_COMMIT:
                    for message in (messages := await subscriber.poll(PER_COMMIT - count)):
                        await tx.send(topic, _next(message))
                    count += len(messages)
                await tx.send_offsets(subscriber)
            yield count


async def _plainly(stage: Stage, subscriber: Subscriber, topic: str, _: str) -> AsyncGenerator[int]:
    async with stage.engine.producer() as producer:
        while True:
            handled: list[ReceivedMessage] = []
            while len(handled) < PER_COMMIT:
                messages = await subscriber.poll(PER_COMMIT - len(handled))
                for message in messages:
                    await producer.send(topic, _next(message))
                handled += messages
            await producer.flush()
            for message in handled:
                await message.ack()
            await subscriber.commit()
            yield len(handled)


def _next(message: ReceivedMessage) -> Message:
    return Message(key=message.key, payload=message.payload)
