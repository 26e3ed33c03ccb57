"""Another program takes every byte that becomes free. Each way of making room still works."""

from __future__ import annotations

from dataclasses import replace

import pytest

from aegis_cluster.broker.maintenance import retention
from aegis_cluster.errors import DiskFull, Throttled
from aegis_cluster.limits import KIB
from aegis_cluster.wire.descriptions import TopicSettings
from aegis_cluster.wire.partitioner import partition_for
from aegis_cluster.wire.protocol import Api
from tests.broker.harness import DIRECTORY, SMALL, Client, Cluster, batch, topic_fields

LIMITS = replace(SMALL, reserve_bytes=32 * KIB, segment_bytes=8 * KIB)
RECORDS = 60


def filled(nodes, limits=LIMITS):
    cluster = Cluster(nodes, limits=limits)
    log_id = cluster.topic("old", replicas=nodes, settings=TopicSettings()).partitions[0].log_id
    client = Client(cluster, cluster.elect(log_id))
    for _ in range(RECORDS):
        client.stored(log_id, batch(bytes(1_000)))
    cluster.tick(20)
    return cluster, log_id


def starve(cluster, hosts, ticks=60):
    for _ in range(ticks):
        for host in hosts:
            host.disk.capacity = host.disk.used()
        cluster.tick()


def held(host):
    return sum(len(data) for path, data in host.disk.files().items() if "/old-" in path)


def is_freed(cluster, hosts, left=20 * KIB):
    for _ in range(40):
        starve(cluster, hosts, 10)
        if all(held(host) < left for host in hosts):
            return True
    return False


def delete_topic(cluster, _):
    assert Client(cluster, cluster.elect()).ask(Api.DELETE_TOPIC, ["old"]).code == 0


def alter(cluster, **settings):
    assert Client(cluster, cluster.elect()).ask(Api.ALTER_TOPIC, ["old", None, settings]).code == 0


def shorten_time(cluster, _):
    alter(cluster, retention_ms=1_000)


def shorten_size(cluster, _):
    alter(cluster, retention_bytes=8 * KIB)


def delete_records(cluster, log_id):
    def is_done():
        leader = cluster.leader(log_id)
        return leader and Client(cluster, leader).ask(Api.DELETE_RECORDS, [log_id, 55]).code == 0

    cluster.until(is_done, "the records are deleted")


WAYS = pytest.mark.parametrize("way", [delete_topic, shorten_time, shorten_size, delete_records])


@WAYS
@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.simulation)])
def test_space_is_freed_after_a_start_on_full_disks(way, nodes):
    cluster, log_id = filled(nodes)
    starve(cluster, cluster.alive)
    for host in cluster.alive:
        cluster.kill(host)
        host.start()
    starve(cluster, cluster.alive)
    way(cluster, log_id)
    assert is_freed(cluster, cluster.alive)


@WAYS
@pytest.mark.simulation
def test_space_is_freed_on_a_full_follower_that_lags(way):
    cluster, log_id = filled(3)
    full = cluster.followers(log_id)[0]
    starve(cluster, [full])
    Client(cluster, cluster.elect(log_id)).stored(log_id, batch(b"not on the full disk"))
    way(cluster, log_id)
    assert is_freed(cluster, [full])


@pytest.mark.simulation
@pytest.mark.parametrize("lags", [False, True])
def test_space_is_freed_on_a_full_follower_whose_only_segment_expires(lags):
    cluster, log_id = filled(3, replace(LIMITS, segment_bytes=128 * KIB))
    full = cluster.followers(log_id)[0]
    starve(cluster, [full])
    if lags:
        Client(cluster, cluster.elect(log_id)).stored(log_id, batch(b"not on the full disk"))
    shorten_time(cluster, log_id)
    assert is_freed(cluster, [full])


@pytest.mark.simulation
def test_space_is_freed_behind_messages_that_full_followers_have_not_taken():
    cluster, log_id = filled(3)
    leader, followers = cluster.elect(log_id), cluster.followers(log_id)
    cluster.isolate(leader.key.node)
    client = Client(cluster, leader)
    client.produce(log_id, batch(b"accepted in the last moment"))
    for host in followers:
        host.disk.capacity = host.disk.used()
        host.store.checkpoints.is_due(cluster.now_ms + LIMITS.checkpoint_interval_ms)
        assert host.store.space.is_full
    cluster.settle()
    cluster.heal()
    starve(cluster, followers, 100)
    number = client.produce(log_id, batch(b"refused"))
    cluster.until(lambda: client.reply(number) is not None, "an answer")
    assert isinstance(client.outcome(number), DiskFull)
    shorten_size(cluster, log_id)
    assert is_freed(cluster, followers)


@WAYS
def test_a_node_starts_and_makes_space_without_a_reserve(way):
    """Releases up to 0.2 leave a full disk like this."""
    cluster, log_id = filled(1)
    (host,) = cluster.alive
    cluster.kill(host)
    host.disk.cut(f"{DIRECTORY}/shards/0/reserve", 0)
    host.disk.capacity = host.disk.used()
    host.start()
    starve(cluster, [host])
    way(cluster, log_id)
    assert is_freed(cluster, [host])
    host.disk.capacity = None
    cluster.until(lambda: not host.store.space.is_full, "it has room again")
    other = cluster.topic("new", replicas=1).partitions[0].log_id
    assert Client(cluster, host).stored(other, batch(bytes(5 * KIB))) == 0


@pytest.mark.simulation
def test_more_logs_make_space_than_the_reserve_could_serve_at_once(monkeypatch):
    monkeypatch.setattr(retention, "STARTS_ON_FULL_DISK", 2)
    cluster = Cluster(1, limits=replace(LIMITS, reserve_bytes=8 * KIB))
    (host,) = cluster.alive
    client = Client(cluster, host)
    for placed in cluster.topic("old", partitions=40, replicas=1).partitions:
        client.stored(placed.log_id, batch(bytes(2_000)))
        cluster.tick(2)
    starve(cluster, [host])
    shorten_time(cluster, None)
    assert any(is_freed(cluster, [host], 40 * KIB) for _ in range(5))


def test_offsets_and_new_partitions_leave_half_of_the_reserve():
    cluster, log_id = filled(1)
    (host,) = cluster.alive
    client = Client(cluster, host)
    assert client.ask(Api.INTERNAL_TOPIC, ["__groups"]).code == 0
    placed = host.alive.table.topics["__groups"].partitions
    cluster.elect(placed[partition_for(b"g", len(placed))].log_id)
    starve(cluster, [host])
    commits = 0
    while not host.store.space.is_exhausted:
        commits += 1
        rows = [["old", number, commits, log_id] for number in range(50)]
        assert client.ask(Api.GROUP_COMMIT, ["g", "", "", 0, 0, rows]).code == 0
        starve(cluster, [host], 1)
    assert commits > 10
    refusal = client.refusal(Api.GROUP_COMMIT, ["g", "", "", 0, 0, [["old", 0, 0, log_id]]])
    assert isinstance(refusal, Throttled)
    assert "is full" in str(refusal)
    assert client.ask(Api.CREATE_TOPIC, topic_fields("wide", 100, 1)).code == 0
    delete_topic(cluster, log_id)
    assert is_freed(cluster, [host])
    host.disk.capacity = None
    cluster.elect(host.alive.table.topics["wide"].partitions[-1].log_id)
