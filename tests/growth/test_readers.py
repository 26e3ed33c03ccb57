"""Readers finish what came before a growth, and only then read what follows."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from aegis_cluster import Offset
from aegis_cluster.backup.create import create_backup
from aegis_cluster.backup.reader import Backup
from aegis_cluster.backup.restore.logs import SavedCluster
from aegis_cluster.backup.restore.topic import TopicRestore
from aegis_cluster.client.read.generations import ACK_WAIT_S
from aegis_cluster.client.read.history import messages_after
from aegis_cluster.testing.simulator.memory_archive import MemoryArchive
from tests.growth.rig import (
    KEYS,
    TOPIC,
    by_key,
    drain,
    in_cluster,
    in_order,
    read_all,
    round_of,
    write_generations,
)

pytestmark = pytest.mark.simulation


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"isolation": "read_uncommitted"},
        {"group": "g"},
        {"group": "g", "ack_mode": "none"},
        {"group": "g", "ack_mode": "manual"},
        {"group": "g", "delivery_mode": "at_most_once"},
        {"group": "g", "delivery_mode": "exactly_once"},
    ],
    ids=str,
)
def test_a_reader_that_starts_later_gets_each_key_in_order(options):
    async def work(world, engine):
        rounds = await write_generations(engine)
        async with (
            engine.producer(transactional_id="needed-for-exactly-once"),
            engine.subscribe(TOPIC, start="earliest", **options) as subscriber,
        ):
            assert by_key(await drain(subscriber, ACK_WAIT_S + 1)) == in_order(rounds)

    in_cluster(work)


def test_a_reader_can_opt_out():
    async def work(world, engine):
        rounds = await write_generations(engine)
        read = by_key(await read_all(engine, ordered=False))
        assert read != in_order(rounds)
        assert {key: sorted(payloads) for key, payloads in read.items()} == in_order(rounds)

    in_cluster(work)


def test_a_reader_that_is_behind_learns_of_the_growth_from_its_fetch():
    async def work(world, engine):
        async with engine.subscribe(TOPIC, start="earliest") as subscriber:
            subscriber.pause([0, 1])
            async with type(engine).connect(world.bootstrap) as other:
                rounds = await write_generations(other)
            subscriber.resume([0, 1])
            assert by_key(await drain(subscriber)) == in_order(rounds)

    in_cluster(work)


def test_a_seek_to_the_beginning_and_history_keep_the_order_too():
    async def work(world, engine):
        rounds = await write_generations(engine)
        async with engine.subscribe(TOPIC, start="earliest") as subscriber:
            await drain(subscriber)
            for partition in reversed(subscriber.assignment):
                await subscriber.seek(partition, Offset.EARLIEST)
            assert by_key(await drain(subscriber)) == in_order(rounds)
        assert by_key(await engine.history(TOPIC, 1_000)) == in_order(rounds)
        since = messages_after(engine.cluster, TOPIC, 0, engine.deadline(None))
        assert by_key([message async for message in since]) == in_order(rounds)

    in_cluster(work)


def test_a_paused_partition_holds_no_other_back(caplog):
    async def work(world, engine):
        await write_generations(engine)
        everything = await read_all(engine)
        async with engine.subscribe(TOPIC, start="earliest") as subscriber:
            subscriber.pause([0])
            assert len(await drain(subscriber)) == sum(m.partition != 0 for m in everything)

    in_cluster(work)
    assert f"{TOPIC}/0 is paused before its topic grew" in caplog.text


def test_a_delayed_message_comes_before_the_next_generation():
    async def work(world, engine):
        await write_generations(engine, counts=(4,), rounds=1)
        read = []
        async with engine.subscribe(TOPIC, start="earliest") as subscriber:
            (first,) = await subscriber.poll(1)
            await first.nack(delay=60)
            read += await drain(subscriber, 100)
        assert by_key(read) == in_order(2)

    in_cluster(work)


def test_a_member_waits_until_the_others_have_committed_the_boundary(caplog):
    async def work(world, engine):
        options = {"group": "g", "start": "earliest", "ack_mode": "manual"}
        async with AsyncExitStack() as stack:
            slow, quick = [
                await stack.enter_async_context(engine.subscribe(TOPIC, **options))
                for _ in range(2)
            ]
            await engine.publish_many(TOPIC, round_of(0))
            await engine.alter_topic(TOPIC, partitions=4)
            await asyncio.sleep(10)
            await engine.publish_many(TOPIC, round_of(1))
            held, done = await drain(slow), await drain(quick)
            assert {message.payload for message in held + done} == {0}
            for message in done + held[:-1]:
                await message.ack()
            assert await drain(quick, 40) == []
            await held[-1].ack()
            assert len(await drain(slow) + await drain(quick)) == len(KEYS)

    in_cluster(work)
    assert "its newer messages wait until group g has committed" in caplog.text


def test_a_group_that_starts_at_the_end_waits_for_nothing():
    async def work(world, engine):
        await write_generations(engine)
        async with AsyncExitStack() as stack:
            members = [
                await stack.enter_async_context(engine.subscribe(TOPIC, group="g", start="latest"))
                for _ in range(3)
            ]
            await asyncio.sleep(10)
            await engine.publish_many(TOPIC, round_of(0))
            read = await asyncio.gather(*map(drain, members))
        assert by_key(message for some in read for message in some) == in_order(1)

    in_cluster(work)


def test_a_restored_topic_has_its_boundaries():
    async def work(world, engine):
        rounds = await write_generations(engine)
        archive = MemoryArchive()
        await create_backup(engine.cluster, archive, timeout_s=10)
        restore = TopicRestore(SavedCluster(Backup(archive)), TOPIC, "again", lambda *_: None)
        await restore.run(engine.cluster, 10)
        await engine.publish_many("again", round_of(rounds))
        assert by_key(await read_all(engine, "again")) == in_order(rounds + 1)

    in_cluster(work, nodes=1)
