"""The tombstones of moved keys expire, and no reader ends with a value that one had deleted."""

import asyncio
import random

import pytest

from aegis_cluster import Message, versions
from aegis_cluster.backup.create import create_backup
from aegis_cluster.backup.reader import Backup
from aegis_cluster.backup.restore.logs import SavedCluster
from aegis_cluster.backup.restore.topic import TopicRestore
from aegis_cluster.broker.maintenance import compaction, settling
from aegis_cluster.storage.compaction import segments
from aegis_cluster.testing.simulator.memory_archive import MemoryArchive
from aegis_cluster.wire.partitioner import partition_for
from tests.growth.rig import KEYS, TOPIC, in_cluster, round_of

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
    """Delete the keys that move, and return the table. The old partitions get no record."""
    await engine.alter_topic(TOPIC, partitions=4)
    moved = [key for key in KEYS if partition_for(key.encode(), 4) >= 2]
    await engine.publish_many(TOPIC, [Message(key, None) for key in moved])
    return {key: 0 for key in KEYS if key not in moved}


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


def test_tombstones_wait_until_the_old_partitions_are_compacted(monkeypatch):
    begin = compaction.Compaction._begin

    def only_in_new_partitions(self, partition, settings):
        return partition.name.partition >= 2 and begin(self, partition, settings)

    async def work(world, engine):
        await engine.publish_many(TOPIC, round_of(0))
        table = await grow_and_delete(engine)
        monkeypatch.setattr(compaction.Compaction, "_begin", only_in_new_partitions)
        await asyncio.sleep(60)
        assert await check(engine, table)
        monkeypatch.setattr(compaction.Compaction, "_begin", begin)
        await until_none_is_left(engine, table)

    in_cluster(work, nodes=1, **COMPACTED)


def test_a_backup_that_continues_an_earlier_one_brings_no_value_back():
    """Each archive gets its second backup at another moment of the tombstones' way."""

    async def work(world, engine):
        archives = [MemoryArchive() for _ in range(12)]
        await engine.publish_many(TOPIC, round_of(0))
        await asyncio.sleep(10)
        for archive in archives:
            await create_backup(engine.cluster, archive, timeout_s=10)
        table = await grow_and_delete(engine)
        for archive in archives:
            await asyncio.sleep(2)
            await create_backup(engine.cluster, archive, timeout_s=10)
        await until_none_is_left(engine, table)
        for archive in archives:
            await create_backup(engine.cluster, archive, timeout_s=10)
        for number, archive in enumerate(archives):
            saved = SavedCluster(Backup(archive))
            await TopicRestore(saved, TOPIC, f"t{number}", lambda *_: None).run(engine.cluster, 10)
            await check(engine, table, f"t{number}")

    in_cluster(work, nodes=1, **COMPACTED)


def test_a_backup_drops_a_value_whose_tombstone_has_gone_before_its_note(monkeypatch):
    def timed(self, partition, settled, last, timed=settling.CompactionAgreement._timed):
        return timed(self, partition, settled, last) if partition.name.partition >= 2 else settled

    async def work(world, engine):
        archive = MemoryArchive()
        await engine.publish_many(TOPIC, round_of(0))
        await asyncio.sleep(10)
        await create_backup(engine.cluster, archive, timeout_s=10)
        table = await grow_and_delete(engine)
        await until_none_is_left(engine, table)
        await create_backup(engine.cluster, archive, timeout_s=10)
        saved = SavedCluster(Backup(archive))
        await TopicRestore(saved, TOPIC, "restored", lambda *_: None).run(engine.cluster, 10)
        await check(engine, table, "restored")

    monkeypatch.setattr(settling.CompactionAgreement, "_timed", timed)
    in_cluster(work, nodes=1, **COMPACTED)


def test_they_stay_with_their_values_until_the_upgrade_is_finalized():
    async def work(world, engine):
        await engine.publish_many(TOPIC, round_of(0))
        table = await grow_and_delete(engine)
        await asyncio.sleep(60)
        assert await check(engine, table) == len(KEYS) - len(table)

    in_cluster(work, nodes=1, finalized=versions.FLOOR, **COMPACTED)
