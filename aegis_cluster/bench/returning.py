"""Measures how much the leaders read for a node that returns after it has missed many writes."""

from __future__ import annotations

import asyncio
import os
from typing import TYPE_CHECKING, Final

import psutil

from aegis_cluster.bench.figures import BEHIND_S, Sample
from aegis_cluster.bench.scale import until_ready
from aegis_cluster.bench.stage import family
from aegis_cluster.node.local_cluster.node_files import ClusterOptions

if TYPE_CHECKING:
    from aegis_cluster.bench.stage import Stage
    from aegis_cluster.node.local_cluster.node_files import LocalNode

COUNTS_READS: Final = psutil.LINUX
"""Other systems do not count what a process reads from the page cache."""
READ: Final = "times its data is read"
PARTITIONS: Final = 120
MESSAGE_BYTES: Final = 10_000
MESSAGES: Final = 60_000
QUIET_S: Final = 5.0
"""Time for the checkpoints of the writes."""
LIMIT_S: Final = 300.0


async def returning_node(stage: Stage, seconds: float) -> Sample:
    """Write while one node is down, and start it again; `seconds` has no effect."""
    *others, absent = stage.nodes
    value = os.urandom(MESSAGE_BYTES)
    async with stage.topic(PARTITIONS) as topic:
        await until_ready(stage.nodes)
        await asyncio.to_thread(stage.cluster.kill, absent.name)
        keys = map(str, range(MESSAGES))
        await stage.engine.publish_many(topic, [value] * MESSAGES, keys, timeout=LIMIT_S)
        await asyncio.sleep(QUIET_S)
        before = _read_bytes(others)
        start = asyncio.get_running_loop().time()
        await asyncio.to_thread(stage.cluster.up, ClusterOptions())
        await until_ready(stage.nodes)
        took_s = asyncio.get_running_loop().time() - start
        read = _read_bytes(others) - before
    figures = {READ: read / (MESSAGES * MESSAGE_BYTES)} if COUNTS_READS else {}
    return Sample(MESSAGES, took_s, figures, extra={BEHIND_S: took_s})


def _read_bytes(nodes: list[LocalNode]) -> int:
    processes = [process for node in nodes for process in family(node)]
    return sum(process.io_counters().read_chars for process in processes if COUNTS_READS)
