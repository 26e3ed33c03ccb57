"""Readers do not notice where records are, and learn of each object that is wrong."""

import asyncio
import re
from random import Random

import pytest

from aegis_cluster import Offset
from aegis_cluster.broker.replica.timeline import first_batch
from aegis_cluster.broker.tiering import cache, planning, reads
from aegis_cluster.client.read.continuity import Continuity
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.client.read.single_fetch import fetch_once
from aegis_cluster.errors import CorruptLog
from aegis_cluster.monitoring.consumer_collector import collector_of
from aegis_cluster.testing import simulated
from aegis_cluster.testing.knobs import patched
from aegis_cluster.testing.simulator.scheduler import MS, SECOND
from aegis_cluster.wire.messages.records import FetchItem
from tests.broker.tiering.tiered_cluster import TOPIC, TieredCluster


def first_from(cluster, start):
    async def read():
        async with cluster.inner.subscribe(TOPIC, start=start) as reader:
            return await anext(reader)

    return cluster.call(read)


def test_records_are_read_across_the_boundary_without_the_aborted_ones(cluster):
    cluster.fill(10)
    cluster.transact(range(100, 120), aborts=True)
    cluster.transact(range(10, 30), aborts=False)
    cluster.wait_until_remote()
    cluster.engine.alter_topic(TOPIC, local_retention="1h")
    cluster.publish(range(30, 40))
    assert [replica.state.producers.aborted for replica in cluster.replicas()] == [()] * 3
    assert cluster.numbers() == list(range(40))


def test_an_open_transaction_is_not_uploaded(cluster):
    cluster.fill(5)

    async def stay_open():
        async with cluster.inner.producer(transactional_id="t") as p, p.transaction() as open_one:
            await (await open_one.send(TOPIC, [5, ""]))
            await cluster.inner.publish(TOPIC, [6, ""])
            await asyncio.sleep(5)
            assert [replica.state.remote.objects[-1].end.offset for replica in replicas] == [5] * 3

    replicas = cluster.replicas()
    cluster.call(stay_open)
    cluster.wait_until_remote()
    assert cluster.numbers() == list(range(7))


async def work_off(engine, count, after_first=lambda: None):
    handled = []
    async with engine.persistent_subscription(TOPIC, "work", start="earliest") as queue:
        async for message in queue:
            handled.append(message.payload[0])
            await message.ack()
            if len(handled) == 1:
                after_first()
            if len(handled) == count:
                break
    return sorted(handled)


@pytest.mark.parametrize("outage_s", [0, 200])
def test_a_queue_delivers_remote_records_and_parks_none_for_an_outage(cluster, outage_s):
    cluster.fill(100)

    def begin_outage():
        cluster.store.is_down = True
        cluster.world.scheduler.after(outage_s * SECOND, setattr, cluster.store, "is_down", False)

    assert cluster.call(work_off, cluster.inner, 100, begin_outage) == list(range(100))


def test_a_queue_skips_no_missing_object(cluster):
    cluster.fill(30)
    name = cluster.leader().state.remote.objects[1].name
    del cluster.store.files[name]
    with pytest.raises(CorruptLog, match=name):
        cluster.call(work_off, cluster.inner, 30)


@pytest.mark.parametrize("is_down", [False, True])
def test_a_group_within_remote_records_has_its_lag(cluster, is_down):
    cluster.fill(30)

    async def read_some():
        async with cluster.inner.subscribe(TOPIC, group="slow", start="earliest") as reader:
            async for message in reader:
                if message.offset == 10:
                    break

    cluster.call(read_some)
    cluster.sleep(60)
    cluster.store.is_down = is_down

    async def collect():
        async with collector_of(cluster.inner.session) as collector:
            return (await collector.take()).observed

    (consumer,) = cluster.call(collect)
    (backlog,) = consumer.behind
    assert backlog.records == 19
    assert backlog.seconds is None if is_down else backlog.seconds >= 60


def test_a_search_by_time_finds_each_record(cluster):
    cluster.engine.create_topic(TOPIC, local_retention="1s")
    for number in range(40):
        cluster.publish([number])
        cluster.sleep(0.01)
    times = [first_from(cluster, Offset.at(offset)).timestamp for offset in range(40)]
    cluster.wait_until_remote()
    for offset, time in enumerate(times):
        assert first_from(cluster, time).offset == offset
    later_ms = int(times[-1].timestamp() * 1_000) + 2
    found = cluster.call(
        lambda: list_offsets(
            cluster.inner.cluster, TOPIC, cluster.inner.deadline(5), time_ms=later_ms
        )
    )
    assert found[0].at_time == 40


