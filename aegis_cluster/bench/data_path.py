"""Scenarios of the data path: writing in bulk and one by one, latency, reading, many partitions.

They run on the `Stage`. Every run that writes reads everything back at its
end, and fails if the counts differ.
"""

from __future__ import annotations

import asyncio
import math
import random
import statistics
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.bench.figures import (
    MB_S,
    P50_MS,
    P99_MS,
    RECORDS_S,
    Sample,
    WrongCount,
)
from aegis_cluster.bench.machine import PER_REPLICA, disk_per_replica
from aegis_cluster.bench.stage import NODES, Clock, Stage
from aegis_cluster.client.message import Message, Offset
from aegis_cluster.client.read.subscribe_config import SubscribeConfig
from aegis_cluster.limits import KIB
from aegis_cluster.wire.partitioner import partition_for

if TYPE_CHECKING:
    from aegis_cluster.client.read.subscriber import Subscriber

SMALL: Final = 100
LARGE: Final = KIB
POOL: Final = 20_000
"""The number of different values; each call of `publish_many` sends all of them."""
CALLS: Final = 2
"""Concurrent calls of `publish_many`: one is encoded while another one is sent."""
READ_TOPIC: Final = "bench-read"
READ_RECORDS: Final = 4_000_000
"""The size of the topic that the read scenarios read: more than a broker process keeps in memory.
"""
MANY_PARTITIONS: Final = 300
WINDOW: Final = 16
"""Concurrent batches when they go round-robin over partitions."""
CHECK_SECONDS: Final = 120.0
ROUND_SECONDS: Final = 1.0

EARLIEST: Final = SubscribeConfig(start=Offset.EARLIEST)


def values_of(size: int, count: int = POOL) -> list[bytes]:
    """Random bytes, the same in every run."""
    rng = random.Random(7)
    return [rng.randbytes(size) for _ in range(count)]


def sample_of(clock: Clock, records: int, figures: dict[str, float], **extra: float) -> Sample:
    return Sample(
        records, clock.seconds, figures, clock.client_cpu_s, clock.nodes_cpu_s, dict(extra)
    )


async def check_count(stage: Stage, topic: str, acknowledged: int) -> None:
    """Read the topic back. Raises `WrongCount` unless it holds what was acknowledged."""
    offsets = await stage.engine.offsets(topic)
    ends = {partition: bounds.high_watermark for partition, bounds in offsets.items()}
    if sum(ends.values()) != acknowledged:
        raise WrongCount(f"{acknowledged} records acknowledged, {sum(ends.values())} stored.")
    read = 0
    async with asyncio.timeout(CHECK_SECONDS):
        async with stage.engine.subscribe(topic, EARLIEST) as subscriber:
            async for batch in subscriber.batches():
                read += len(batch)
                if read >= acknowledged:
                    break
    if read != acknowledged:
        raise WrongCount(f"{acknowledged} records acknowledged, {read} read back.")


# Writing


async def _publish_for(stage: Stage, topic: str, values: Sequence[Any], seconds: float) -> int:
    """Call `publish_many` until the time is over; return how many records were acknowledged."""
    end = time.perf_counter() + seconds
    acknowledged = 0

    async def publish() -> None:
        nonlocal acknowledged
        while time.perf_counter() < end:
            receipts = await stage.engine.publish_many(topic, values)
            acknowledged += sum(receipt.count for receipt in receipts)

    await asyncio.gather(*(publish() for _ in range(CALLS)))
    return acknowledged


async def publish_many(stage: Stage, seconds: float) -> Sample:
    values = values_of(SMALL)
    async with stage.topic() as topic:
        await stage.engine.publish_many(topic, values)
        with Clock(stage) as clock:
            count = await _publish_for(stage, topic, values, seconds)
        await check_count(stage, topic, count + len(values))
    return sample_of(clock, count, _rates(count / clock.seconds, SMALL))


async def publish_large(stage: Stage, seconds: float) -> Sample:
    """Alternate with plain file writers, because a disk's rate changes from second to second."""
    values = values_of(LARGE, 4_000)
    rounds = math.ceil(seconds / ROUND_SECONDS)
    round_s = seconds / rounds
    clock = Clock(stage)
    count = 0
    disk = []
    async with stage.topic() as topic:
        await stage.engine.publish_many(topic, values)
        for _ in range(rounds):
            disk.append(await asyncio.to_thread(disk_per_replica, stage.directory, round_s))
            with clock:
                count += await _publish_for(stage, topic, values, round_s)
        await check_count(stage, topic, count + len(values))
    sample = sample_of(clock, count, _rates(count / clock.seconds, LARGE))
    # The upper bound: the MB/s that the disk takes from each of three replicas.
    return replace(sample, limits={PER_REPLICA: statistics.mean(disk)})


def _rates(records_s: float, size: int) -> dict[str, float]:
    return {RECORDS_S: records_s, MB_S: records_s * size / 1e6}


async def send_one_by_one(stage: Stage, seconds: float) -> Sample:
    """`await producer.send(…)` for every record, then one flush. The time includes the flush."""
    messages = [Message(payload=value) for value in values_of(SMALL)]
    async with stage.topic() as topic, stage.engine.producer() as producer:
        await producer.send(topic, messages[0])
        await producer.flush()
        count = 0
        with Clock(stage) as clock:
            end = time.perf_counter() + seconds
            while time.perf_counter() < end:
                for message in messages[:1_000]:
                    await producer.send(topic, message)
                count += 1_000
            await producer.flush()
        await check_count(stage, topic, count + 1)
    return sample_of(clock, count, {RECORDS_S: count / clock.seconds})


