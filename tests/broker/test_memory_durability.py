"""Writes with `durability = "memory"` count before they are on disk."""

from __future__ import annotations

import random

import pytest

from tests.broker.harness import Client, Cluster, batch
from tests.broker.test_repair import holds_all


def value(number: int) -> bytes:
    return b"%06d" % number + bytes(200)


def filled(cluster: Cluster, *, synced: int, behind: int) -> tuple[int, list[bytes]]:
    """Creates a topic with `synced` records on disk and `behind` more only in memory."""
    log_id = cluster.topic().partitions[0].log_id
    client = Client(cluster, cluster.elect(log_id))
    for number in range(synced + behind):
        cluster.sync_nothing_behind = number >= synced
        assert client.stored(log_id, batch(value(number))) == number
    return log_id, [value(number) for number in range(synced + behind)]


def converge(cluster: Cluster, log_id: int) -> list[bytes]:
    """Waits until all replicas are whole and equal, and returns their records."""
    cluster.sync_nothing_behind = False
    cluster.elect(log_id)
    cluster.until(
        lambda: all(holds_all(host, cluster, log_id) for host in cluster.alive),
        "all replicas are whole and equal",
    )
    return [found or b"" for found in Client(cluster, cluster.elect(log_id)).read(log_id)]


def test_a_write_counts_before_it_is_synced() -> None:
    cluster = Cluster(in_memory=True)
    log_id, _ = filled(cluster, synced=0, behind=5)
    leader = cluster.elect(log_id)
    log = leader.partition(log_id).log
    assert leader.partition(log_id).high_watermark == 5
    assert log.durable_index < log.last_index, "the log knows what is on disk"
    cluster.sync_nothing_behind = False
    cluster.tick()
    assert log.durable_index == log.last_index


def test_killing_all_processes_loses_nothing() -> None:
    cluster = Cluster(in_memory=True)
    log_id, sent = filled(cluster, synced=3, behind=20)
    for host in cluster.alive:
        cluster.kill(host)
    for host in cluster.hosts.values():
        host.start()
    assert converge(cluster, log_id) == sent


@pytest.mark.parametrize("node", [1, 2, 3])
def test_a_power_cut_of_one_node_loses_nothing(node: int) -> None:
    cluster = Cluster(in_memory=True)
    log_id, sent = filled(cluster, synced=3, behind=20)
    victim = cluster.host(node)
    cluster.power_off(victim, random.Random(node))
    cluster.elect(log_id)
    victim.start()
    assert converge(cluster, log_id) == sent


@pytest.mark.parametrize("seed", range(12))
def test_after_a_power_cut_of_all_nodes_a_common_prefix_remains(seed: int) -> None:
    """The last records may be lost. All replicas keep the same beginning."""
    rng = random.Random(seed)
    cluster = Cluster(in_memory=True, seed=seed)
    log_id, sent = filled(cluster, synced=rng.randrange(1, 8), behind=rng.randrange(1, 40))
    for host in list(cluster.alive):
        cluster.power_off(host, rng)
    order = list(cluster.hosts.values())
    rng.shuffle(order)
    for host in order:
        host.start()
        cluster.tick(rng.randrange(60))  # a leader may be elected before the last node starts
    left = converge(cluster, log_id)
    assert left == sent[: len(left)]
    client = Client(cluster, cluster.elect(log_id))
    assert client.stored(log_id, batch(b"after")) == len(left)
    assert converge(cluster, log_id) == [*left, b"after"]


def test_metadata_and_votes_are_synced_before_they_count() -> None:
    """Topics and votes are never lost, whatever the durability of the topics."""
    cluster = Cluster(in_memory=True)
    cluster.sync_nothing_behind = True
    log_id = cluster.topic().partitions[0].log_id
    terms = {host.key: host.partition(log_id).replica.term for host in cluster.alive}
    rng = random.Random(1)
    for host in list(cluster.alive):
        cluster.power_off(host, rng)
    for host in cluster.hosts.values():
        host.start()
    assert all(host.partition(log_id).replica.term >= terms[host.key] for host in cluster.alive)
    cluster.elect(log_id)
    assert "t" in cluster.elect().alive.table.topics
