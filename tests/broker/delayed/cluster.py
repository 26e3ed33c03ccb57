"""A simulated cluster with one log of delayed messages, which a test drives step by step."""

from __future__ import annotations

import asyncio
from contextlib import contextmanager
from unittest import mock

from aegis_cluster import StreamingEngine
from aegis_cluster.cluster import controller
from aegis_cluster.testing import simulated


class DelayedCluster:
    def __init__(self, world):
        self.world = world

    def do(self, work):
        async def connected():
            async with StreamingEngine.connect(self.world.bootstrap) as engine:
                return await work(engine)

        return self.world.run(connected(), timeout=60)

    def wait(self, seconds):
        self.world.run(asyncio.sleep(seconds))

    def publish(self, payload, delay, topic="mail", **options):
        return self.do(lambda engine: engine.publish(topic, payload, delay=delay, **options))

    def arrived(self, topic="mail"):
        return [m.payload for m in self.do(lambda engine: engine.history(topic, 1_000))]

    def leader_of(self, topic):
        nodes = self.world.nodes
        return next(
            n for n in nodes for _, p in n.partitions() if p.is_ready_leader and p.name[0] == topic
        )

    @property
    def shard(self):
        return next(self.leader_of("__later+").running())

    @property
    def scheduler(self):
        return next(iter(self.shard.later))

    @property
    def followers(self):
        shards = [shard for node in self.world.nodes for shard in node.running()]
        return [follower for shard in shards for follower in shard.later._followers.values()]


@contextmanager
def site_of(seed=0, **options):
    with (
        mock.patch.object(controller, "INTERNAL_PARTITIONS", 1),
        simulated(seed, **options) as world,
    ):
        site = DelayedCluster(world)
        site.do(lambda engine: engine.create_topic("mail", partitions=1))
        site.wait(0.2)  # until all nodes know the topic
        yield site
