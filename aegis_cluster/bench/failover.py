"""Measures how long writes pause when a leader is killed or frozen, or a node is restarted.

In the `Stage`, one writer for each partition sends one message after
another. The figure is the longest time without an acknowledgement after the fault. Each trial
starts with all replicas in sync, so that it does not measure the recovery from the trial before.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.concurrency.tasks import background_tasks
from aegis_cluster.bench.data_path import keys_of
from aegis_cluster.client.message import Message
from aegis_cluster.errors import AegisError, NotReady, OutcomeUnknown, Refused
from aegis_cluster.host import system
from aegis_cluster.node.directory.run_file import running_process
from aegis_cluster.node.local_cluster.node_files import bootstrap_of

if TYPE_CHECKING:
    from aegis_cluster.bench.stage import Stage

WHOLE_S: Final = 60.0
"""The longest wait for writes to resume, or for all replicas to be in sync."""
WRITES_AFTER: Final = 20
"""A trial ends after this number of acknowledged writes."""
_POLL_S: Final = 0.02
_STATUS_TIMEOUT_S: Final = 5.0


async def kill_leader(stage: Stage, trials: int = 20) -> list[float]:
    """Seconds without an acknowledgement after `kill -9` of the leader's node, one per trial."""
    return await _signal_trials(stage, trials, "SIGKILL")


async def pause_leader(stage: Stage, trials: int = 5) -> list[float]:
    """Seconds without an acknowledgement after SIGSTOP of the leader's node, one per trial. Its
    connections stay open."""
    return await _signal_trials(stage, trials, "SIGSTOP")


async def stop_node(stage: Stage, trials: int = 5) -> list[float]:
    """The longest time without an acknowledgement while a leader's node is restarted gracefully,
    one for each partition and trial."""
    pauses = []
    async with writing(stage) as writers:
        for _ in range(trials):
            leaders = await leaders_when_in_sync(stage, writers.topic)
            since = time.perf_counter()
            await asyncio.to_thread(stage.cluster.restart, leaders[0])
            await writers.go_on(since)
            pauses += [writers.pause(partition, since) for partition in writers.acknowledged]
    return pauses


async def _signal_trials(stage: Stage, trials: int, signal_name: str) -> list[float]:
    pauses = []
    async with writing(stage) as writers:
        for _ in range(trials):
            leaders = await leaders_when_in_sync(stage, writers.topic)
            victim = leaders[0]
            group = process_group(stage, victim)
            since = time.perf_counter()
            system.signal_group(group, signal_name)
            try:
                await writers.go_on(since)
            finally:
                if signal_name == "SIGSTOP":
                    system.signal_group(group, "SIGCONT")
                else:
                    await asyncio.to_thread(stage.cluster.restart, victim)
            led = [partition for partition, leader in leaders.items() if leader == victim]
            pauses.append(max(writers.pause(partition, since) for partition in led))
    return pauses


def process_group(stage: Stage, name: str) -> int:
    (node,) = (node for node in stage.nodes if node.name == name)
    process = running_process(node.config.data)
    if process is None or process.group != process.pid:
        raise NotReady(f"{name} does not run in a process group of its own", node=name)
    return process.group


class _Writers:
    """A writer for each partition of a topic, with the times of its acknowledgements."""

    def __init__(self, stage: Stage, topic: str) -> None:
        self.topic = topic
        self.acknowledged: dict[int, list[float]] = {n: [] for n in range(stage.partitions)}
        self._engine = stage.engine
        self._news = asyncio.Event()

    async def write(self, partition: int) -> None:
        """Send one message after another until cancelled."""
        count = len(self.acknowledged)
        message = Message(key=keys_of(count)[partition], payload=b"x" * 100)
        while True:
            with contextlib.suppress(Refused, OutcomeUnknown):
                await self._engine.publish(self.topic, message)
                self.acknowledged[partition].append(time.perf_counter())
                self._news.set()

    async def go_on(self, since: float) -> None:
        """Return when every partition has `WRITES_AFTER` acknowledged writes since then."""
        async with asyncio.timeout(WHOLE_S):
            while any(self._count(n, since) < WRITES_AFTER for n in self.acknowledged):
                self._news.clear()
                await self._news.wait()

    def _count(self, partition: int, since: float) -> int:
        return sum(at > since for at in self.acknowledged[partition])

    def pause(self, partition: int, since: float) -> float:
        """The longest time without an acknowledgement, in seconds."""
        after = [at for at in self.acknowledged[partition] if at > since]
        return max(later - earlier for earlier, later in pairwise([since, *after]))


@contextlib.asynccontextmanager
async def writing(stage: Stage) -> AsyncIterator[_Writers]:
    """Write to each partition of a new topic until the block ends."""
    async with stage.topic() as topic:
        writers = _Writers(stage, topic)
        async with background_tasks(*map(writers.write, writers.acknowledged)):
            yield writers


async def leaders_when_in_sync(stage: Stage, topic: str) -> dict[int, str]:
    """The node that leads each partition, once all replicas are in sync."""
    async with asyncio.timeout(WHOLE_S):
        while True:
            with contextlib.suppress(AegisError):
                view = await asyncio.to_thread(
                    stage.probe, bootstrap_of(stage.nodes), _STATUS_TIMEOUT_S
                )
                leaders = _leaders_if_in_sync(view, topic)
                if leaders:
                    return leaders
            await asyncio.sleep(_POLL_S)


def _leaders_if_in_sync(view: dict[str, Any], topic: str) -> dict[int, str]:
    """The leader of each partition; empty unless all nodes are alive and all replicas in sync."""
    partitions = [p for each in view["topics"] if each["name"] == topic for p in each["partitions"]]
    is_healthy = all(node["alive"] for node in view["nodes"]) and all(
        p["leader"] is not None and set(p["in_sync"]) == set(p["replicas"]) for p in partitions
    )
    return {p["partition"]: p["leader"] for p in partitions} if is_healthy else {}
