"""Measures how the cost of compaction grows with the number of keys.

Each key is written twice to one partition, which then becomes a compacted one. So every replica
does all the work in one pass. What counts is the CPU time of the processes that compact, in the
`Stage`. A node's `family` is its process tree.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from aegis_cluster.bench.data_path import EARLIEST
from aegis_cluster.bench.figures import Sample, WrongCount
from aegis_cluster.bench.stage import NODES, family
from aegis_cluster.client.admin.status import shard_status

if TYPE_CHECKING:
    from aegis_cluster.bench.stage import Stage

GROWTH: Final = "times the CPU time of 200,000 keys"
FEW: Final = 200_000
MANY: Final = 2_000_000
CHUNK: Final = 20_000
LIMIT_S: Final = 900.0
_POLL_S: Final = 0.5


async def compaction(stage: Stage, seconds: float) -> Sample:
    """Compact both numbers of keys once; `seconds` has no effect."""
    few_s, many_s = [await _cost_s(stage, keys) for keys in (FEW, MANY)]
    extra = {"processor s a node, few keys": few_s, "processor s a node, many keys": many_s}
    return Sample(2 * MANY, many_s, {GROWTH: many_s / few_s}, 0.0, NODES * many_s, extra)


async def _cost_s(stage: Stage, keys: int) -> float:
    engine = stage.engine
    async with asyncio.timeout(LIMIT_S), stage.topic(1) as topic:
        for value in (b"replaced", b"the last"):
            for start in range(0, keys, CHUNK):
                names = [f"{number:08}" for number in range(start, start + CHUNK)]
                await engine.publish_many(topic, [value] * CHUNK, keys=names)
        before_s = _children_cpu_s(stage)
        await engine.alter_topic(topic, cleanup="compact")
        while await _compacted_to(stage, topic) < 2 * keys:
            await engine.publish(topic, b"", key="more")  # the next record ends the segment
            await asyncio.sleep(_POLL_S)
        cost_s = (_children_cpu_s(stage) - before_s) / NODES
        async with engine.subscribe(topic, EARLIEST) as subscriber:
            first = await anext(aiter(subscriber))
        if first.offset != keys:
            raise WrongCount(f"{keys} records were replaced, and {first.offset} removed.")
    return cost_s


async def _compacted_to(stage: Stage, topic: str) -> int:
    """The offset up to which all replicas are compacted."""
    statuses = [await shard_status(node.config.endpoint, LIMIT_S) for node in stage.nodes]
    return min(
        int((replica["compaction"] or {}).get("compacted_to", 0))
        for status in statuses
        for replica in status["replicas"]
        if replica["topic"] == topic
    )


def _children_cpu_s(stage: Stage) -> float:
    """User and system time of the processes that the nodes have started, and that have ended."""
    times = [process.cpu_times() for node in stage.nodes for process in family(node)]
    return sum(spent.children_user + spent.children_system for spent in times)
