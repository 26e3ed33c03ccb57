"""Measures what a new topic costs beside many others, and a request that creates a thousand.

What counts is the CPU time of the `Stage` with its gateways, and of the
clients. These follow the topics all the while: one of ours by a pattern, and a producer and a
group's member of Kafka.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.bench.figures import FAILED_TOPICS, IDLE_CPU, Sample
from aegis_cluster.bench.stage import NODES, Clock
from aegis_cluster.errors import ConfigError

if TYPE_CHECKING:
    from aegis_cluster.bench.stage import Stage

GROWTH: Final = "times the CPU time in an empty cluster"
PARTITIONS: Final = 10_000
TOPICS: Final = 1_000
"""The number of partitions that are topics of their own, which one request creates."""
MEASURED: Final = 60
REQUEST_S: Final = 5
QUIET_S: Final = 5.0
"""Time for background work to end, and for idle partitions to stop their heartbeats."""
LIMIT_S: Final = 600.0


async def new_topics(stage: Stage, seconds: float) -> Sample:
    """Create topics in an empty cluster and in a full one; watch that idle for `seconds`."""
    async with _connected(stage) as (admin, producer):
        await _cost_ms(stage, admin, producer, "warm", MEASURED // 10)
        empty_ms = await _cost_ms(stage, admin, producer, "early", MEASURED)
        start = time.perf_counter()
        failed = await _create(admin, [f"single-{number}" for number in range(TOPICS)])
        request_s = time.perf_counter() - start
        for number in range(PARTITIONS // TOPICS - 1):
            await stage.engine.create_topic(f"wide-{number}", partitions=TOPICS, timeout=LIMIT_S)
            await stage.engine.offsets(f"wide-{number}", timeout=LIMIT_S)
        await stage.engine.stats(timeout=LIMIT_S)  # every leader has answered
        await asyncio.sleep(QUIET_S)
        with Clock(stage) as idle:
            await asyncio.sleep(seconds)
        full_ms = await _cost_ms(stage, admin, producer, "late", MEASURED)
    extra = {
        "processor ms a topic, empty": empty_ms,
        "processor ms a topic, full": full_ms,
        "s for the request": request_s,
        IDLE_CPU: idle.nodes_cpu_s / idle.seconds / NODES * 100,
    }
    return Sample(MEASURED, 1.0, {GROWTH: full_ms / empty_ms, FAILED_TOPICS: failed}, extra=extra)


async def _cost_ms(stage: Stage, admin: Any, producer: Any, prefix: str, count: int) -> float:
    """The CPU time of a topic that is created and written to, by both clients in turn."""
    with Clock(stage) as clock:
        for number in range(count):
            name = f"{prefix}-{number}"
            if number % 2:
                await _create(admin, [name])
            else:
                await stage.engine.create_topic(name, timeout=LIMIT_S)
            await stage.engine.publish(name, b"first", timeout=LIMIT_S)
            producer.produce("steady", b"more")
            await asyncio.to_thread(producer.flush, LIMIT_S)
    return (clock.nodes_cpu_s + clock.client_cpu_s) / count * 1_000


async def _create(admin: Any, names: list[str]) -> int:
    """Create topics in one request. Returns how many have failed."""
    from confluent_kafka.cimpl import NewTopic

    new = [NewTopic(name, 1, NODES) for name in names]
    futures = admin.create_topics(new, operation_timeout=REQUEST_S, request_timeout=60).values()
    return await asyncio.to_thread(lambda: sum(done.exception() is not None for done in futures))


@contextlib.asynccontextmanager
async def _connected(stage: Stage) -> AsyncIterator[tuple[Any, Any]]:
    """Kafka clients for administration and for writing, while readers of both kinds run."""
    try:
        from confluent_kafka import Consumer, Producer
        from confluent_kafka.admin import AdminClient
    except ImportError as error:
        raise ConfigError("This scenario needs `pip install confluent-kafka`.") from error
    at: dict[str, Any] = {"bootstrap.servers": str(stage.nodes[0].config.kafka_reached_at)}
    await stage.make_topic("steady", NODES)
    at["log_level"] = 0
    member = Consumer({**at, "group.id": "steady", "group.protocol": "consumer"})
    with contextlib.closing(member):
        member.subscribe(["steady"])
        async with asyncio.timeout(LIMIT_S):
            while not member.assignment():
                await asyncio.to_thread(member.poll, 0.1)
        async with stage.engine.subscribe("stead?") as subscriber:
            await subscriber.poll(timeout=0.1)
            yield AdminClient(at), Producer(at)
