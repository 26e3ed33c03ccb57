"""A write that arrives during an election waits for the leader instead of a refusal."""

from __future__ import annotations

from aegis_cluster.broker.records.elections import EVERY_MS, WAIT_MS
from aegis_cluster.errors import NotLeader
from aegis_cluster.ids import LogId
from aegis_cluster.limits import RAFT_TICK_MS
from tests.broker.harness import Client, Cluster, batch


def test_a_killed_leader_is_replaced_before_the_next_tick() -> None:
    cluster = Cluster()
    log_id = cluster.topic().partitions[0].log_id
    cluster.kill(cluster.elect(log_id))
    cluster.settle()
    assert cluster.leader(log_id) is not None


def test_a_write_during_an_election_waits_for_the_leader() -> None:
    cluster = Cluster()
    log_id = cluster.topic().partitions[0].log_id
    old = cluster.elect(log_id)
    clients = [Client(cluster, host) for host in cluster.followers(log_id)]
    for client in clients:
        client.host.hold_syncs = True  # so votes take time
    cluster.kill(old)
    cluster.settle()
    numbers = [
        [client.produce(log_id, batch(value)) for value in (b"1", b"2")] for client in clients
    ]
    cluster.settle()
    assert all(not client.replies[1:] for client in clients), "there is no leader yet"
    for client in clients:
        client.host.hold_syncs = False
    cluster.settle()
    leader = cluster.leader(log_id)
    for client, sent in zip(clients, numbers, strict=True):
        for offset, outcome in enumerate(map(client.outcome, sent)):
            if client.host is leader:
                assert isinstance(outcome, tuple)
                assert outcome[0] == offset
            else:
                assert isinstance(outcome, NotLeader)
                assert outcome.details["leader"] == leader.key.node


def test_a_partition_that_finds_no_leader_delays_writes_only_at_first() -> None:
    cluster = Cluster()
    log_id = cluster.topic().partitions[0].log_id
    old = cluster.elect(log_id)
    other, last = cluster.followers(log_id)
    client = Client(cluster, last)
    for host in (old, other):
        cluster.kill(host)
    cluster.settle()
    number = client.produce(log_id, batch(b"1"))
    cluster.settle()
    assert client.outcome(number) is None
    cluster.tick(WAIT_MS // RAFT_TICK_MS)
    assert isinstance(client.outcome(number), NotLeader)
    number = client.produce(log_id, batch(b"2"))
    cluster.settle()
    assert isinstance(client.outcome(number), NotLeader)


def test_the_election_of_a_deleted_partition_is_forgotten() -> None:
    cluster = Cluster()
    log_id = cluster.topic().partitions[0].log_id
    elections = cluster.elect(log_id).shard.elections
    gone = LogId(log_id + 1_000)
    elections._until_ms |= {log_id: 0, gone: 0}
    cluster.tick(EVERY_MS // RAFT_TICK_MS + 1)
    assert list(elections._until_ms) == [log_id]
