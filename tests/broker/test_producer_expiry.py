"""A compacted topic forgets its ended producers on every replica, and only those."""

from __future__ import annotations

import random

import pytest

from aegis_cluster.broker.maintenance import producer_expiry
from aegis_cluster.broker.replica import producer_memory
from aegis_cluster.broker.replica.producers import ProducerTable
from aegis_cluster.limits import RAFT_TICK_MS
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


@pytest.mark.parametrize(
    ("cleanup", "is_finalized", "forgets"),
    [("compact", True, True), ("compact", False, False), ("delete", True, False)],
)
def test_ended_producers_leave_every_snapshot(monkeypatch, cleanup, is_finalized, forgets):
    monkeypatch.setattr(producer_expiry, "EXPIRY_MS", EXPIRY_TICKS * RAFT_TICK_MS)
    monkeypatch.setattr(producer_expiry, "EVERY_MS", 10 * RAFT_TICK_MS)
    monkeypatch.setattr(producer_memory, "CAPACITY", 20)  # some are in the archive
    cluster = Cluster()
    log_id = cluster.topic(settings=TopicSettings(cleanup=cleanup)).partitions[0].log_id
    if is_finalized:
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
    assert not loaded.has_unused(20), "the age of a row without a time is not known"
    loaded.forget_unused(25)
    assert [producer for producer, _ in loaded.known()] == [1, 4]
