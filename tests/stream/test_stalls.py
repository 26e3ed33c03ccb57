"""A worker that makes no progress while its heartbeats continue."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster.stream import StreamProcessor
from aegis_cluster.testing import simulated
from aegis_cluster.testing.load.clients import keys_for
from tests.places import SimulatedCluster

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("stall_timeout", [None, "10s"])
def test_a_stalled_worker_hands_over_its_partitions_or_warns(tmp_path, caplog, stall_timeout):
    async def work(engine):
        released = asyncio.Event()

        def worker(name):
            async def step(value):
                if name == "stalled":
                    await released.wait()
                return value

            options = {"stall_timeout": stall_timeout, "state_dir": tmp_path / name}
            return StreamProcessor(engine, "app", **options).source("in").map(step).sink("out")

        async def results():
            return sorted(message.payload for message in await engine.history("out", 99))

        await engine.create_topic("in", partitions=2)
        await engine.create_topic("out")
        healthy = await worker("healthy").start()
        stalled = await worker("stalled").start()
        await asyncio.sleep(5)
        await engine.publish_many("in", [0, 1], keys_for(2))
        await asyncio.sleep(25 if stall_timeout else 70)
        assert len(await results()) == (2 if stall_timeout else 1)
        released.set()
        await asyncio.sleep(25)
        assert (len(healthy.stats.tasks), len(stalled.stats.tasks)) == (1, 1)
        await stalled.stop()
        await healthy.stop()
        assert await results() == [0, 1]

    with simulated(nodes=1) as world:
        SimulatedCluster(world).run_with_engine(work)
    assert caplog.text.count("app has made no progress") == 1
    assert ("stall_timeout= would" in caplog.text) == (stall_timeout is None)
