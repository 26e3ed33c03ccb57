"""No log keeps two leaders while only the link between them is down."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.raft.replica import Replica
from aegis_cluster.testing import simulated

pytestmark = pytest.mark.usefixtures("quiet")


def nodes_with_replaced_leaders(world):
    terms = {log_id: partition.replica.term for log_id, partition in world.nodes[1].partitions()}
    return {
        node.number
        for node in world.nodes
        for log_id, partition in node.partitions()
        if partition.replica.leadership is not None and partition.replica.term < terms[log_id]
    }


async def cut_one_link_of_quiet_logs(world):
    async with StreamingEngine.connect(world.bootstrap) as engine:
        await engine.create_topic("idle", partitions=30)
    await asyncio.sleep(5)
    world.network.block([(1, 3), (3, 1)])
    await asyncio.sleep(10)


def test_a_replaced_leader_steps_down():
    with simulated(0, nodes=3) as world:
        world.run(cut_one_link_of_quiet_logs(world))
        assert not nodes_with_replaced_leaders(world)


def test_a_replaced_leader_steps_down_if_the_notice_was_lost_with_a_connection(monkeypatch):
    with simulated(0, nodes=3) as world:
        with monkeypatch.context() as patch:
            patch.setattr(Replica, "_depose", lambda *_: None)
            world.run(cut_one_link_of_quiet_logs(world))
        node = min(nodes_with_replaced_leaders(world))
        world.network.blocked.add((2, node))
        world.network._break_cut()
        world.network.blocked.remove((2, node))
        world.run(asyncio.sleep(3))
        assert node not in nodes_with_replaced_leaders(world)
