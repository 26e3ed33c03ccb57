"""Nodes are drained and leave, and partitions move, while clients go on. All of it is simulated."""

from __future__ import annotations

import asyncio
import random
from contextlib import asynccontextmanager

import pytest

from aegis_cluster import Message, StreamingEngine, versions
from aegis_cluster.basics.concurrency.tasks import background_tasks
from aegis_cluster.client.admin import moves
from aegis_cluster.client.admin.status import client_for, cluster_status, finalize
from aegis_cluster.errors import NotEnoughReplicas
from aegis_cluster.monitoring.replication import is_behind
from aegis_cluster.testing import simulated
from aegis_cluster.wire.messages.moves import (
    AskMoves,
    Assignment,
    ChangeNode,
    LimitMoves,
    Reassign,
    Rebalance,
)

pytestmark = [pytest.mark.simulation, pytest.mark.usefixtures("quiet")]


class Operator:
    def __init__(self, world, engine, cluster):
        self.world, self.engine, self.cluster = world, engine, cluster

    async def ask(self, request):
        return await moves.ask(self.cluster, request, self.cluster.deadline(30))

    async def until(self, is_done, seconds=120):
        return await moves.follow(self.cluster, is_done, deadline=self.cluster.deadline(seconds))

    async def removed(self, name, seconds=120):
        await self.until(lambda now: moves.node_in(now, name).state == "removed", seconds)

    async def move(self, nodes):
        assert (await self.ask(Reassign([Assignment("t", 0, nodes)]))).results == [[]]

    async def partitions(self):
        status = await cluster_status(self.world.bootstrap, 5)
        return next(topic for topic in status["topics"] if topic["name"] == "t")["partitions"]

    async def leaders(self):
        return {partition["leader"] for partition in await self.partitions()}

    async def fill(self, count):
        for number in range(count):
            payload = random.Random(number).randbytes(1_000)
            await self.engine.publish("t", Message(key=f"{number}", payload=payload))


@asynccontextmanager
async def operating(world, **topic):
    async with (
        StreamingEngine.connect(world.bootstrap) as engine,
        client_for(world.bootstrap, 30) as (cluster, _),
    ):
        while len(cluster.metadata.nodes) < len(world.nodes):
            await asyncio.sleep(0.2)
            await cluster.refresh([], cluster.deadline(30))
        await engine.create_topic("t", **topic)
        yield Operator(world, engine, cluster)


def test_writes_have_no_gap_and_readers_go_on_while_all_their_nodes_leave():
    async def main(world):
        async with operating(world, partitions=4, replication_factor=2) as operator:
            engine, sent, got, gaps = operator.engine, [], [], []
            for partition in range(4):
                await operator.ask(Reassign([Assignment("t", partition, [1, 2])]))
            await operator.until(moves.is_balanced)
            await engine.publish("t", Message(payload=-1))

            async def write():
                while len(sent) < 250:
                    began = world.now
                    await engine.publish("t", Message(key=f"{len(sent)}", payload=len(sent)))
                    gaps.append(world.now - began)
                    sent.append(len(sent))
                    await asyncio.sleep(0.1)

            async def read():
                async with engine.subscribe("t", group="g", start="earliest") as group:
                    async for message in group:
                        got.append(message.payload)
                        if len(got) == 251:
                            return

            async with background_tasks(write(), read()) as tasks:
                await asyncio.sleep(2)
                for name in ("node-1", "node-2"):
                    await operator.ask(ChangeNode(name, "decommission"))
                    await operator.removed(name)
                await asyncio.gather(*tasks)
            assert sorted(got) == [-1, *sent]
            assert max(gaps) < 0.3
            assert [node.up for node in world.nodes] == [False, False, True, True, True]

    with simulated(nodes=5) as world:
        world.run(main(world))


def test_a_dead_node_is_given_up_before_finalize_and_refused_when_it_returns():
    async def main(world):
        async with operating(world, partitions=4) as operator:
            await operator.fill(8)
            world.nodes[0].kill()
            await asyncio.sleep(2)
            await finalize(world.bootstrap, 10, ["node-1"])
            planned = await operator.ask(ChangeNode("node-1", "decommission", dry_run=True))
            assert planned.count == 3
            assert not (await operator.ask(AskMoves())).moves
            await operator.ask(ChangeNode("node-1", "decommission"))
            await operator.removed("node-1")
            assert all(len(row["in_sync"]) == 3 for row in await operator.partitions())
            world.nodes[0].start()
            await asyncio.sleep(1)
            assert "node-1 was removed from its cluster" in world.nodes[0].ends[-1]

    with simulated(nodes=4, shards=2, finalized=versions.PREVIOUS) as world:
        world.run(main(world))


