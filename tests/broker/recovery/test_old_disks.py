"""Disks that go back in time, where the cluster needs an operator."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.client.admin.status import cluster_status
from aegis_cluster.errors import AegisError
from tests.broker.recovery.test_commands import played, recover, stored

__all__ = ["recover"]

pytestmark = pytest.mark.usefixtures("quiet")


async def status(world):
    return await cluster_status(world.bootstrap, 5)


async def becomes_ready(world):
    for _ in range(30):
        await asyncio.sleep(1)
        view = await status(world)
        if not (reasons := {*view["not_ready"]} - {*view["risks"]}):  # a topic has one replica
            return
    pytest.fail(str(reasons))


def start(*nodes):
    for node in nodes:
        node.start()


def test_an_old_disk_gives_no_majority_to_a_replica_that_is_behind():
    async def test(world, engine, holders):
        intact, old, behind = holders
        copy = old.copy_disk()
        await asyncio.sleep(3)
        behind.kill()
        await engine.publish_many("t", [3, 4])
        intact.kill()
        old.restore(copy)
        start(old, behind)
        with pytest.raises(AegisError):
            await engine.publish("t", "too early", timeout=5)
        start(intact)
        await becomes_ready(world)
        assert await stored(engine) == [0, 1, 2, 3, 4]

    played(test, 3)


@pytest.mark.parametrize(("later", "turn"), [(0, 0), (1, 1), (5, 2)])
def test_without_a_witness_the_intact_replica_keeps_its_records(recover, caplog, later, turn):
    caplog.set_level("ERROR", "aegis_cluster.client")

    async def test(world, engine, holders):
        intact, old, behind = holders[turn:] + holders[:turn]
        behind.kill()
        await asyncio.sleep(3)
        copy = old.copy_disk()
        await engine.publish_many("t", [3, 4])
        await asyncio.sleep(3)
        intact.kill()
        old.restore(copy)
        start(old, behind)
        await asyncio.sleep(5)
        for _ in range(later):
            await engine.publish("t", "later")
        assert ("t/0 has gone back in time" in caplog.text) == bool(later)
        start(intact)
        await asyncio.sleep(10)
        found = await status(world)
        assert found["not_ready"]
        assert "t/0 has two histories" in str(found)
        plan, _ = await recover(world)
        assert plan["may_lose"]
        await becomes_ready(world)
        async with StreamingEngine.connect(world.bootstrap) as fresh:
            await fresh.publish("t", 5)
            assert await stored(fresh) == [0, 1, 2, 3, 4, 5]

    played(test, 3)


@pytest.mark.parametrize(("replicas", "kept"), [(1, [0, 1, 2]), (3, [0, 1, 2, 3])])
def test_old_disks_that_were_a_majority_wait_for_a_recovery(recover, replicas, kept):
    async def test(world, engine, holders):
        copies = {node: node.copy_disk() for node in holders[:2]}
        await engine.publish("t", 3)
        await asyncio.sleep(3)
        for node, copy in copies.items():
            node.restore(copy)
        start(*copies)
        await asyncio.sleep(10)
        assert (await status(world))["not_ready"]
        await recover(world)
        await becomes_ready(world)
        assert await stored(engine) == kept

    played(test, replicas)


def test_all_disks_may_go_back_to_one_moment():
    async def test(world, engine, holders):
        copies = {node: node.copy_disk() for node in holders}
        await engine.publish("t", 3)
        await asyncio.sleep(3)
        for node, copy in copies.items():
            node.restore(copy)
        start(*copies)
        await becomes_ready(world)
        assert await stored(engine) == [0, 1, 2]

    played(test, 3)


def test_all_disks_at_different_moments_go_on_from_the_newest(recover):
    async def test(world, engine, holders):
        copies = {}
        for number, node in enumerate(holders, start=3):
            await engine.publish("t", number)
            await asyncio.sleep(3)
            copies[node] = node.copy_disk()
        for node, copy in copies.items():
            node.restore(copy)
        start(*copies)
        await asyncio.sleep(10)
        await recover(world)
        await becomes_ready(world)
        assert await stored(engine) == [0, 1, 2, 3, 4, 5]

    played(test, 3)
