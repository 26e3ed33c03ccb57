"""Measures what many partitions cost, and whether other work on the machine causes elections.

Partitions are created, left idle and restarted, and lose a node. A partition is ready when its
leader serves and reports that all replicas hold what is committed.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import AsyncIterator, Callable, Collection
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.bench.failover import writing
from aegis_cluster.bench.figures import (
    CREATE_S,
    ELECTIONS,
    IDLE_CPU,
    READY_S,
    REELECTION_S,
    RSS_MB,
    Sample,
)  # fmt: skip
from aegis_cluster.bench.stage import NODES, largest_shard_mb, node_cpu_s
from aegis_cluster.client.admin.status import shard_status
from aegis_cluster.client.topics import TopicConfig
from aegis_cluster.errors import AegisError
from aegis_cluster.host import children
from aegis_cluster.node.local_cluster.node_files import ClusterOptions

if TYPE_CHECKING:
    from aegis_cluster.bench.stage import Stage
    from aegis_cluster.node.local_cluster.node_files import LocalNode

PARTITIONS: Final = 1_000
TOPIC: Final = "scale"
SETTLE_S: Final = 10.0
"""Time for all background work to end, and for idle partitions to stop their heartbeats."""
WAIT_S: Final = 180.0
_POLL_S: Final = 0.5
"""The pause between status requests, which cost CPU time with a thousand replicas."""


async def scale(stage: Stage, seconds: float) -> Sample:
    """Create the partitions, leave them idle for `seconds`, restart all nodes, kill one."""
    figures: dict[str, float] = {}
    extra: dict[str, float] = {}
    before_s = stage.nodes_cpu_s()
    start = time.perf_counter()
    config = TopicConfig(partitions=PARTITIONS, replication_factor=NODES)
    await stage.engine.create_topic(TOPIC, config, timeout=WAIT_S)
    await stage.engine.offsets(TOPIC, timeout=WAIT_S)  # every leader has answered
    figures[CREATE_S] = time.perf_counter() - start
    await until_ready(stage.nodes)
    await asyncio.sleep(SETTLE_S)
    extra["processor s a node, until all is quiet"] = (stage.nodes_cpu_s() - before_s) / NODES
    figures[IDLE_CPU] = await _idle_percent(stage, seconds)
    figures[RSS_MB] = largest_shard_mb(stage)
    start = await stage.restart()
    extra["s for up to return"] = time.perf_counter() - start
    await until_ready(stage.nodes)
    figures[READY_S] = time.perf_counter() - start
    extra["processor s a node, to ready"] = stage.nodes_cpu_s() / NODES
    await asyncio.sleep(SETTLE_S)
    figures[REELECTION_S], extra["leaders lost"] = await _kill_one(stage)
    await asyncio.to_thread(stage.cluster.up, ClusterOptions())
    return Sample(PARTITIONS, 1.0, figures, extra=extra)


async def _kill_one(stage: Stage) -> tuple[float, float]:
    """Seconds from the end of one node until all partitions have a leader; how many it had led."""
    victim, *others = reversed(stage.nodes)
    led = sum(_led(replica) for replica in (await _status(victim))["replicas"])
    start = time.perf_counter()
    await asyncio.to_thread(stage.cluster.kill, victim.name)
    await _until_all(others, _led, 0.1)
    return time.perf_counter() - start, led


async def _idle_percent(stage: Stage, seconds: float) -> float:
    """The share of a core that the busiest node uses, supervisor included."""
    before = [node_cpu_s(node) for node in stage.nodes]
    await asyncio.sleep(seconds)
    after = [node_cpu_s(node) for node in stage.nodes]
    return max(b - a for a, b in zip(before, after, strict=True)) / seconds * 100


async def calm(stage: Stage, seconds: float) -> Sample:
    """Count elections while writers run and other processes keep every core busy."""
    async with writing(stage), _burners():
        await until_ready(stage.nodes)
        before = await _terms(stage.nodes)
        await asyncio.sleep(seconds)
        after = await _terms(stage.nodes)
    elections = sum(after[log_id] - before[log_id] for log_id in before)
    return Sample(1, seconds, {ELECTIONS: float(elections)}, extra={"minutes": seconds / 60})


@contextlib.asynccontextmanager
async def _burners() -> AsyncIterator[None]:
    """Keep every core busy."""
    count = os.cpu_count() or 1
    burn = children.python_command("timeit", "while True: pass")
    running = [await children.start_async(burn) for _ in range(count)]
    try:
        yield
    finally:
        for burner in running:
            burner.kill()
        await asyncio.gather(*(burner.wait() for burner in running))


# The reports of nodes


async def _status(node: LocalNode) -> dict[str, Any]:
    return await shard_status(node.config.endpoint, WAIT_S)


def _led(replica: dict[str, Any]) -> bool:
    return bool(replica["serving"])


def _is_ready(replica: dict[str, Any]) -> bool:
    """Whether it leads, and all replicas of its partition hold what is committed."""
    voters = replica["voters"]
    return _led(replica) and set(replica["in_sync"]) == set(voters) and len(voters) == NODES


async def until_ready(nodes: Collection[LocalNode]) -> None:
    await _until_all(nodes, _is_ready, _POLL_S)


async def _until_all(
    nodes: Collection[LocalNode], holds: Callable[[dict[str, Any]], bool], poll_s: float
) -> None:
    """Ask all nodes until each partition has a replica of which `holds` is true."""
    async with asyncio.timeout(WAIT_S):
        while True:
            with contextlib.suppress(AegisError):
                statuses = await asyncio.gather(*map(_status, nodes))
                replicas = [replica for status in statuses for replica in status["replicas"]]
                if {r["group"] for r in replicas} == {r["group"] for r in replicas if holds(r)}:
                    return
            await asyncio.sleep(poll_s)


async def _terms(nodes: Collection[LocalNode]) -> dict[int, int]:
    """The newest term of each log."""
    terms: dict[int, int] = {}
    for node in nodes:
        for replica in (await _status(node))["replicas"]:
            terms[replica["group"]] = max(terms.get(replica["group"], 0), replica["term"])
    return terms