async def post_one_by_one(stage: Stage, seconds: float) -> Sample:
    """`producer.post(…)` for every record, a `drain` after every 1,000, then one flush."""
    values = values_of(SMALL)
    async with stage.topic() as topic, stage.engine.producer() as producer:
        producer.post(topic, values[0])
        await producer.flush()
        count = 0
        with Clock(stage) as clock:
            end = time.perf_counter() + seconds
            while time.perf_counter() < end:
                for value in values[:1_000]:
                    producer.post(topic, value)
                await producer.drain()
                count += 1_000
            await producer.flush()
        await check_count(stage, topic, count + 1)
    return sample_of(clock, count, {RECORDS_S: count / clock.seconds})


async def one_at_a_time(stage: Stage, seconds: float) -> Sample:
    """Send each record when the one before is acknowledged."""
    took: list[float] = []
    messages = [Message(payload=value) for value in values_of(SMALL, 1_000)]
    async with stage.topic(1) as topic:
        for message in messages[:100]:
            await stage.engine.publish(topic, message)
        with Clock(stage) as clock:
            end = time.perf_counter() + seconds
            while (before := time.perf_counter()) < end:
                await stage.engine.publish(topic, messages[len(took) % len(messages)])
                took.append(time.perf_counter() - before)
        await check_count(stage, topic, len(took) + 100)
    return sample_of(clock, len(took), latencies(took))


async def many_partitions(stage: Stage, seconds: float) -> Sample:
    """Single batches of 1 KB, round-robin over 300 partitions, and the same over three.

    The extra figures show the syncs per second of both, which must not grow with the partitions.
    """
    few = await _round_robin(stage, NODES, seconds / 2)
    many = await _round_robin(stage, MANY_PARTITIONS, seconds)
    many.extra["syncs/s"] = many.extra.pop("syncs_s")
    many.extra["syncs/s, 3 partitions"] = few.extra["syncs_s"]
    many.extra["p50 ms, 3 partitions"] = few.figures[P50_MS]
    return many


async def _round_robin(stage: Stage, partitions: int, seconds: float) -> Sample:
    keys = keys_of(partitions)
    value = values_of(LARGE - 100, 1)[0]
    took: list[float] = []
    async with stage.topic(partitions) as topic:
        messages = [Message(key=key, payload=value) for key in keys]
        for start in range(0, partitions, WINDOW):
            first = messages[start : start + WINDOW]
            await asyncio.gather(*(stage.engine.publish(topic, message) for message in first))
        syncs = -await stage.syncs()
        with Clock(stage) as clock:
            end = time.perf_counter() + seconds

            async def publish(index: int) -> None:
                while (before := time.perf_counter()) < end:
                    await stage.engine.publish(topic, messages[index % partitions])
                    took.append(time.perf_counter() - before)
                    index += WINDOW

            await asyncio.gather(*(publish(index) for index in range(WINDOW)))
        syncs += await stage.syncs()
        await check_count(stage, topic, len(took) + partitions)
    rate = len(took) / clock.seconds
    figures = {**latencies(took), RECORDS_S: rate}
    return sample_of(clock, len(took), figures, syncs_s=syncs / clock.seconds, batches_s=rate)


def keys_of(partitions: int) -> list[str]:
    """One key for each partition, in their order."""
    keys: dict[int, str] = {}
    number = 0
    while len(keys) < partitions:
        key = f"key-{number}"
        keys.setdefault(partition_for(key.encode(), partitions), key)
        number += 1
    return [keys[partition] for partition in range(partitions)]


def latencies(took: list[float]) -> dict[str, float]:
    """The p50 and p99 of these times, converted from seconds to milliseconds."""
    if not took:
        raise WrongCount("Nothing was acknowledged in the whole run.")
    ordered = sorted(took)
    at = {P50_MS: 0.50, P99_MS: 0.99}
    return {unit: ordered[int(len(ordered) * share)] * 1000 for unit, share in at.items()}


# Reading


async def fill(stage: Stage) -> None:
    """Fill the topic for the read scenarios, once."""
    if READ_TOPIC in await stage.engine.list_topics():
        return
    await stage.make_topic(READ_TOPIC)
    values = values_of(SMALL)
    for _ in range(READ_RECORDS // POOL // 10):
        await stage.engine.publish_many(READ_TOPIC, values * 10)


async def read_batches(stage: Stage, seconds: float) -> Sample:
    """Read the topic with `subscriber.batches()`, as often as the time allows."""

    async def read(subscriber: Subscriber, end: float) -> int:
        count = 0
        async for batch in subscriber.batches():
            count += len(batch.values)
            if count >= READ_RECORDS or time.perf_counter() > end:
                break
        return count

    return await _read(stage, seconds, read)


async def read_messages(stage: Stage, seconds: float) -> Sample:
    """Read the topic with `async for message in subscriber`, and look at each payload."""

    async def read(subscriber: Subscriber, end: float) -> int:
        count = size = 0
        async for message in subscriber:
            size += len(message.payload)
            count += 1
            if count == READ_RECORDS or (count % 10_000 == 0 and time.perf_counter() > end):
                break
        if size != count * SMALL:
            raise WrongCount(f"{count} messages have {size} bytes.")
        return count

    return await _read(stage, seconds, read)


async def _read(
    stage: Stage, seconds: float, read: Callable[[Subscriber, float], Awaitable[int]]
) -> Sample:
    """Read the topic until the time is over.

    read: returns the number of records that it read.
    """
    total = 0
    with Clock(stage) as clock:
        end = time.perf_counter() + seconds
        while time.perf_counter() < end:
            async with stage.engine.subscribe(READ_TOPIC, EARLIEST) as subscriber:
                total += await read(subscriber, end)
    return sample_of(clock, total, {RECORDS_S: total / clock.seconds})
