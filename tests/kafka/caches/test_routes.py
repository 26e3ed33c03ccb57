"""Each way in which a gateway hears of a change is enough, alone, to renew its routes and ids."""

from __future__ import annotations

import asyncio
import random

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.client.connection.cluster import ClusterClient
from aegis_cluster.errors import NotLeader, Unavailable
from aegis_cluster.kafka.brokers import Broker, Brokers
from aegis_cluster.kafka.gateway import Gateway, Peer
from aegis_cluster.kafka.leaders import LeaderCache
from aegis_cluster.kafka.topic_ids import TopicNames, topic_id
from aegis_cluster.testing import simulated

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet")]

PARTITIONS = [("t", 0)]
CASES = [
    *((change, way) for change in ("leader", "topic") for way in ("look", NotLeader, Unavailable)),
    ("topic", "metadata"),
]


def new_gateway(world):
    """It stands in for all nodes, so its routes follow the leaders."""
    cluster = ClusterClient(nodes := world.bootstrap.split(","))
    return Gateway(cluster, 1, Brokers(Broker(1, {"": ("gateway", 9092)}), cluster, nodes[0]))


async def route_anew(world):
    gateway = new_gateway(world)
    (route,) = await gateway.state(LeaderCache).routes(PARTITIONS)
    await gateway.close()
    await gateway.cluster.close()
    return route


async def compare(world, engine, gateway, change, way):
    leaders, names = gateway.state(LeaderCache), gateway.state(TopicNames)
    await leaders.refresh(["t"])
    await names.renew()
    (old,) = await leaders.routes(PARTITIONS)

    if change == "topic":
        await engine.delete_topic("t")
        await engine.create_topic("t")
    for node in world.nodes if change == "leader" else ():
        node.partition(old.log).step_aside()
    await asyncio.sleep(0.5)
    new = await route_anew(world)
    assert new != old
    assert topic_id(new.topic) == new.topic.random_id

    if way == "look":
        await leaders.refresh(["t"])
    elif way == "metadata":
        await gateway.cluster.refresh(["t"], gateway.cluster.deadline_in(5))
    else:
        leaders.invalidate(old, way("It does not lead."))
    (route,) = await leaders.routes(PARTITIONS)
    assert route.log == new.log
    assert route == new or way == "metadata"  # which tells nothing of leaders
    assert bool(await names.of(Peer(), [topic_id(old.topic)])) == (change == "leader")
    assert await names.of(Peer(), [topic_id(new.topic)]) == {topic_id(new.topic): "t"}


def test_routes_and_ids_equal_those_of_a_new_gateway():
    async def main():
        await asyncio.sleep(2)
        async with StreamingEngine.connect(world.bootstrap) as engine:
            await engine.create_topic("t", replication_factor=3)
            await asyncio.sleep(0.5)
            gateway = new_gateway(world)
            for case in random.Random(0).sample(CASES, len(CASES)):
                await compare(world, engine, gateway, *case)

    with simulated() as world:
        for node in world.nodes:
            node.kill()
            node.listeners = ()
            node.start()
        world.run(main())
