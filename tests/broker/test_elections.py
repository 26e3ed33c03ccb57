"""A write that arrives during an election waits for the leader instead of a refusal."""

from __future__ import annotations

from aegis_cluster.broker.records.elections import EVERY_MS, WAIT_MS
from aegis_cluster.errors import NotLeader
from aegis_cluster.ids import GroupId
from aegis_cluster.limits import RAFT_TICK_MS
from tests.broker.harness import Client, Cluster, batch


def test_a_killed_leader_is_replaced_before_the_next_tick() -> None:
    cluster = Cluster()
    group = cluster.topic().partitions[0].group
    cluster.kill(cluster.elect(group))
    cluster.settle()
    assert cluster.leader(group) is not None


def test_a_write_during_an_election_waits_for_the_leader() -> None:
    cluster = Cluster()
    group = cluster.topic().partitions[0].group
    old = cluster.elect(group)
    clients = [Client(cluster, host) for host in cluster.followers(group)]
    for client in clients:
        client.host.hold_syncs = True  # so votes take time
    cluster.kill(old)
    cluster.settle()
    numbers = [
        [client.produce(group, batch(value)) for value in (b"1", b"2")] for client in clients
    ]
    cluster.settle()
    assert all(not client.replies[1:] for client in clients), "there is no leader yet"
    for client in clients:
        client.host.hold_syncs = False
    cluster.settle()
    leader = cluster.leader(group)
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
    group = cluster.topic().partitions[0].group
    old = cluster.elect(group)
    other, last = cluster.followers(group)
    client = Client(cluster, last)
    for host in (old, other):
        cluster.kill(host)
    cluster.settle()
    number = client.produce(group, batch(b"1"))
    cluster.settle()
    assert client.outcome(number) is None
    cluster.tick(WAIT_MS // RAFT_TICK_MS)
    assert isinstance(client.outcome(number), NotLeader)
    number = client.produce(group, batch(b"2"))
    cluster.settle()
    assert isinstance(client.outcome(number), NotLeader)


def test_the_election_of_a_deleted_partition_is_forgotten() -> None:
    cluster = Cluster()
    group = cluster.topic().partitions[0].group
    elections = cluster.elect(group).shard.elections
    gone = GroupId(group + 1_000)
    elections._until_ms |= {group: 0, gone: 0}
    cluster.tick(EVERY_MS // RAFT_TICK_MS + 1)
    assert list(elections._until_ms) == [group]
