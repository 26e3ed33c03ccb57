"""A changelog is as small as its keys on every replica, however many commits it has had."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.broker.maintenance import compaction
from aegis_cluster.client.read import fetched_frames
from aegis_cluster.ids import TopicPartition
from aegis_cluster.stream.stores.changelog import restore
from aegis_cluster.stream.stores.sqlite_store import SqliteStore
from aegis_cluster.testing import simulated

pytestmark = pytest.mark.simulation

KEYS, WRITES = 20, 600


async def write(engine, topic, count):
    """Single writes, of which a tenth is in transactions, each with an aborted one before it."""
    await engine.create_topic(topic, cleanup="compact", partitions=1)
    async with engine.producer(transactional_id=topic) as producer:
        for number in range(count):
            key, value = str(number % KEYS), b"%d" % number
            if number % 10:
                await engine.publish(topic, value, key=key)
                continue
            with pytest.raises(ZeroDivisionError):  # noqa: PT012
                async with producer.transaction() as block:
                    await (await block.send(topic, b"aborted", key=key))
                    raise ZeroDivisionError
            async with producer.transaction() as block:
                await block.send(topic, value, key=key)


@pytest.mark.release
def test_a_changelog_is_as_small_and_as_quickly_restored_as_one_write_to_each_key(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(compaction, "QUIET_BYTES", 1_000)
    batches = []
    monkeypatch.setattr(fetched_frames, "is_hidden", counted(fetched_frames.is_hidden, batches))

    async def restored(engine, topic):
        batches.clear()
        store = SqliteStore(tmp_path / topic, topic)
        await restore(engine.cluster, TopicPartition(topic, 0), store, lambda _: None, 60)
        state = dict(store.scan(b"", b"\xff"))
        store.close()
        return state, len(batches)

    async def main(world):
        async with StreamingEngine.connect(world.bootstrap) as engine:
            await write(engine, "young", KEYS)
            await write(engine, "old", WRITES)
            await asyncio.sleep(60)
            return await restored(engine, "young"), await restored(engine, "old")

    with simulated() as world:
        (_, few), (state, many) = world.run(main(world))
        assert state == {b"%d" % key: b"%d" % (WRITES - KEYS + key) for key in range(KEYS)}
        assert many <= 2 * few
        for node in world.nodes:
            (partition,) = [
                partition for _, partition in node.partitions() if partition.name.topic == "old"
            ]
            names = node.disk.list_dir(partition.log.directory)
            assert len([name for name in names if name.endswith(".log")]) <= 3
            assert sum(segment.end for segment in partition.log.segments) < 300 * KEYS
            assert len(partition.state.producers.aborted) <= 2, "those of the last segment"


def counted(function, calls):
    return lambda *arguments: calls.append(None) or function(*arguments)