def test_a_drained_node_leads_nothing_also_after_a_restart_until_it_is_undrained():
    async def main(world):
        async with operating(world, partitions=6) as operator:
            await operator.engine.create_topic("alone", partitions=3, replication_factor=1)
            planned = await operator.ask(ChangeNode("node-1", "drain"))
            assert "No other node may lead alone/" in planned.notes[0]
            await operator.until(lambda now: not moves.node_in(now, "node-1").waits, 10)
            assert await operator.leaders() == {"node-2", "node-3"}
            world.nodes[0].kill()
            world.nodes[0].start()
            await asyncio.sleep(10)
            assert await operator.leaders() == {"node-2", "node-3"}
            await operator.ask(ChangeNode("node-1", "undrain"))
            await asyncio.sleep(10)
            assert "node-1" in await operator.leaders()

    with simulated() as world:
        world.run(main(world))


@pytest.mark.parametrize("cleanup", ["delete", "compact"])
def test_a_move_keeps_to_its_limit_which_ends_with_it(cleanup):
    async def main(world):
        async with operating(world, replication_factor=1, cleanup=cleanup) as operator:
            await operator.fill(100)
            await asyncio.sleep(15)
            await operator.ask(LimitMoves(10_000))
            began = world.now
            await operator.move([2])
            halfway = await operator.until(lambda now: 0 < now.moves[0].left < 60_000)
            assert halfway.rate == 10_000
            assert not any(map(is_behind, await operator.partitions()))
            done = await operator.until(moves.is_balanced)
            assert 10 < world.now - began < 20
            assert done.rate > 10_000
            assert await operator.leaders() == {"node-2"}

    with simulated(nodes=2) as world:
        world.run(main(world))


def test_a_move_to_a_dead_node_is_named_serves_new_clients_and_can_be_taken_back():
    async def main(world):
        async with operating(world, replication_factor=1) as operator:
            await operator.move([4])
            await operator.until(moves.is_balanced)
            world.nodes[4].kill()
            await operator.move([5])
            await operator.until(lambda now: "node-5 does not answer" in now.moves[0].stuck)
            async with StreamingEngine.connect(world.bootstrap.split(",")[0]) as engine:
                await engine.publish("t", Message(payload="found"))
            await operator.move(None)
            await operator.until(moves.is_balanced)
            assert (await operator.partitions())[0]["replicas"] == ["node-4"]
            world.nodes[3].kill()
            with pytest.raises(NotEnoughReplicas, match="t/0: it has no majority without node-4"):
                await operator.ask(ChangeNode("node-4", "decommission"))

    with simulated(nodes=5) as world:
        world.run(main(world))


def test_a_node_that_was_down_while_its_replica_moved_frees_its_disk():
    async def main(world):
        async with operating(world) as operator:
            await operator.fill(5)
            world.nodes[2].kill()
            await operator.move([4, 5, 1])
            await operator.until(moves.is_balanced)
            world.nodes[2].start()
            await asyncio.sleep(3)
            replica = world.nodes[2].partition(1)
            assert replica.log.first_index > replica.log.last_index
            status = await cluster_status(world.bootstrap, 5)
            assert status["nodes"][2]["shards"][0]["replicas"] == 1, "only that of __cluster"

    with simulated(nodes=5) as world:
        world.run(main(world))


def test_a_cancelled_decommission_is_taken_back_and_a_rebalance_evens_out():
    async def main(world):
        async with operating(world, partitions=6, replication_factor=1) as operator:
            await operator.fill(60)
            before = [row["replicas"] for row in await operator.partitions()]
            await operator.ask(ChangeNode("node-1", "decommission", rate=500))
            await operator.until(lambda now: bool(now.moves))
            await operator.ask(ChangeNode("node-1", "recommission"))
            await operator.until(moves.is_balanced)
            assert [row["replicas"] for row in await operator.partitions()] == before
            await operator.ask(Reassign([Assignment("t", number, [1]) for number in range(6)]))
            await operator.ask(Rebalance())
            now = await operator.until(moves.is_balanced)
            assert [row.replicas for row in now.nodes] == [2, 2, 2]
            assert (await operator.ask(Rebalance(dry_run=True))).count == 0

    with simulated() as world:
        world.run(main(world))


@pytest.mark.release
def test_a_node_leaves_a_cluster_of_thirty():
    async def main(world):
        async with operating(world, partitions=60) as operator:
            await operator.fill(30)
            assert (await operator.ask(ChangeNode("node-1", "decommission"))).count == 6
            await operator.removed("node-1", 20)
            partitions = await operator.partitions()
            assert all(len({*row["in_sync"]} - {"node-1"}) == 3 for row in partitions)

    with simulated(nodes=30) as world:
        world.run(main(world))
