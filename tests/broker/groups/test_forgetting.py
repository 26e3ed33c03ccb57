"""A group forgets deleted topics, except those that a member waits for."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.broker.groups import forgetting
from aegis_cluster.broker.groups.commands import CODEC, ForgetTopics
from aegis_cluster.broker.groups.positions import CommittedOffset, Positions, pack
from aegis_cluster.ids import TopicPartition
from aegis_cluster.testing import simulated
from aegis_cluster.wire.partitioner import partition_for

pytestmark = pytest.mark.usefixtures("quiet")


def tables(world):
    """The table with the group, on each node."""
    found = []
    for (shard,) in (node.running() for node in world.nodes):
        placed = shard.env.metadata.topics["__groups"].partitions
        log = placed[partition_for(b"g", len(placed))].log_id
        found.append(shard.env.partitions[log].state.state_machine.table)
    return found


def remembered(world):
    """The topics in which the group has offsets, and those that it has followed, on each node."""
    return [
        (
            {place.topic for place in table.positions("g")},
            {*table.get("g").logs, *table.get("g").first_seen, *table.get("g").partitions},
        )
        for table in tables(world)
    ]


def test_every_replica_forgets_a_deleted_topic(monkeypatch):
    async def main():
        async with StreamingEngine.connect(world.bootstrap) as engine:
            for topic in both:
                await engine.create_topic(topic, partitions=1)
                await engine.publish(topic, 1)
            async with engine.subscribe(sorted(both), group="g", start="earliest") as messages:
                for _ in both:
                    await (await anext(messages)).ack()
            await engine.delete_topic("goes")
            await asyncio.sleep(2)
            assert remembered(world) == [({"stays"}, both)] * 3
            monkeypatch.setattr(forgetting, "EVERY_MS", 500)
            async with engine.subscribe("stays", group="g"):
                await asyncio.sleep(2)
            assert remembered(world) == [({"stays"}, {"stays"})] * 3

    both = {"goes", "stays"}
    with simulated(1) as world:
        world.run(main())


def test_a_member_that_waits_for_a_topic_reads_it_from_its_beginning(monkeypatch):
    monkeypatch.setattr(forgetting, "EVERY_MS", 500)

    async def main():
        async with StreamingEngine.connect(world.bootstrap) as engine:
            await engine.create_topic("t", partitions=1)
            async with engine.subscribe("t", group="g", start="latest"):
                await engine.delete_topic("t")
                await asyncio.sleep(2)
                assert remembered(world) == [(set(), {"t"})]
                await engine.create_topic("t", partitions=1)
                await asyncio.sleep(1)
                assert tables(world)[0].get("g").is_added_later(TopicPartition("t", 0))
                await engine.delete_topic("t")
                await asyncio.sleep(1)
            async with engine.subscribe("other.*", group="g"):
                await asyncio.sleep(2)
            assert remembered(world) == [(set(), set())]

    with simulated(1, nodes=1) as world:
        world.run(main())


def test_a_stopped_group_reads_its_newest_recreated_topics_from_their_beginning(monkeypatch):
    monkeypatch.setattr(forgetting, "REMEMBERED_MAX", 1)

    async def main():
        async with StreamingEngine.connect(world.bootstrap) as engine:
            for topic in ("old", "new"):
                await engine.create_topic(topic)
                async with engine.subscribe(topic, group="g"):
                    pass
                await engine.delete_topic(topic)
            await asyncio.sleep(2)
            assert remembered(world) == [(set(), {"new"})]
            await engine.create_topic("new")
            await engine.publish("new", "first")
            async with engine.subscribe("new", group="g") as messages:
                assert [message.payload for message in await messages.poll()] == ["first"]

    with simulated(1, nodes=1) as world:
        world.run(main())


def test_packed_offsets_tell_their_logs():
    rows = {
        TopicPartition("t", number): CommittedOffset(5, 7 + number, 1, "s", 2) for number in (0, 1)
    }
    assert Positions(pack(rows)).logs() == {7, 8}


def test_the_command_keeps_its_bytes():
    command = ForgetTopics("g", (7,), ("t",))
    stored = bytes.fromhex("9501ad666f726765745f746f70696373a167910791a174")
    assert (CODEC.encode(command), CODEC.decode(stored)) == (stored, command)