@pytest.mark.parametrize("offset", [0, 77, 150, 299])
def test_the_first_record_of_a_seek_takes_at_most_four_requests(cluster, offset):
    cluster.fill(300)
    cluster.wait_until(
        lambda: any(stored.level == 2 for stored in cluster.leader().state.remote.objects),
        "there are pages of pages",
    )
    cluster.wait_until_tidy()
    shard = next(
        s
        for node in cluster.world.nodes
        for s in node.running()
        if cluster.leader() in s.env.partitions.values()
    )
    loads = []
    start = shard.remote_reads.cache._start
    shard.remote_reads.cache._start = lambda *load: (loads.append(load), start(*load))
    item = FetchItem(cluster.leader().log_id, offset, 1)

    async def fetch():
        client = cluster.inner.cluster
        leader = client.metadata.address_of(await client.topic(TOPIC, client.deadline_in(5)), 0)
        return await fetch_once(client, leader, item, client.deadline_in(5))

    _, frames = cluster.call(fetch)
    assert first_batch(frames)[1].base_offset == offset
    assert 2 <= len(loads) <= 4


def test_a_slow_store_is_read_ahead(cluster):
    cluster.fill(300)
    cluster.store.latency_us = 100 * MS
    began = cluster.world.now
    assert cluster.numbers() == list(range(300))
    one_by_one = 300 * 0.1
    assert cluster.world.now - began < one_by_one / 2


def test_the_indexes_of_small_objects_are_read_together():
    with patched([(planning, "OBJECT_BYTES", 600)]), simulated() as world:
        cluster = TieredCluster(world)
        cluster.fill(400)
        objects = cluster.leader().state.remote.objects
        cluster.store.latency_us = 100 * MS
        began = world.now
        assert cluster.numbers() == list(range(400))
        assert world.now - began < len(objects) * 0.1 / 2


def test_a_message_that_is_larger_than_the_cache_is_read(cluster):
    cluster.fill(3)
    cluster.engine.publish(TOPIC, [3, Random(0).randbytes(cache.REMOTE_CACHE_BYTES).hex()])
    cluster.publish(range(4, 6))
    cluster.wait_until_remote()
    assert cluster.numbers() == list(range(6))


def test_the_cache_is_bounded_and_is_freed(cluster):
    cluster.fill(300)
    assert cluster.numbers() == list(range(300))
    caches = [shard.remote_reads.cache for node in cluster.world.nodes for shard in node.running()]
    assert 0 < max(each.size for each in caches) <= cache.REMOTE_CACHE_BYTES
    cluster.sleep(cache.UNUSED_MS / 1_000 + 1)
    assert [each.size for each in caches] == [0] * 3


def test_many_partitions_share_a_few_loads(cluster, monkeypatch):
    monkeypatch.setattr(cache, "LOADS_MAX", 2)
    cluster.engine.create_topic(TOPIC, partitions=12, local_retention="1s")
    for number in range(120):
        cluster.engine.publish(TOPIC, [number], key=str(number))
    cluster.sleep(8)
    assert all(
        replica.local_start_offset == replica.high_watermark for replica in cluster.replicas()
    )
    assert sorted(cluster.numbers()) == list(range(120))


def test_a_store_that_is_slower_than_any_wait_is_still_read(cluster):
    cluster.fill(4)
    cluster.store.delay_us = lambda: (reads.REMOTE_WAIT_MS // 1_000 + 1) * SECOND
    assert cluster.numbers() == list(range(4))


def remove(files, name, _):
    del files[name]


def cut(files, name, _):
    files[name] = files[name][0][:100], 0


def flip(files, name, _):
    data = bytearray(files[name][0])
    data[100] ^= 1
    files[name] = bytes(data), 0


def replace_by_another(files, name, other):
    files[name] = files[other]


@pytest.mark.parametrize("harm", [remove, cut, flip, replace_by_another])
def test_a_damaged_object_is_an_error_that_names_it(cluster, harm):
    cluster.fill(12)
    other, stored = cluster.leader().state.remote.objects[:2]
    whole = cluster.store.files[stored.name]
    harm(cluster.store.files, stored.name, other.name)
    with pytest.raises(CorruptLog, match=re.escape(stored.name)):
        cluster.numbers()
    assert stored.name in cluster.problems()
    assert [replica.integrity.damage for replica in cluster.replicas()] == [None] * 3
    assert first_from(cluster, Offset.at(stored.end.offset)).offset == stored.end.offset
    cluster.store.files[stored.name] = whole
    assert cluster.numbers() == list(range(12))


def test_a_checkpoint_within_remote_records_continues(cluster):
    cluster.fill(20)
    status = cluster.engine.check_checkpoint(TOPIC, {0: 7})
    assert status.continuity is Continuity.CONTINUES
    assert cluster.engine.check_checkpoint(TOPIC, status.next).continuity is Continuity.CONTINUES


def test_a_reader_that_lacks_only_an_expired_marker_has_missed_nothing(cluster):
    cluster.engine.create_topic(TOPIC, retention="8s", local_retention="1s")
    cluster.transact(range(3), aborts=False)
    cluster.wait_until_remote()
    assert cluster.snapshot().bounds[TOPIC][0].lag(3) == 0
    cluster.wait_until(lambda: cluster.leader().log_start_offset == 4, "all has expired")
    assert cluster.engine.check_checkpoint(TOPIC, {0: 3}).continuity is Continuity.CONTINUES
    assert cluster.engine.check_checkpoint(TOPIC, {0: 2}).continuity is Continuity.HOLE
