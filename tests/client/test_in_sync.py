"""The status and the metrics of a busy cluster show a replica as behind only if it stays behind."""

import asyncio

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.basics.concurrency.tasks import background_tasks
from aegis_cluster.client.admin.status import cluster_status, topics_status
from aegis_cluster.http.metrics.collector import Collector
from aegis_cluster.testing import simulated

pytestmark = pytest.mark.usefixtures("quiet")


async def write(engine):
    while True:
        await engine.publish("busy", bytes(70_000))


def test_a_slower_replica_is_in_sync_and_one_that_stands_still_is_not():
    async def counts(engine):
        (whole,) = (await cluster_status(world.bootstrap, 5))["topics"]
        (alone,) = await topics_status(engine.cluster, engine.deadline(None))
        figures = (await Collector(engine.session).collect()).snapshot.topics["busy"][0]
        return [*(len(t["partitions"][0]["in_sync"]) for t in (whole, alone)), len(figures.in_sync)]

    async def main():
        async with StreamingEngine.connect(world.bootstrap) as engine:
            await engine.create_topic("busy", partitions=1)
            await asyncio.sleep(3)
            async with background_tasks(write(engine)):
                for _ in range(10):
                    assert await counts(engine) == [3, 3, 3]
            leader = (await Collector(engine.session).collect()).snapshot.topics["busy"][0].leader
            world.network.cut([(leader, leader % 3 + 1)], break_after_us=None)
            await engine.publish("busy", bytes(70_000))
            await asyncio.sleep(0.3)
            assert await counts(engine) == [2, 2, 2]

    with simulated(1) as world:
        world.run(main())
