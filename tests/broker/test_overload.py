"""Tests what a shard holds stays within its pools, however much its clients ask for or write."""

from __future__ import annotations

import pytest

from aegis_cluster.broker.network import clients
from aegis_cluster.broker.network.transport import Listener
from aegis_cluster.limits import KIB
from aegis_cluster.wire.protocol import Acks, Api
from chaos.age.memory import held_bytes
from tests.broker.harness import Client, Cluster, Transport, batch

POOL = 256 * KIB
SHARE = clients.Share(POOL // 4, POOL, KIB, POOL // 4)
VALUE = bytes(10 * KIB)


def test_clients_that_read_nothing_get_no_more_answers_than_the_pool_holds(monkeypatch):
    def reply(self, listener, origin, message):
        self.waiting[listener, origin] = self.unsent(listener, origin) + sum(map(len, message))
        return True

    cluster = Cluster(1)
    (placed,) = cluster.topic(replicas=1).partitions
    leader = cluster.elect(placed.log_id)
    readers = [Client(cluster, leader, Listener.DATA) for _ in range(20)]
    for reader in readers:
        reader.stored(placed.log_id, batch(VALUE))
    monkeypatch.setattr(clients, "ANSWERS", SHARE)
    monkeypatch.setattr(Transport, "reply", reply)
    before = held_bytes(leader.alive)
    for _ in range(5):
        for reader in readers:
            reader.send(Api.FETCH, [100, [[placed.log_id, 0, POOL]]])
            reader.send(Api.METADATA, [0, None])
        cluster.tick(3)
    assert POOL / 2 < leader.transport.unsent_total + held_bytes(leader.alive) - before < 2 * POOL


@pytest.mark.parametrize("stalled", [1, 2])
def test_writers_that_do_not_wait_fill_no_leader_whose_followers_stall(stalled, monkeypatch):
    cluster = Cluster(3)
    (placed,) = cluster.topic(replicas=3).partitions
    leader = cluster.elect(placed.log_id)
    writers = {acks: Client(cluster, leader, Listener.DATA) for acks in Acks}
    for host in cluster.followers(placed.log_id)[:stalled]:
        host.hold_syncs = True
    monkeypatch.setattr(clients, "IN_FLIGHT", SHARE)
    before = held_bytes(leader.alive)
    for _ in range(8):
        for acks, writer in [*writers.items()] * 30:
            writer.send(Api.PRODUCE, [[[placed.log_id, "t", 0]], acks], [batch(VALUE)])
        assert held_bytes(leader.alive) - before < 3 * POOL
        cluster.settle()
    assert leader.partition(placed.log_id).log.last_index > 10
