"""Metadata names the replicas that have caught up, and does not wait for those that are gone."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster.kafka.in_sync import FRESH_S, STATUS_WAIT_S, caught_up
from aegis_cluster.kafka.messages.cluster import MetadataRequest
from aegis_cluster.testing import simulated
from aegis_cluster.wire.descriptions import NodeInfo
from tests.kafka.requests import batch, create, metadata, produce, produced
from tests.kafka.test_simulated import ask, serve

pytestmark = pytest.mark.usefixtures("quiet")

EVERYTHING = MetadataRequest(None)
LOG = 7


def look(*commits, in_sync, records=1):
    """The status of a log that node 1 leads. commits: of each node; None if it does not answer."""
    found = {}
    for node, commit in enumerate(commits, start=1):
        replica = {"group": LOG, "role": "follower", "term": 1, "commit_index": commit}
        if node == 1:
            replica |= {"role": "leader", "in_sync": in_sync, "high_watermark": records}
        info = NodeInfo(node, "", f"node-{node}", "127.0.0.1", 7100, 1, "")
        found[info] = [None if commit is None else {"replicas": [replica]}]
    return found


def test_a_replica_that_is_always_a_batch_behind_is_in_sync_and_one_that_stands_still_is_not():
    first = look(10, 10, 9, in_sync=[1, 2])
    assert caught_up(first, first) == {LOG: {1, 2}}
    assert caught_up(first, look(20, 20, 19, in_sync=[1, 2])) == {LOG: {1, 2, 3}}
    assert caught_up(first, look(20, 20, 9, in_sync=[1, 2])) == {LOG: {1, 2}}


def test_a_replica_that_does_not_answer_is_not_in_sync_whatever_its_idle_leader_believes():
    first = look(10, 9, None, in_sync=[1, 2, 3])
    assert caught_up(first, first) == {LOG: {1, 2}}


def test_no_replica_is_behind_in_a_partition_without_records():
    first = look(1, 1, 0, in_sync=[1, 2], records=0)
    assert caught_up(first, first) == {}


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
    one, _ = await described(EVERYTHING)
    assert sorted(one.isr_nodes) == [1, 2, 3]
    return max({2, 3} - {one.leader_id})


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
            one, _ = await described(request)
            assert (set(one.isr_nodes), sorted(one.replica_nodes)) == (others, [1, 2, 3])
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
        one, took_s = await described(EVERYTHING)
        assert (set(one.isr_nodes), took_s < 2 * STATUS_WAIT_S) == ({1, 2, 3} - {hanging}, True)

    with simulated(1) as world:
        world.start(serve(world.bootstrap), "gateway")
        world.run(main(world))
