"""A compacted topic forgets its ended producers on every replica, and only those."""

from __future__ import annotations

import asyncio
import random

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.broker.maintenance import producer_expiry
from aegis_cluster.broker.replica import producer_memory
from aegis_cluster.broker.replica.producers import ProducerTable
from aegis_cluster.broker.replica.settled import CompactionStateMachine
from aegis_cluster.limits import RAFT_TICK_MS
from aegis_cluster.testing import simulated
from aegis_cluster.wire.batch import encode_batch
from aegis_cluster.wire.descriptions import TopicSettings
from aegis_cluster.wire.layout import TRANSACTIONAL_BIT, batch_header
from aegis_cluster.wire.markers import Marker
from tests.broker.harness import Client, Cluster
from tests.broker.test_finalizing import finalize

EXPIRY_TICKS = 100
LIVING = 1


def keyed(producer: int, sequence: int = 0, attributes: int = 0) -> bytes:
    return encode_batch(
        [(1, b"key", b"value", [])],
        producer_id=producer,
        producer_epoch=0,
        base_sequence=sequence,
        attributes=attributes,
    )


@pytest.mark.parametrize(("cleanup", "forgets"), [("compact", True), ("delete", False)])
def test_ended_producers_leave_every_snapshot(monkeypatch, cleanup, forgets):
    monkeypatch.setattr(producer_expiry, "EXPIRY_MS", EXPIRY_TICKS * RAFT_TICK_MS)
    monkeypatch.setattr(producer_expiry, "EVERY_MS", 10 * RAFT_TICK_MS)
    monkeypatch.setattr(producer_memory, "CAPACITY", 20)  # some are in the archive
    cluster = Cluster()
    log_id = cluster.topic(settings=TopicSettings(cleanup=cleanup)).partitions[0].log_id
    finalize(cluster)
    client = Client(cluster, cluster.elect(log_id))
    for producer in range(LIVING, 50):
        client.stored(log_id, keyed(producer))
    for sequence in range(1, 5):
        cluster.tick(EXPIRY_TICKS // 2)
        offset = client.stored(log_id, keyed(LIVING, sequence))
    assert client.stored(log_id, keyed(LIVING, 4)) == offset
    for seed, host in enumerate(cluster.hosts.values()):
        if forgets:
            assert 0 < host.partition(log_id).snapshot.size_bytes < 300
            cluster.power_off(host, random.Random(seed))
            host.start()
        known = [producer for producer, _ in host.partition(log_id).state.producers.known()]
        assert sorted(known) == ([LIVING] if forgets else list(range(LIVING, 50)))


def test_transactions_count_from_their_end_and_open_ones_stay():
    table = ProducerTable()
    for index, producer in enumerate([1, 2, 3, 4], 1):
        batch = batch_header(keyed(producer, attributes=TRANSACTIONAL_BIT))
        table.apply(batch, index=index, offset=index, time_ms=10)
    for index, (producer, time_ms) in enumerate([(2, 0), (3, 20), (4, 30)], 5):
        table.end_transaction(
            Marker(producer, 1, True, 1), index=index, offset=index, time_ms=time_ms
        )
    loaded = ProducerTable()
    for chunk in table.slices():
        loaded.add(chunk)
    assert loaded.forget_unused(15, unknown_ms=15) == 0
    assert loaded.forget_unused(25, unknown_ms=15) == 2
    assert [producer for producer, _ in loaded.known()] == [1, 4]


def test_transactional_producers_expire_too(monkeypatch):
    async def main():
        async with StreamingEngine.connect(world.bootstrap) as engine:
            await engine.create_topic("t", partitions=1, cleanup="compact")
            for number in range(20):
                producer = engine.producer(transactional_id=f"job-{number}")
                async with producer, producer.transaction() as tx:
                    await tx.send("t", number, key="key")
            await asyncio.sleep(15)
            assert not any(forgotten)
            await asyncio.sleep(40)
            assert sum(forgotten) == 20

    def counted(table, *times):
        forgotten.append(forget(table, *times))
        return forgotten[-1]

    forgotten, forget = [], ProducerTable.forget_unused
    monkeypatch.setattr(ProducerTable, "forget_unused", counted)
    monkeypatch.setattr(producer_expiry, "EXPIRY_MS", 30_000)
    with simulated(1, nodes=1) as world:
        world.run(main())


def test_a_snapshot_keeps_since_when_markers_are_timed():
    saved, loaded = (CompactionStateMachine(ProducerTable()) for _ in range(2))
    saved.timed_since_ms = 5
    loader = loaded.loader()
    for chunk in saved.slices():
        loader.add(chunk)
    loader.finish()
    assert loaded.timed_since_ms == 5
