"""No native writer puts a key into its old partition after the topic has grown."""

import asyncio

import pytest

from aegis_cluster import Message, StreamingEngine
from aegis_cluster.cluster import growth
from aegis_cluster.errors import AegisError
from aegis_cluster.ids import METADATA_LOG
from aegis_cluster.wire.partitioner import partition_for
from tests.growth.rig import (
    KEYS,
    TOPIC,
    by_key,
    described,
    in_cluster,
    in_order,
    read_all,
    round_of,
)

pytestmark = pytest.mark.simulation


async def grow_elsewhere(world, count):
    """Grow the topic, so that the test's own engine does not learn of it."""
    async with StreamingEngine.connect(world.bootstrap) as operator:
        await operator.alter_topic(TOPIC, partitions=count)


async def by_publish(engine, messages):
    return await asyncio.gather(*(engine.publish(TOPIC, message) for message in messages))


async def by_publish_many(engine, messages):
    receipts = await engine.publish_many(TOPIC, messages)
    assert sum(receipt.count for receipt in receipts) == len(messages)


async def by_post(engine, messages):
    async with engine.producer(compression="lz4") as producer:
        for message in messages:
            producer.post(TOPIC, message)


async def by_send(engine, messages, **options):
    async with engine.producer(**options) as producer:
        pending = [await producer.send(TOPIC, message) for message in messages]
    return [await each for each in pending]


async def without_id(engine, messages):
    return await by_send(engine, messages, idempotent=False)


async def without_acks(engine, messages):
    await by_send(engine, messages, acks="none", idempotent=False)


async def by_transaction(engine, messages):
    async with engine.producer(transactional_id="t") as producer, producer.transaction() as tx:
        await tx.send_many(TOPIC, messages)


@pytest.mark.parametrize(
    "write",
    [by_publish, by_publish_many, by_post, by_send, without_id, without_acks, by_transaction],
)
def test_a_writer_that_has_not_heard_of_the_growth_hashes_again(write):
    async def work(world, engine):
        await write(engine, round_of(0))
        await grow_elsewhere(world, 3)
        await grow_elsewhere(world, 7)
        assert len(engine.cluster.metadata.topic(TOPIC).partitions) == 2
        receipts = await write(engine, [*round_of(1), *round_of(2)])
        read = await read_all(engine)
        assert by_key(read) == in_order(3)
        newer = {(m.key, m.payload): (m.partition, m.offset) for m in read if m.payload}
        assert all(at[0] == partition_for(key.encode(), 7) for (key, _), at in newer.items())
        if receipts:
            wanted = [newer[key, number] for number in (1, 2) for key in KEYS]
            assert [(receipt.partition, receipt.offset) for receipt in receipts] == wanted

    in_cluster(work)


def test_a_transaction_stays_open_across_the_boundary():
    async def work(world, engine):
        async with engine.producer(transactional_id="t") as producer, producer.transaction() as tx:
            await asyncio.gather(*[await tx.send(TOPIC, message) for message in round_of(0)])
            await grow_elsewhere(world, 5)
            await tx.send_many(TOPIC, round_of(1))
            await tx.send_many(TOPIC, ["chosen"], partition=1)
            await tx.send_many(TOPIC, round_of(2))
        read = await read_all(engine)
        assert by_key(read) == {**in_order(3), None: ["chosen"]}
        assert [m.partition for m in read if m.key is None] == [1]

    in_cluster(work)


async def partition_beside_controller(world, engine):
    """Return a partition of one replica, and its node, which is not the controller."""
    await engine.publish_many(TOPIC, round_of(0))
    return next(
        (placed.partition, node)
        for placed in (await described(engine)).partitions
        for node in world.nodes
        if node.partition(placed.log_id) and not node.partition(METADATA_LOG).leads
    )


def when_an_attempt_begins(monkeypatch, act):
    begin = growth.begin

    def begin_and_act(*arguments):
        monkeypatch.setattr(growth, "begin", begin)
        act()
        return begin(*arguments)

    monkeypatch.setattr(growth, "begin", begin_and_act)


@pytest.mark.parametrize(("is_fenced", "longest_wait"), [(False, 1), (True, 5)])
def test_a_missing_partition_prevents_the_growth_and_writes_go_on(
    monkeypatch, is_fenced, longest_wait
):
    async def work(world, engine):
        lost, node = await partition_beside_controller(world, engine)
        if is_fenced:
            when_an_attempt_begins(monkeypatch, node.kill)
        else:
            node.kill()
        growing = asyncio.create_task(engine.alter_topic(TOPIC, partitions=4, timeout=15))
        key = next(key for key in KEYS if partition_for(key.encode(), 2) != lost)
        while not growing.done():
            await engine.publish(TOPIC, Message(key, 0), timeout=longest_wait)
            await asyncio.sleep(0.2)
        with pytest.raises(AegisError, match=f"cannot grow while {TOPIC}/{lost} takes no writes"):
            await growing
        info = await described(engine)
        assert (len(info.partitions), info.growth) == (2, (is_fenced, 0, ()))
        node.start()
        await engine.alter_topic(TOPIC, partitions=4)
        assert len((await described(engine)).growth.boundaries) == 1

    in_cluster(work, replication_factor=1)


def test_a_new_controller_finishes_an_attempt_that_nobody_waits_for():
    async def work(world, engine):
        await engine.publish_many(TOPIC, round_of(0))
        old = next(node for node in world.nodes if node.partition(METADATA_LOG).leads)
        growing = asyncio.create_task(engine.alter_topic(TOPIC, partitions=4))
        while not next(old.running()).table.topics[TOPIC].growth.target:  # noqa: ASYNC110
            await asyncio.sleep(0.0001)
        old.kill()
        growing.cancel()
        await asyncio.sleep(10)
        await engine.publish_many(TOPIC, round_of(1))
        assert len((await described(engine)).partitions) == 4
        assert by_key(await read_all(engine)) == in_order(2)

    in_cluster(work)


def test_other_settings_change_with_the_partitions():
    async def work(world, engine):
        await asyncio.gather(
            engine.alter_topic(TOPIC, partitions=4, retention="1h", replication_factor=3),
            engine.alter_topic(TOPIC, partitions=4),
        )
        info = await described(engine)
        assert [len(placed.replicas) for placed in info.partitions] == [3] * 4
        assert (info.settings.retention_ms, len(info.growth.boundaries)) == (3_600_000, 1)

    in_cluster(work, replication_factor=1)


@pytest.mark.parametrize("has_outage", [False, True])
def test_delayed_messages_that_fall_due_during_growths_keep_their_order(has_outage):
    rounds = 150

    async def work(world, engine):
        for number in range(rounds):
            await asyncio.gather(*(engine.publish(TOPIC, number, key=k, delay=60) for k in KEYS))
            await asyncio.sleep(0.005)
        async with engine.subscribe(TOPIC, start="earliest") as subscriber:
            await anext(subscriber)
        for count in (3, 5, 8):
            await engine.alter_topic(TOPIC, partitions=count)
            if has_outage and count == 5:
                for node in world.nodes:
                    node.kill("an outage")
                    node.start()
        await asyncio.sleep(30)
        return await described(engine), await read_all(engine)

    topic, messages = in_cluster(work)
    counts = [2, 3, 5, 8]
    generations = [topic.growth.generation_of(m.partition, m.offset) for m in messages]
    assert len(set(generations)) > 2
    for message, generation in zip(messages, generations, strict=True):
        assert message.partition == partition_for(message.key.encode(), counts[generation])
    assert by_key(messages) == in_order(rounds)
