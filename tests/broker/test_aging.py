"""Caches and the cluster's own logs shrink with age, and every answer stays the same."""

from __future__ import annotations

import random

import pytest

from aegis_cluster.broker.api.table_sizes import table_sizes
from aegis_cluster.broker.events.table import EventStateMachine
from aegis_cluster.broker.maintenance import aging
from aegis_cluster.limits import RAFT_TICK_MS
from aegis_cluster.wire.event_frames import NO_STREAM
from tests.broker.events.test_runs_in_a_cluster import fill, finalized, restart
from tests.broker.events.test_state_machine import ids
from tests.broker.groups.test_failover import Group, ready
from tests.broker.harness import Client, Cluster, batch

HOUR_TICKS = 100
DAY_TICKS = 200


@pytest.fixture(autouse=True)
def short_periods(monkeypatch):
    monkeypatch.setattr(aging, "GENERATION_MS", HOUR_TICKS * RAFT_TICK_MS)
    monkeypatch.setattr(aging, "HOUR_MS", HOUR_TICKS * RAFT_TICK_MS)
    monkeypatch.setattr(aging, "DAY_MS", DAY_TICKS * RAFT_TICK_MS)
    monkeypatch.setattr(aging, "FRAMES_PER_TICK", 7)


def test_old_frames_leave_the_cache_and_new_ones_stay():
    cluster = Cluster()
    log_id = cluster.topic().partitions[0].log_id
    leader = cluster.elect(log_id)
    client = Client(cluster, leader)
    log = leader.partition(log_id).log
    for _ in range(30):
        client.stored(log_id, batch(b"old"))
    old = log.last_index
    cluster.until(lambda: log.read_cached(old, old, 1) is None, "the eviction", 3 * HOUR_TICKS)
    client.stored(log_id, batch(b"new"))
    cluster.tick(HOUR_TICKS)
    assert log.read_cached(old + 1, old + 1, 1) is not None
    assert table_sizes(leader.alive.env)["cached_frames"] < 10
    assert client.read(log_id) == [b"old"] * 30 + [b"new"]


def test_only_connections_that_have_ended_are_removed(monkeypatch, caplog):
    cluster = Cluster()
    log_id = cluster.topic().partitions[0].log_id
    leader = cluster.elect(log_id)
    silent, ended = Client(cluster, leader), Client(cluster, leader)
    reply = leader.transport.reply
    monkeypatch.setattr(
        leader.transport,
        "reply",
        lambda listener, origin, parts: origin != ended.origin and reply(listener, origin, parts),
    )
    before = table_sizes(leader.alive.env)["connections"]
    cluster.tick(HOUR_TICKS + 10)
    assert table_sizes(leader.alive.env)["connections"] == before - 1
    assert silent.stored(log_id, batch(b"1")) == 0
    assert [record.message for record in caplog.records if record.levelname != "INFO"] == []


def test_a_short_log_of_commands_is_cut_once_and_then_left_alone():
    cluster = ready(Cluster())
    group = Group(cluster)
    group.beat()
    partitions = [host.partition(group.log_id) for host in cluster.hosts.values()]
    assert {partition.log.first_index for partition in partitions} == {1}
    cluster.tick(2 * DAY_TICKS)
    for partition in partitions:
        assert partition.log.begin.offset == partition.high_watermark > 0
    written = [(partition.log.last_index, partition.snapshot.index) for partition in partitions]
    cluster.tick(2 * DAY_TICKS)
    assert [
        (partition.log.last_index, partition.snapshot.index) for partition in partitions
    ] == written


def test_streams_leave_memory_and_keep_their_versions():
    store = finalized()
    host = store.client.host
    fill(store, 10)
    events = host.partition(store.log_id).state.of(EventStateMachine)
    assert events.rows_in_memory >= 10
    store.cluster.tick(DAY_TICKS + 20)
    assert events.rows_in_memory == 0
    assert host.store.snapshots.load(store.log_id).runs
    for _ in range(2):
        assert store.append(["s3", NO_STREAM, ids(3)]) == [[0, 0]]  # a repeat
        assert store.append(["s3", NO_STREAM, ids(1_000)]).actual == 0
        restart(store, host)
        host = store.cluster.elect(store.log_id)
        store.client = store.of(host)


def test_an_unused_log_does_not_keep_a_frame_of_every_election():
    cluster = ready(Cluster())
    log_id = Group(cluster).log_id
    for _ in range(4):
        cluster.elect(log_id)
        cluster.hand_over(log_id, cluster.followers(log_id)[0])
    partitions = [host.partition(log_id) for host in cluster.hosts.values()]
    assert min(len(partition.replica.log.term_runs) for partition in partitions) > 4
    cluster.tick(DAY_TICKS)
    cluster.hand_over(log_id, cluster.followers(log_id)[0])
    cluster.tick(100)
    for partition in partitions:
        assert len(partition.replica.log.term_runs) <= aging.TERMS_KEPT
    cluster.power_off(host := cluster.elect(log_id), random.Random(0))
    host.start()
    group = Group(cluster)
    group.beat()
    assert group.coordinator.partition(log_id).high_watermark > 0
