"""Read, send on, commit: with our client, and with confluent-kafka's transactions.

In each turn a new group passes the same topic on, with one call for each record. The clock starts
after the first transaction, which includes the set-up.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from contextlib import aclosing, asynccontextmanager, closing
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import confluent_kafka

from aegis_cluster import DeliveryMode, Offset, ProducerConfig, SubscribeConfig
from aegis_cluster.bench.data_path import SMALL, values_of
from tools.benchmarks.kafka import CONSUMER, PRODUCER, START_S
from tools.benchmarks.system import check, new_name, new_topic, rate_since

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable

    from tools.benchmarks.kafka import Kafka
    from tools.benchmarks.ours import Ours
    from tools.benchmarks.system import Figures, Work

    Commits = AsyncGenerator[None]

PER_COMMIT: Final = 1_000
COMMITS: Final = 60
"""For each second of a turn."""


async def _our_commits(system: Ours, source: str, sink: str, name: str) -> Commits:
    config = SubscribeConfig(
        group_id=name,
        start=Offset.EARLIEST,
        delivery_mode=DeliveryMode.EXACTLY_ONCE,
        max_poll_records=PER_COMMIT,
    )
    async with (
        system.stage.engine.producer(ProducerConfig(transactional_id=name)) as producer,
        system.stage.engine.subscribe(source, config) as subscriber,
    ):
        while True:
            left = PER_COMMIT
            async with producer.transaction(subscriber) as tx:
                while left:
                    for message in (messages := await subscriber.poll(left)):
                        tx.post(sink, message.payload, key=message.key)
                    left -= len(messages)
                await tx.send_offsets(subscriber)
            yield


async def _confluent_commits(kafka: Kafka, source: str, sink: str, name: str) -> Commits:
    # Kafka refuses a transaction until the last one's markers are written, so retries are quick.
    quick = {"retry.backoff.ms": 1, "socket.nagle.disable": True, "transactional.id": name}
    producer = confluent_kafka.Producer({**kafka.at, **PRODUCER, **quick})
    producer.init_transactions(START_S)
    producer.list_topics(sink, START_S)
    group = {"group.id": name, "auto.offset.reset": "earliest"}
    with closing(confluent_kafka.Consumer({**kafka.at, **CONSUMER, **group})) as consumer:
        consumer.subscribe([source])
        while True:
            left = PER_COMMIT
            producer.begin_transaction()
            while left:
                for message in (messages := consumer.consume(left, 1.0)):
                    producer.produce(sink, message.value(), message.key())
                left -= len(messages)
                await asyncio.sleep(0)
            positions = consumer.position(consumer.assignment())
            producer.send_offsets_to_transaction(positions, consumer.consumer_group_metadata())
            producer.commit_transaction()
            yield


@asynccontextmanager
async def _work(
    pipeline: Callable[[Any, str, str, str], Commits], system: Ours | Kafka, seconds: float
) -> Work:
    count, turns = max(1, round(COMMITS * seconds)), 0
    values = values_of(SMALL, (1 + count) * PER_COMMIT)
    keys = [str(number) for number in range(len(values))]

    async def turn() -> Figures:
        nonlocal turns
        turns += 1
        async with aclosing(pipeline(system, source, sink, new_name())) as commits:
            await anext(commits)
            begun = time.perf_counter()
            for _ in range(count):
                await anext(commits)
            return rate_since(begun, count * PER_COMMIT)

    async with new_topic(system) as source, new_topic(system) as sink:
        await system.write_keyed(source, keys, values)
        yield turn
        times = Counter([(key, value) async for key, value, _ in system.committed(sink)])
        right = sum(times[record] == turns for record in zip(keys, values, strict=True))
        check("records that each turn has passed on once", right, len(keys))
        check("different records", len(times), len(keys))


ours, confluent = partial(_work, _our_commits), partial(_work, _confluent_commits)
