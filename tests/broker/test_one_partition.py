"""Trouble in one partition stops only that partition, and the shard reports it."""

from __future__ import annotations

import errno

import pytest

from aegis_cluster.errors import Corruption, NotLeader, StorageFailed
from aegis_cluster.wire.batch import batch_header
from aegis_cluster.wire.codes import error_from_reply
from aegis_cluster.wire.protocol import Api
from tests.broker.harness import Client, Cluster, batch, topic_fields


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_frame_that_cannot_be_applied_stops_only_its_partition(nodes: int) -> None:
    cluster = Cluster(nodes)
    bad = cluster.topic("bad", replicas=nodes).partitions[0].log_id
    good = cluster.topic("good", replicas=nodes).partitions[0].log_id
    poison = batch(b"poison")
    leader = cluster.elect(bad)
    leader.partition(bad).append(poison, batch_header(poison), b"no annotation of ours")
    cluster.tick(60)
    for _ in range(2):  # a restart finds the same
        reported = [row for host in cluster.alive for row in host.alive.damaged]
        assert {row["topic"] for row in reported} == {"bad"}
        assert "cannot be applied" in reported[0]["why"]
        client = Client(cluster, cluster.elect(good))
        client.stored(good, batch(b"more"))
        reply = client.ask(Api.PRODUCE, [[[bad]]], [batch(b"x")])
        refusal = error_from_reply(reply.fields[0][0][0], reply.fields[0][0][1:])
        assert isinstance(refusal, Corruption if nodes == 1 else NotLeader)
        for host in cluster.alive:
            cluster.kill(host)
            host.start()
        cluster.tick(60)
    client = Client(cluster, cluster.elect())
    assert client.ask(Api.DELETE_TOPIC, ["bad"]).code == 0
    cluster.tick(40)
    assert not [row for host in cluster.alive for row in host.alive.damaged]


def test_a_disk_that_fails_while_a_frame_is_applied_is_not_taken_for_a_damaged_log(monkeypatch):
    cluster = Cluster(1)
    log_id = cluster.topic("events", replicas=1).partitions[0].log_id
    partition = cluster.elect(log_id).partition(log_id)

    def fail(*_):
        raise StorageFailed("The disk has failed.")

    monkeypatch.setattr(type(partition.applier), "apply", fail)
    partition.append(data := batch(b"intact"), batch_header(data), b"")
    cluster.tick(1)
    assert (partition.replica.damaged, partition.integrity.damage) == (True, None)


def test_a_replica_that_the_file_system_refuses_stops_only_itself() -> None:
    """Some file systems limit names to 143 characters."""
    cluster = Cluster(1)
    host = cluster.host(1)

    def short_names_only(_: str, path: str) -> None:
        if len(path.rpartition("/")[2]) > 143:
            raise OSError(errno.ENAMETOOLONG, "File name too long", path)

    host.disk.before = short_names_only
    cluster.registered()
    long = "x" * 249
    client = Client(cluster, cluster.elect())
    assert client.ask(Api.CREATE_TOPIC, topic_fields(long, 2, 1)).code == 0
    good = cluster.topic("good", replicas=1).partitions[0].log_id
    for _ in range(2):
        client = Client(cluster, cluster.elect(good))
        client.stored(good, batch(b"x"))
        reported = host.alive.damaged
        assert [row["topic"] for row in reported] == [long, long]
        assert "File name too long" in reported[0]["why"]
        cluster.kill(host)
        host.start()
        cluster.until(lambda: host.alive.metadata.is_fresh, "replicas may be opened")
    assert Client(cluster, cluster.elect()).ask(Api.DELETE_TOPIC, [long]).code == 0
    cluster.tick(2)
    assert host.alive.damaged == []
