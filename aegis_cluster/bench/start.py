"""Measures the start of a node whose partitions have many single messages.

What counts is the CPU time of all its processes, until every partition answers.
"""

from __future__ import annotations

import asyncio
import statistics
from typing import TYPE_CHECKING, Final

from aegis_cluster.bench.figures import FSYNC, Sample, WrongCount
from aegis_cluster.bench.stage import key_for, running_stage
from aegis_cluster.node.local_cluster.node_files import ClusterOptions

if TYPE_CHECKING:
    from aegis_cluster.bench.stage import Stage

AFTER_STOP: Final = "times the CPU time with empty ones, after a stop"
AFTER_KILL: Final = "times the CPU time with empty ones, after a kill"
PARTITIONS: Final = 300
MESSAGES: Final = 5_000
"""In each partition. A tenth more are written between the stop and the kill."""
TOPIC: Final = "start"
WAIT_S: Final = 180.0


async def start(stage: Stage, seconds: float) -> Sample:
    """Start one more node: empty, after a stop, and after a kill. `seconds` has no effect."""
    directory = stage.directory / "start"
    async with running_stage(directory, FSYNC, PARTITIONS, probe=stage.probe, nodes=1) as node:
        await node.make_topic(TOPIC)
        empty_s = statistics.median([await _start_s(node, 0) for _ in range(3)])
        await _write(node, MESSAGES)
        stopped_s = await _start_s(node, MESSAGES)
        await _write(node, MESSAGES // 10)
        killed_s = await _start_s(node, MESSAGES + MESSAGES // 10, is_killed=True)
    figures = {AFTER_STOP: stopped_s / empty_s, AFTER_KILL: killed_s / empty_s}
    extra = {"processor s with empty partitions": empty_s}
    return Sample(PARTITIONS * MESSAGES, stopped_s, figures, extra=extra)


async def _write(node: Stage, messages: int) -> None:
    """Give each partition these messages in turns, each in a batch of its own."""
    keys = [key_for(number, PARTITIONS) for number in range(PARTITIONS)]
    async with node.engine.producer(batch_size=1) as producer:
        for number in range(messages):
            for key in keys:
                await producer.send(TOPIC, {"order": number}, key=key)
            if number % 4 == 0:
                await producer.flush(timeout=WAIT_S)


async def _start_s(node: Stage, messages: int, *, is_killed: bool = False) -> float:
    if is_killed:
        await asyncio.to_thread(node.cluster.kill, node.nodes[0].name)
        await asyncio.to_thread(node.cluster.up, ClusterOptions())
    else:
        await node.restart()
    offsets = await node.engine.offsets(TOPIC, timeout=WAIT_S)
    spent_s = node.nodes_cpu_s()
    if (found := {ends.high_watermark for ends in offsets.values()}) != {messages}:
        raise WrongCount(f"Each partition got {messages} messages, and they have {found}.")
    return spent_s
