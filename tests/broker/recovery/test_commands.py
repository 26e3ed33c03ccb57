"""Tests what the two commands say, ask and refuse, on a simulated cluster."""

from __future__ import annotations

import asyncio
import io

import click
import pytest
from aiokafka import AIOKafkaConsumer

from aegis_cluster import StreamingEngine, versions
from aegis_cluster.cli.app import CommandFailed
from aegis_cluster.cli.recover import commands
from aegis_cluster.client.admin.status import cluster_status
from aegis_cluster.errors import InvalidTopic, Refused, TopicNotFound
from aegis_cluster.event import Event, EventStore
from aegis_cluster.testing import simulated

pytestmark = pytest.mark.usefixtures("quiet")


class Terminal(io.StringIO):
    def isatty(self):
        return True


@pytest.fixture
def recover(monkeypatch):
    async def run(world, *names, yes=True, dry_run=False, empty=False, skip=0):
        monkeypatch.setattr(commands, "send_request", lambda ask: ask(world.bootstrap, 20))
        targets = [commands._target(name) for name in names] or None
        return await commands._recover(targets, empty, skip, dry_run=dry_run, yes=yes)

    return run


def played(test, replicas, **options):
    """Run a test with the topic `t` of three records, and the nodes of its replicas."""

    async def main():
        async with StreamingEngine.connect(world.bootstrap, request_timeout=10) as engine:
            await asyncio.sleep(1.5)
            await engine.create_topic("t", replication_factor=replicas)
            await engine.publish_many("t", [0, 1, 2])
            await asyncio.sleep(0.5)
            members = engine.cluster.metadata.topic("t").partitions[0].replicas
            await test(world, engine, [world.nodes[member.node - 1] for member in members])

    with simulated(3, **options) as world:
        world.run(main())


async def lose(nodes, *, replace=False):
    for node in nodes:
        node.kill()
        if replace:
            node.wipe()
            node.start()
    await asyncio.sleep(3)


async def stored(engine):
    return [message.payload for message in await engine.history("t", 100)]


async def partition(world):
    topics = (await cluster_status(world.bootstrap, 5))["topics"]
    return next(topic for topic in topics if topic["name"] == "t")["partitions"][0]


def test_one_of_two_replicas_goes_on_without_a_loss(recover, capsys):
    async def test(world, engine, holders):
        await lose(holders[:1], replace=True)
        plan, _ = await recover(world, "t/0", skip=1_000)
        assert "Nothing is lost" in capsys.readouterr().out
        assert (plan["done"], plan["may_lose"], plan["given_up"]) == (True, False, [])
        assert (await engine.publish("t", 3)).offset == 3
        await asyncio.sleep(2)
        assert len((await partition(world))["in_sync"]) == 2
        assert await stored(engine) == [0, 1, 2, 3]

    played(test, 2)


def test_it_refuses_where_a_majority_is_alive_and_for_unknown_names(recover):
    async def test(world, engine, holders):
        await lose(holders[:1])
        assert (await partition(world))["out_of_sync"][0]["reason"] == "silent"
        for names in (["t"], []):
            with pytest.raises(CommandFailed, match="nothing to recover"):
                await recover(world, *names)
        for name, error in (("u", TopicNotFound), ("t/1", InvalidTopic), ("t/x", click.UsageError)):
            with pytest.raises(error):
                await recover(world, name)

    played(test, 3)


def test_nothing_changes_without_consent(recover, monkeypatch):
    async def test(world, engine, holders):
        await lose(holders[1:])
        with pytest.raises(Refused, match="aegis cluster recover"):
            await recover(world, "t")
        plan, lines = await recover(world, dry_run=True)
        assert (plan["done"], len(plan["given_up"])) == (False, 2)
        assert any("Records from offset 3 on" in line for line in lines)
        monkeypatch.setattr("sys.stdin", io.StringIO("y\n"))
        with pytest.raises(CommandFailed, match="no terminal"):
            await recover(world, yes=False)
        monkeypatch.setattr("sys.stdin", Terminal())
        monkeypatch.setattr(click, "confirm", lambda *_, **__: False)
        with pytest.raises(CommandFailed, match="Nothing was changed"):
            await recover(world, yes=False)
        # A node comes back while the operator thinks.
        monkeypatch.setattr(click, "confirm", lambda *_, **__: holders[1].start() or True)
        with pytest.raises(Refused, match="changed meanwhile"):
            await recover(world, yes=False)
        assert (await engine.publish("t", 3)).offset == 3

    played(test, 3)


def test_one_survivor_skips_offsets_makes_new_topics_and_keeps_its_way_back(recover):
    async def test(world, engine, holders):
        await lose(holders[1:])
        await recover(world, skip=3 * 2**30)
        assert (await engine.publish("t", 3)).offset == 3 + 3 * 2**30
        assert await stored(engine) == [0, 1, 2, 3]
        await engine.create_topic("new")
        async with engine.subscribe("t", group="g", start="earliest") as messages:
            assert [(await anext(messages)).payload for _ in range(4)] == [0, 1, 2, 3]
        assert holders[0].finalized == versions.PREVIOUS

    played(test, 3, finalized=versions.PREVIOUS)


def test_event_stores_and_kafkas_readers_pass_over_skipped_offsets(recover):
    async def test(world, engine, holders):
        store = EventStore(engine)
        await store.append("anna", Event("Came", {}))
        await asyncio.sleep(0.5)
        await lose(holders[1:])
        await recover(world)
        await store.append("anna", Event("Went", {}), expected_version=0)
        assert [event.event_type for event in await store.load("anna")] == ["Came", "Went"]
        await engine.publish("t", 3)
        options = {"bootstrap_servers": world.kafka, "auto_offset_reset": "earliest"}
        async with AIOKafkaConsumer("t", **options) as consumer:
            assert [(await consumer.getone()).offset for _ in range(4)] == [0, 1, 2, 10**9 + 3]

    played(test, 3)


def test_a_partition_without_replicas_begins_again_only_on_request(recover):
    async def test(world, engine, holders):
        await lose(holders)
        with pytest.raises(CommandFailed, match="--allow-empty"):
            await recover(world)
        await recover(world, "t", empty=True)
        assert (await engine.publish("t", 3)).offset == 10**11  # no replica shows how far it was
        holders[0].start()
        await asyncio.sleep(3)
        assert await stored(engine) == [3]

    played(test, 1)


def test_the_most_complete_replica_is_chosen_and_topics_get_their_replicas_back(recover):
    async def test(world, engine, holders):
        behind = world.nodes[0]
        behind.kill()
        await engine.publish("t", 3)
        await engine.create_topic("late", replication_factor=2, partitions=4)
        await asyncio.sleep(1)
        await lose(world.nodes[2:])
        behind.start()
        await asyncio.sleep(2)
        plan, _ = await recover(world)
        assert plan["metadata_from"] == plan["partitions"][-1]["from"] == "node-2"
        assert await stored(engine) == [0, 1, 2, 3]
        await asyncio.sleep(4)
        status = await cluster_status(world.bootstrap, 5)
        rows = [row for topic in status["topics"] for row in topic["partitions"]]
        assert [sorted(row["in_sync"]) for row in rows] == [["node-1", "node-2"]] * 5
        assert "has left 1 of the topics with fewer replicas" in " ".join(status["risks"])

    played(test, 5, nodes=5)
