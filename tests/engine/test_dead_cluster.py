"""Every public call ends in time while the whole cluster is down, and works again afterwards."""

from __future__ import annotations

import asyncio
import signal
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster import Message, Offset, StreamingEngine, SubscribeConfig, TopicConfig
from aegis_cluster.errors import OutcomeUnknown, Refused
from aegis_cluster.testing import simulated
from tests.integration.cluster import cluster
from tests.waiting import WAIT_MAX_S

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from pathlib import Path

    from aegis_cluster import Subscriber
    from aegis_cluster.testing.world import World
    from tests.cluster_directory import Directory

TIMEOUT_S = 0.2

CALLS: dict[str, Callable[[StreamingEngine, Subscriber], Awaitable[Any]]] = {
    "create_topic": lambda e, _: e.create_topic("new", timeout=TIMEOUT_S),
    "delete_topic": lambda e, _: e.delete_topic("t", timeout=TIMEOUT_S),
    "list_topics": lambda e, _: e.list_topics(timeout=TIMEOUT_S),
    "describe_topic": lambda e, _: e.describe_topic("t", timeout=TIMEOUT_S),
    "offsets": lambda e, _: e.offsets("t", timeout=TIMEOUT_S),
    "stats": lambda e, _: e.stats(timeout=TIMEOUT_S),
    "publish": lambda e, _: e.publish("t", Message(payload=1), timeout=TIMEOUT_S),
    "publish_many": lambda e, _: e.publish_many("t", [1, 2], timeout=TIMEOUT_S),
    "publish_to_many": lambda e, _: e.publish_to_many(
        ["t", "u"], Message(payload=1), timeout=TIMEOUT_S
    ),
    "history": lambda e, _: e.history("t", 1, timeout=TIMEOUT_S),
    "history_after": lambda e, _: e.history_after("t", datetime.now(UTC), timeout=TIMEOUT_S),
    "subscribe": lambda e, _: e.subscribe("t", timeout=TIMEOUT_S).__aenter__(),
    "lag": lambda _, s: s.lag(timeout=TIMEOUT_S),
    "seek": lambda _, s: s.seek(0, Offset.LATEST, timeout=TIMEOUT_S),
}


class SimulatedNodes:
    limit_s = TIMEOUT_S + 0.1

    def __init__(self, world: World) -> None:
        self.address = world.bootstrap.partition(",")[0]
        self._nodes = world.nodes

    async def do(self, what: str) -> None:
        for node in self._nodes:
            getattr(node, what)()


class RealNodes:
    limit_s = WAIT_MAX_S
    """Only a call that ignores its own deadline takes this long, because the engine's is longer."""

    def __init__(self, running: Directory) -> None:
        self.address = f"tcp://127.0.0.1:{running.base_port + 101}"
        self._cluster = running

    async def do(self, what: str) -> None:
        if what == "start":
            await asyncio.to_thread(self._cluster.up)
            return
        for name in ("node-1", "node-2", "node-3"):
            if what == "kill":
                await asyncio.to_thread(self._cluster.run, "cluster", "kill", name)
                continue
            for process in self._cluster.processes(name):
                process.send_signal(signal.SIGSTOP if what == "pause" else signal.SIGCONT)


async def ends_in_time(name: str, call: Awaitable[Any], limit_s: float) -> None:
    task = asyncio.ensure_future(call)
    await asyncio.wait([task], timeout=limit_s)
    assert task.done(), f"{name} ignores its deadline"
    with pytest.raises((Refused, OutcomeUnknown)):
        await task


async def stop_and_kill(nodes: SimulatedNodes | RealNodes) -> None:
    async with StreamingEngine.connect(nodes.address, request_timeout=2 * WAIT_MAX_S) as engine:
        for name in ("t", "u"):
            await engine.create_topic(name, TopicConfig(partitions=2))
        await engine.publish("t", Message(payload="before"))
        async with engine.subscribe("t", SubscribeConfig(start=Offset.EARLIEST)) as subscriber:
            assert (await anext(subscriber)).payload == "before"
            await nodes.do("pause")  # connections stay open, and requests are handled later
            try:
                for name, call in CALLS.items():
                    if name != "delete_topic":  # the cluster would carry it out later
                        await ends_in_time(name, call(engine, subscriber), nodes.limit_s)
            finally:
                await nodes.do("resume")
            await engine.publish("t", Message(payload="between"))
            await nodes.do("kill")
            for name, call in CALLS.items():
                await ends_in_time(name, call(engine, subscriber), nodes.limit_s)
            await asyncio.wait_for(subscriber.poll(timeout=0.2), nodes.limit_s)
            await nodes.do("start")
            await engine.publish("t", Message(payload="after"))
            last = None
            while last != "after":  # messages with an unknown outcome may be stored, too
                last = (await anext(subscriber)).payload


def test_every_call_ends_in_time_and_works_again_with_the_cluster() -> None:
    with simulated() as world:
        world.run(stop_and_kill(SimulatedNodes(world)))


@pytest.mark.processes
@pytest.mark.timeout(300)
def test_every_call_ends_and_works_again_with_real_signals(tmp_path: Path) -> None:
    with cluster(tmp_path) as running:
        asyncio.run(stop_and_kill(RealNodes(running)))
