"""The tombstones of moved keys expire, and no reader ends with a value that one had deleted."""

import asyncio
import random

import pytest

from aegis_cluster import Message, versions
from aegis_cluster.backup.create import create_backup
from aegis_cluster.backup.reader import Backup
from aegis_cluster.backup.restore.logs import SavedCluster
from aegis_cluster.backup.restore.topic import TopicRestore
from aegis_cluster.broker.maintenance import compaction
from aegis_cluster.storage.compaction import segments
from aegis_cluster.testing.simulator.memory_archive import MemoryArchive
from tests.growth.rig import KEYS, TOPIC, described, in_cluster, round_of

pytestmark = [pytest.mark.simulation, pytest.mark.usefixtures("quiet")]

COMPACTED = {"cleanup": "compact", "tombstone_retention": "4s"}


@pytest.fixture(autouse=True)
def _quick_passes(monkeypatch):
    monkeypatch.setattr(compaction, "SEGMENT_MS", 2_000)
    monkeypatch.setattr(compaction, "WAITED_MS", 2_000)


async def check(engine, wanted, topic=TOPIC):
    """Compare the table that a new reader gets, and return the number of tombstones."""
    read = []
    async with engine.subscribe(topic, start="earliest") as reader:
        while any((await reader.lag()).values()):
            read += await reader.poll(timeout=0.2)
    table = {message.key: message.payload for message in read}
    assert {key: value for key, value in table.items() if value is not None} == wanted
    return sum(message.payload is None for message in read)


async def until_none_is_left(engine, wanted):
    while await check(engine, wanted):  # noqa: ASYNC110
        await asyncio.sleep(2)


async def grow_and_delete(engine):
    await engine.alter_topic(TOPIC, partitions=4)
    await engine.publish_many(TOPIC, [Message(key, None) for key in KEYS])
    last = {f"last-{number}": 1 for number in range(16)}  # a log's last record always stays
    await engine.publish_many(TOPIC, list(last.values()), list(last))
    return last


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(8))
def test_random_keys_through_growths_and_restarts(seed, monkeypatch):
    monkeypatch.setattr(segments, "MOVED_BYTES_MAX", 60)
    rng = random.Random(seed)

    async def work(world, engine):
        table = {}
        for number, count in enumerate((2, 3, 3, 5, 5)):
            await engine.alter_topic(TOPIC, partitions=count)
            changes = {key: rng.choice((number, None)) for key in rng.sample(KEYS, 16)}
            changes |= {f"last-{n}": number for n in range(24)}
            await engine.publish_many(TOPIC, [Message(*change) for change in changes.items()])
            table = {key: value for key, value in (table | changes).items() if value is not None}
            node = rng.choice(world.nodes)
            node.kill()
            await asyncio.sleep(rng.random() * 8)
            node.start()
            await asyncio.sleep(rng.random() * 10)
            await check(engine, table)
        await until_none_is_left(engine, table)
        for node in world.nodes:  # so that each replica is read
            node.kill()
            await check(engine, table)
            node.start()
            await asyncio.sleep(2)

    in_cluster(work, **COMPACTED)


def test_tombstones_wait_for_an_old_partition_that_is_away():
    async def work(world, engine):
        await engine.publish_many(TOPIC, round_of(0))
        last = await grow_and_delete(engine)
        old = (await described(engine)).partitions[0].log_id
        (node,) = (node for node in world.nodes if node.partition(old))
        node.kill()
        await asyncio.sleep(40)
        node.start()
        await until_none_is_left(engine, last)

    in_cluster(work, replication_factor=1, **COMPACTED)


def test_a_backup_that_continues_an_earlier_one_brings_no_value_back():
    async def work(world, engine):
        archive = MemoryArchive()
        await engine.publish_many(TOPIC, round_of(0))
        await asyncio.sleep(10)
        await create_backup(engine.cluster, archive, timeout_s=10)
        last = await grow_and_delete(engine)
        while await check(engine, last):
            await create_backup(engine.cluster, archive, timeout_s=10)
            await asyncio.sleep(3)
        await create_backup(engine.cluster, archive, timeout_s=10)
        restore = TopicRestore(SavedCluster(Backup(archive)), TOPIC, "again", lambda *_: None)
        await restore.run(engine.cluster, 10)
        await check(engine, last, "again")

    in_cluster(work, nodes=1, **COMPACTED)


def test_they_stay_with_their_values_until_the_upgrade_is_finalized():
    async def work(world, engine):
        await engine.publish_many(TOPIC, round_of(0))
        last = await grow_and_delete(engine)
        await asyncio.sleep(60)
        assert 0 < await check(engine, last) < len(KEYS)

    in_cluster(work, nodes=1, finalized=versions.FLOOR, **COMPACTED)
