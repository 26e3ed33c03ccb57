"""A tiered topic beside a local one, with a store that delays each request.

Then a node is started and replaced, with some history and with ten times as much.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import statistics
import time
from typing import TYPE_CHECKING, Final, NamedTuple
from unittest import mock

from aegis_cluster import Offset
from aegis_cluster.bench.failover import leaders_when_in_sync
from aegis_cluster.bench.stage import family
from aegis_cluster.client.admin.status import topics_status
from aegis_cluster.errors import ConfigError
from aegis_cluster.node.local_cluster.free_ports import free_base_port
from aegis_cluster.node.local_cluster.node_files import ClusterOptions
from chaos.servers.minio_server import BUCKET, MINIO, MinioServer, environment_for
from tools.benchmarks import load, ours
from tools.benchmarks.later import LIMIT_S, Figure
from tools.benchmarks.slow_store import DELAY_S, SlowStore

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Sequence
    from pathlib import Path

RECORDS: Final = 1_500_000
"""Of one turn, and of the shorter history."""
LONGER: Final = 10
PARTITIONS: Final = 3
LOCAL_SIZE: Final = "16MB"
SEEKS: Final = 6
_POLL_S: Final = 0.2


@contextlib.asynccontextmanager
async def _tiered(place: Path, store: SlowStore) -> AsyncIterator[ours.Ours]:
    """Run three nodes with this store."""
    names = (name for name in os.environ if not name.startswith("AWS_"))
    kept = {name: os.environ[name] for name in names if not name.upper().endswith("_PROXY")}
    await asyncio.to_thread(place.mkdir)
    with mock.patch.dict(os.environ, kept | environment_for(store.port), clear=True):
        async with ours.running(place, synced=True) as system:
            wanted = ClusterOptions(remote_storage=f"s3://{BUCKET}/bench")
            await asyncio.to_thread(system.stage.cluster.up, wanted)
            yield system


class NodeCosts(NamedTuple):
    start_s: float
    memory_mb: float
    replacement_s: float


async def figures(
    place: Path, rounds: int, notify: Callable[[str], None], records: int = RECORDS
) -> list[Figure]:
    if not MINIO.exists():
        raise ConfigError("This needs MinIO, which `./tools/test databases --install` installs.")
    times = max(1, records // len(load.real()))
    with SlowStore(0) as store:
        async with _tiered(place / "memory", store) as system:
            found = await _rates(system, "a bucket in memory", times, rounds, notify)
    port = free_base_port(1) + 1  # the base port itself reserves the block
    with MinioServer(place / "store", port), SlowStore(port) as store:
        async with _tiered(place / "minio", store) as system:
            found += await _rates(system, "MinIO", times, rounds, notify)
            return found + await _history(system, store, times, notify)


async def _rates(
    system: ours.Ours, store: str, times: int, rounds: int, notify: Callable[[str], None]
) -> list[Figure]:
    records = load.real()
    count = times * len(records)
    writes: dict[str, list[float]] = {"local": [], "tiered": []}
    reads: dict[str, list[float]] = {"local": [], "tiered": []}
    for _ in range(rounds):
        for topic, write_rates in writes.items():
            await system.create(topic, PARTITIONS)
            if topic == "tiered":
                await system.stage.engine.alter_topic(topic, local_retention="1d")
            write_rates.append(await _write(system, topic, times))
            if topic == "tiered":
                await system.stage.engine.alter_topic(topic, local_retention="1s")
                await _until_uploaded(system, topic, local_bytes=100_000)
            sizes = system.read(topic, count)
            reads[topic].append(await load.reading_rate(sizes, count, times * records.size))
            notify(
                f"{topic}: {write_rates[-1]:,.0f} writes, {reads[topic][-1]:,.0f} reads a second"
            )
            await system.delete(topic)
    return [
        _ratio(f"writing while uploads run, {store}", writes, 0.85),
        _ratio(f"reading, {store}", reads, 0.7),
    ]


def _ratio(what: str, rates: dict[str, list[float]], goal: float) -> Figure:
    medians = {topic: statistics.median(some) for topic, some in rates.items()}
    ratio = medians["tiered"] / medians["local"]
    return Figure(f"tiered ÷ local, {what}", ratio, goal, False, medians)


async def _write(system: ours.Ours, topic: str, times: int) -> float:
    records = load.real()
    began = time.perf_counter()
    for _ in range(times):
        await system.writers["calls"](topic, records)
    await system.flush()
    return times * len(records) / (time.perf_counter() - began)


async def _until_uploaded(system: ours.Ours, topic: str, local_bytes: int) -> None:
    cluster = system.stage.engine.cluster
    async with asyncio.timeout(LIMIT_S):
        while True:
            topics = await topics_status(cluster, cluster.deadline_in(LIMIT_S))
            partitions = next(each for each in topics if each["name"] == topic)["partitions"]
            if all(row["bytes"] is not None and row["bytes"] < local_bytes for row in partitions):
                return
            await asyncio.sleep(_POLL_S)


async def _history(
    system: ours.Ours, store: SlowStore, times: int, notify: Callable[[str], None]
) -> list[Figure]:
    topic = "history"
    await system.create(topic, 1)
    await system.stage.engine.alter_topic(topic, local_retention_bytes=LOCAL_SIZE)
    costs = []
    for more in (times, (LONGER - 1) * times):
        await _write(system, topic, more)
        await _until_uploaded(system, topic, local_bytes=24_000_000)
        costs.append(_medians([await _node_costs(system, topic) for _ in range(3)]))
        notify(f"{await system.stored(topic):,} records: {costs[-1]}")
    requests = await _requests_of_seeks(system, store, topic)
    titles = ("a node's start", "its memory", "its replacement")
    return [
        Figure("requests for the first record of a seek", max(requests), 4, True, {}),
        *(
            Figure(f"{LONGER} times the history, {title}", long / short, 1.5, True, parts)
            for title, short, long in zip(titles, *costs, strict=True)
            for parts in [{"short": short, "long": long}]
        ),
    ]


def _medians(costs: Sequence[NodeCosts]) -> NodeCosts:
    return NodeCosts(*map(statistics.median, zip(*costs, strict=True)))


async def _node_costs(system: ours.Ours, topic: str) -> NodeCosts:
    stage = system.stage
    node = stage.nodes[-1]

    async def seconds_until_in_sync() -> float:
        began = time.perf_counter()
        await system.restart()
        await leaders_when_in_sync(stage, topic)
        return time.perf_counter() - began

    await asyncio.to_thread(stage.cluster.stop, node.name)
    start_s = await seconds_until_in_sync()
    memory_mb = sum(process.memory_info().rss for process in family(node)) / 1e6
    await asyncio.to_thread(stage.cluster.stop, node.name)
    shutil.rmtree(node.config.data)
    return NodeCosts(start_s, memory_mb, await seconds_until_in_sync())


async def _requests_of_seeks(system: ours.Ours, store: SlowStore, topic: str) -> list[int]:
    """No node has read these records before."""
    engine = system.stage.engine
    end = (await engine.offsets(topic))[0].high_watermark
    requests = []
    for number in range(SEEKS):
        await asyncio.sleep(20 * DELAY_S)  # what the last reader has asked for ends meanwhile
        before = store.count_ranges()
        start = Offset.at(end * number // SEEKS)
        async with engine.subscribe(topic, start=start) as reader:
            await anext(reader)
            requests.append(store.count_ranges() - before)
    return requests
