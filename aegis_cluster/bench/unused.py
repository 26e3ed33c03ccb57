"""Measures what unused transactional ids, producers and groups cost.

A second cluster (`Stage`) gets all three kinds. Short runs then alternate between both clusters, so
that the machine's noise affects both figures.
"""

from __future__ import annotations

import asyncio
import statistics
import time
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.bench.figures import Sample, WrongCount
from aegis_cluster.bench.scale import WAIT_S, until_ready
from aegis_cluster.bench.stage import largest_shard_mb, running_stage
from aegis_cluster.client.admin.status import shard_status
from aegis_cluster.client.connection.coordinators import commit_positions
from aegis_cluster.ids import TopicPartition

if TYPE_CHECKING:
    from aegis_cluster.bench.stage import Stage

LATENCY: Final = "times the latency of publish in an empty cluster"
IDLE: Final = "times the CPU time of an empty cluster, idle"
COUNT: Final = 100_000
"""The number of each kind."""
PARTITIONS: Final = 24
TOPIC: Final = "unused"
AT_ONCE: Final = 200
TURNS: Final = 40
CALLS_PER_TURN: Final = 25
SETTLE_S: Final = 15.0
IDLE_S: Final = 30.0


async def beside_unused(empty: Stage, seconds: float) -> Sample:
    """Compare a cluster with `COUNT` of each kind to one with a single one."""
    directory = empty.directory / "old"
    directory.mkdir()
    async with running_stage(directory, empty.durability, PARTITIONS, probe=empty.probe) as old:
        stages = (empty, old)
        await _leave_behind(empty, 1)
        await _leave_behind(old, COUNT)
        await asyncio.sleep(SETTLE_S)
        before_s = [stage.nodes_cpu_s() for stage in stages]
        await asyncio.sleep(IDLE_S)
        empty_s, old_s = (s.nodes_cpu_s() - at for s, at in zip(stages, before_s, strict=True))
        turns = [[await _publish_ms(stage) for stage in stages] for _ in range(TURNS)]
        empty_ms, old_ms = map(statistics.median, zip(*turns, strict=True))
        extra = {
            "ms, empty": empty_ms,
            "% of a core for all nodes, empty": 100 * empty_s / IDLE_S,
            "MB per shard, empty": largest_shard_mb(empty),
            "MB per shard": largest_shard_mb(old),
        }
    return Sample(COUNT, seconds, {LATENCY: old_ms / empty_ms, IDLE: old_s / empty_s}, extra=extra)


async def _leave_behind(stage: Stage, count: int) -> None:
    """Run jobs that each leave a transactional id, a producer and a group."""
    engine = stage.engine
    await stage.make_topic(TOPIC, PARTITIONS)
    positions = {TopicPartition(TOPIC, 0): 0}
    logs = engine.cluster.metadata.logs_of(positions)

    async def job(number: int) -> None:
        name = f"job-{number}"
        async with engine.producer(transactional_id=name):
            pass
        async with engine.producer() as producer:
            await producer.send(TOPIC, b"x", key=name)
        await commit_positions(engine.cluster, name, positions, logs, engine.deadline(WAIT_S))

    await map_concurrently(job, range(count), AT_ONCE)
    await until_ready(stage.nodes)
    tables = (await shard_status(stage.nodes[0].config.endpoint, WAIT_S))["identity"]["tables"]
    producers = tables["producers_in_memory"] + tables["producers_on_disk"]
    if min(producers, tables["transactional_ids"], tables["groups"]) < count:
        raise WrongCount(f"{count} jobs have run, and a node has only {tables}.")


async def _publish_ms(stage: Stage) -> float:
    """The median latency of one turn, over all partitions."""
    times = []
    for number in range(CALLS_PER_TURN):
        start = time.perf_counter()
        await stage.engine.publish(TOPIC, b"x", key=str(number))
        times.append(time.perf_counter() - start)
    return 1_000 * statistics.median(times)
