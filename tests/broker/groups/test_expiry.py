"""With `group_retention`, a group goes once nobody has used it for so long."""

from __future__ import annotations

import asyncio
from contextlib import contextmanager

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.broker.groups.commands import CODEC, ChangeMembers, MarkGroupEmpty
from aegis_cluster.broker.groups.table import GroupTable
from aegis_cluster.testing import simulated
from aegis_cluster.wire.messages.hosted import GroupHeader, MembersChange

pytestmark = pytest.mark.usefixtures("quiet")

RETENTION_S = 10


@contextmanager
def cluster(retention_s=RETENTION_S, **options):
    with simulated(1, nodes=1, **options) as world:
        (node,) = world.nodes
        node.group_retention_ms = retention_s and retention_s * 1_000
        restart(world)
        yield world


def restart(world):
    world.nodes[0].kill()
    world.nodes[0].start()


async def use(engine, group):
    await engine.create_topic("t", exist_ok=True)
    await engine.publish("t", 1)
    async with engine.subscribe("t", group=group, start="earliest") as messages:
        await (await anext(messages)).ack()


async def groups(engine):
    return {group.name for group in await engine.list_groups()}


def test_only_an_unused_group_goes_and_restarts_do_not_delay_it():
    async def main():
        async with StreamingEngine.connect(world.bootstrap) as engine:
            for name in ("unused", "reset", "idle", "counter"):
                await use(engine, name)
            await engine.create_topic("counter.t.changelog")
            async with engine.subscribe("t", group="idle"):
                for _ in range(3):
                    assert "unused" in await groups(engine)
                    await engine.group("reset").reset("earliest", topics=["t"])
                    await asyncio.sleep(0.4 * RETENTION_S)
                    restart(world)
                await asyncio.sleep(0.3 * RETENTION_S)
                assert await groups(engine) == {"reset", "idle", "counter"}
            await asyncio.sleep(0.8 * RETENTION_S)
            assert await groups(engine) == {"idle", "counter"}  # its last commit is much older

    with cluster() as world:
        world.run(main())


def test_the_group_of_a_processor_goes_once_its_state_is_deleted():
    async def main():
        async with StreamingEngine.connect(world.bootstrap) as engine:
            await use(engine, "counter")
            await engine.create_topic("counter.t.changelog")
            await asyncio.sleep(1.5 * RETENTION_S)
            assert await groups(engine) == {"counter"}
            await engine.delete_topic("counter.t.changelog")
            await asyncio.sleep(0.3 * RETENTION_S)
            assert not await groups(engine)

    with cluster() as world:
        world.run(main())


def test_a_group_with_offsets_in_an_open_transaction_stays():
    async def main():
        async with StreamingEngine.connect(world.bootstrap) as engine:
            await use(engine, "g")
            await engine.publish("t", 2)
            async with engine.producer(transactional_id="p") as bank, bank.transaction() as txn:
                async with engine.subscribe(
                    "t", group="g", delivery_mode="exactly_once"
                ) as messages:
                    await messages.poll(1, timeout=5)
                    await txn.send_offsets(messages)
                await asyncio.sleep(2 * RETENTION_S)
                assert await groups(engine) == {"g"}
            await asyncio.sleep(1.5 * RETENTION_S)
            assert not await groups(engine)

    with cluster() as world:
        world.run(main())


def test_nothing_expires_by_default():
    async def main():
        async with StreamingEngine.connect(world.bootstrap) as engine:
            await use(engine, "g")
            await asyncio.sleep(2 * RETENTION_S)
            assert await groups(engine) == {"g"}

    with cluster(retention_s=None) as world:
        world.run(main())


def test_the_note_is_in_snapshots_and_members_of_kafka_take_it_away():
    table, loaded = GroupTable(), GroupTable()
    table.group("g")
    assert CODEC.encode(MarkGroupEmpty("g")) == b"\x93\x01\xabnote_unused\xa1g"
    table.apply(MarkGroupEmpty("g"), 7)
    for chunk in table.slices():
        loaded.add(chunk)
    assert loaded.get("g") == table.get("g")
    assert loaded.get("g").unused_ms == 7
    loaded.apply(ChangeMembers("g", "host", MembersChange(GroupHeader(), (), ())), 8)
    assert not loaded.get("g").unused_ms
