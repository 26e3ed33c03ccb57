"""Metadata names the replicas that have caught up, and does not wait for those that are gone."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from aegis_cluster.kafka.in_sync import FRESH_S, STATUS_WAIT_S
from aegis_cluster.kafka.leaders import LEADERS_ANSWER_S
from aegis_cluster.kafka.messages.cluster import MetadataRequest
from aegis_cluster.testing import simulated
from aegis_cluster.testing.simulator.network import CLIENTS_FROM
from tests.kafka.requests import batch, create, metadata, produce, produced
from tests.kafka.test_simulated import ask, serve

pytestmark = pytest.mark.usefixtures("quiet")

EVERYTHING = MetadataRequest(None)


async def described(request):
    """Return the only partition, and the simulated seconds that the answer took."""
    loop = asyncio.get_running_loop()
    began = loop.time()
    (topic,) = (await ask(request, lambda _: True)).topics
    return topic.partitions[0], loop.time() - began


async def write():
    await ask(produce("kept", batch(b"1")), lambda answer: not produced(answer).error_code)


async def a_follower():
    """Create the topic, and return a follower that is not the node of the gateway."""
    await ask(create("kept", 1, 3), lambda answer: not answer.topics[0].error_code)
    await write()
    await asyncio.sleep(5)
    partition, _ = await described(EVERYTHING)
    assert sorted(partition.isr_nodes) == [1, 2, 3]
    return max({2, 3} - {partition.leader_id})


@pytest.mark.slow
def test_a_replica_is_out_of_sync_while_it_is_cut_off_from_the_others():
    async def main(world):
        behind = await a_follower()
        others = {1, 2, 3} - {behind}
        ways = [way for other in others for way in ((other, behind), (behind, other))]
        world.network.cut(ways, break_after_us=None)
        await write()
        await asyncio.sleep(2 * FRESH_S)
        for request in (EVERYTHING, metadata("kept")):
            partition, _ = await described(request)
            assert (set(partition.isr_nodes), sorted(partition.replica_nodes)) == (
                others,
                [1, 2, 3],
            )
        world.network.mend()
        await asyncio.sleep(20)
        assert sorted((await described(EVERYTHING))[0].isr_nodes) == [1, 2, 3]

    with simulated(1) as world:
        world.start(serve(world.bootstrap), "gateway")
        world.run(main(world))


@pytest.mark.slow
def test_a_node_that_hangs_does_not_hold_up_metadata():
    async def main(world):
        hanging = await a_follower()
        await asyncio.sleep(2 * FRESH_S)
        world.nodes[hanging - 1].pause()
        assert (await described(metadata("kept")))[1] < STATUS_WAIT_S / 2
        assert (await described(EVERYTHING))[1] < 2 * STATUS_WAIT_S
        await asyncio.sleep(3 * FRESH_S)
        partition, took_s = await described(EVERYTHING)
        assert (set(partition.isr_nodes), took_s < 2 * STATUS_WAIT_S) == (
            {1, 2, 3} - {hanging},
            True,
        )

    with simulated(1) as world:
        world.start(serve(world.bootstrap), "gateway")
        world.run(main(world))


def delay_clients(network, nodes, seconds):
    carry, faults = network.carry, network.faults
    slow = replace(faults, latency_us=round(seconds * 1_000_000))

    def delayed(connection, *message, **direction):
        is_slow = connection.source.machine >= CLIENTS_FROM and connection.target.machine in nodes
        network.faults = slow if is_slow else faults
        carry(connection, *message, **direction)

    network.carry = delayed


@pytest.mark.slow
@pytest.mark.parametrize(("late", "replicas"), [({1, 2, 3}, 3), ({2, 3}, 1)])
def test_replicas_that_answer_late_still_name_their_leaders(late, replicas):
    """A client that is told of no leader stops writing, and connects anew, which adds load."""

    async def leaders():
        (topic,) = (await ask(metadata("kept"), lambda _: True)).topics
        return [partition.leader_id for partition in topic.partitions]

    async def main(world):
        await ask(create("kept", 3, replicas), lambda answer: not answer.topics[0].error_code)
        await asyncio.sleep(5)
        before = await leaders()
        assert -1 not in before
        delay_clients(world.network, late, 1.5 * LEADERS_ANSWER_S)
        for _ in range(10):
            assert await leaders() == before

    with simulated(1) as world:
        world.start(serve(world.bootstrap), "gateway")
        world.run(main(world))
